"""The load generators: redis-benchmark for the servers that speak RESP, and h2load with a gRPC body for etcd.

Both run a closed loop: each connection has one request in flight. A single failed request fails the whole run.
"""

from __future__ import annotations

import csv
import re
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from bench.compare.measurements import CompareError, Figures
from bench.timeline import Latency

VALUE_BYTES = 100
LOAD_TIMEOUT_S = 900.0
ETCD_METHOD_OF = {"put": "Put", "get": "Range"}

# Fields of etcd's PutRequest (1: key, 2: value) and RangeRequest (1: key), rpc.proto. A Range is linearizable unless it
# says otherwise.
_KEY, _VALUE = 1, 2
_LENGTH_DELIMITED = 2


# ---- redis-benchmark


def redis_benchmark(port: int, connections: int, requests: int, *arguments: object) -> Figures:
    """Load the server at `port`. `arguments` are further options, or a command. Raise CompareError."""
    command = ("redis-benchmark", "-h", "127.0.0.1", "-p", port, "-c", connections, "-n", requests, "--csv", *arguments)
    return _figures_of([str(argument) for argument in command], requests)


def redis_test(port: int, test: str, connections: int, requests: int, keys: int) -> Figures:
    """Run a built-in test of redis-benchmark, such as "set", on uniform keys. Raise CompareError."""
    return redis_benchmark(port, connections, requests, "-t", test, "-d", VALUE_BYTES, "-r", keys)


def compile_set_and_wait(program: Path) -> None:
    subprocess.run(["cc", "-O2", "-o", program, Path(__file__).with_name("set_and_wait.c")], check=True)


def set_and_wait(program: Path, port: int, connections: int, requests: int, keys: int) -> Figures:
    """Load a Redis with puts that wait for its replica. Raise CompareError."""
    return _figures_of([str(word) for word in (program, port, connections, requests, keys, VALUE_BYTES)], requests)


def _figures_of(command: Sequence[str], requests: int) -> Figures:
    ran = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=LOAD_TIMEOUT_S, check=False
    )
    if ran.returncode != 0 or "rror" in ran.stderr + ran.stdout:
        raise CompareError(f"{command[0]}: {(ran.stderr + ran.stdout).strip()[-300:]}")
    return parse_redis_csv(ran.stdout, requests)


def parse_redis_csv(text: str, requests: int) -> Figures:
    """The figures of one test, as `--csv` prints them since Redis 6.2. Raise CompareError."""
    rows = list(csv.DictReader(line for line in text.splitlines() if line.startswith('"')))
    try:
        (row,) = rows
        rate, mean_ms, p50_ms, p99_ms, max_ms = (
            float(row[name]) for name in ("rps", "avg_latency_ms", "p50_latency_ms", "p99_latency_ms", "max_latency_ms")
        )
    except (ValueError, KeyError):
        raise CompareError(f"redis-benchmark printed unexpected output: {text!r}") from None
    return Figures(requests, rate, mean_ms, p50_ms, p99_ms, max_ms)


# ---- h2load


class Finished(NamedTuple):
    """A line of h2load's log: when the request began and how long it took, in microseconds, and its HTTP status."""

    start_us: int
    status: int
    took_us: int


def grpc_body(operation: str, key: bytes, value: bytes) -> bytes:
    """The request as gRPC has it: not compressed, its length, a message of protobuf."""
    message = _field(_KEY, key) + (_field(_VALUE, value) if operation == "put" else b"")
    return b"\0" + len(message).to_bytes(4, "big") + message


def _field(number: int, content: bytes) -> bytes:
    return _varint(number << 3 | _LENGTH_DELIMITED) + _varint(len(content)) + content


def _varint(number: int) -> bytes:
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*encoded, number])


def h2load(
    folder: Path, address: str, operation: str, connections: int, requests: int, keys: Sequence[bytes]
) -> Figures:
    """Load the member of etcd at `address`. Raise CompareError.

    One h2load sends one body, so there is one for each key, and they share the connections and requests.
    """
    keys = keys[:connections]
    running: list[tuple[subprocess.Popen[str], Path, int]] = []
    log = b""
    try:
        for number, key in enumerate(keys):
            body, log_path = folder / f"body-{number}", folder / f"h2load-{number}.log"
            body.write_bytes(grpc_body(operation, key, b"x" * VALUE_BYTES))
            log_path.unlink(missing_ok=True)
            some = share(requests, len(keys), number)
            command = [
                "h2load", "-n", str(some), "-c", str(share(connections, len(keys), number)), "-m", "1",
                "-d", str(body), "-H", "content-type: application/grpc", "-H", "te: trailers",
                "--log-file", str(log_path), f"http://{address}/etcdserverpb.KV/{ETCD_METHOD_OF[operation]}",
            ]  # fmt: skip
            process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
            )
            running.append((process, log_path, some))
        for process, log_path, some in running:
            printed, _ = process.communicate(timeout=LOAD_TIMEOUT_S)
            if process.returncode != 0:
                raise CompareError(f"h2load: {printed.strip()[-300:]}")
            check_h2load(printed, operation, some)
            log += log_path.read_bytes()
    finally:
        for process, _, _ in running:
            process.kill()
            process.wait()
    return figures_of(parse_h2load_log(log.decode()), requests)


def share(total: int, parts: int, number: int) -> int:
    """Of `total` in about equal parts, that with the number."""
    return total * (number + 1) // parts - total * number // parts


def check_h2load(printed: str, operation: str, requests: int) -> None:
    """Raise CompareError unless so many requests succeeded, and answers to gets are as long as the values.

    gRPC reports an error in the trailers of a response with status 200 and without data, so the status isn't enough.
    """
    succeeded = re.search(r"(\d+) succeeded", printed)
    data = re.search(r"\((\d+)\) data", printed)
    if succeeded is None or data is None:
        raise CompareError(f"h2load printed unexpected output: {printed[-300:]!r}")
    if int(succeeded[1]) != requests:
        raise CompareError(f"h2load: {succeeded[1]} of {requests} requests succeeded")
    least = requests * (VALUE_BYTES if operation == "get" else 1)
    if int(data[1]) < least:
        raise CompareError(f"h2load: only {data[1]} response bytes for {requests} requests; some responses are errors")


def parse_h2load_log(text: str) -> list[Finished]:
    """The requests, as `--log-file` has them. Raise CompareError."""
    try:
        return [Finished(*map(int, line.split("\t")[:3])) for line in text.splitlines()]
    except (ValueError, TypeError):
        raise CompareError("cannot parse h2load's request log") from None


def figures_of(finished: Sequence[Finished], requests: int) -> Figures:
    """Latencies, and the rate between the first request's start and the last one's end. Raise CompareError."""
    failed = sum(one.status != 200 for one in finished)
    if failed or len(finished) != requests:
        raise CompareError(f"h2load: {len(finished)} of {requests} requests in its log, {failed} of them failed")
    latency = Latency.of_times(one.took_us * 1000 for one in finished)
    lasted_us = max(one.start_us + one.took_us for one in finished) - min(one.start_us for one in finished)
    return Figures.of(latency, requests * 1e6 / max(1, lasted_us))
