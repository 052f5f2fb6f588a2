"""Idle clients may use up what a daemon's limit of open files leaves them: its log goes on, and new ones hear why."""

from __future__ import annotations

import json
import socket
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftkv.protocol.errors import Busy, from_wire
from raftkv.protocol.frames import FrameParser
from raftkv.protocol.messages import Hello, encode_hello
from tests.cli.clusters import BIN, clean_environment, run
from tests.waiting import HANG_S

pytestmark = pytest.mark.cluster

LIMIT = 200
CLIENTS = 2 * LIMIT
VALUE_BYTES = 300_000
PUTS = 120
"""Enough for another file of the log, and one more."""


@pytest.fixture
def addresses(tmp_path: Path) -> Iterator[dict[str, str]]:
    """Where the only replica of a group listens, and `controllers`; none of the daemons may have more open files."""
    where = ("--data-dir", str(tmp_path / "cluster"))
    shape = ("--groups", "1", "--replicas", "1", "--coordinators", "0", "--redis", "--metrics")
    command = ["sh", "-c", f'ulimit -n {LIMIT} && exec "$@"', "sh", str(BIN / "raftkv"), "local", "up", *where, *shape]
    try:
        subprocess.run(command, check=True, env=clean_environment())
        status = json.loads(run("raftkv", "local", "status", "-o", "json", *where).out)
        [shardkv] = [process for process in status["processes"] if process["role"] == "shardkv"]
        yield {**shardkv, "controllers": ",".join(status["controllers"])}
    finally:
        run("raftkv", "local", "down", "--wipe", *where)


def connect(stack: ExitStack, address: str) -> socket.socket:
    host, _, port = address.rpartition(":")
    return stack.enter_context(socket.create_connection((host, int(port)), timeout=HANG_S))


@pytest.mark.release
@pytest.mark.parametrize("listener", ["addr", "redis"])
def test_idle_clients_never_get_the_last_descriptors(addresses: dict[str, str], listener: str, tmp_path: Path) -> None:
    value = tmp_path / "value"
    value.write_bytes(b"x" * VALUE_BYTES)
    hello = encode_hello(Hello.of_client())
    with ExitStack() as stack:
        writer = stack.enter_context(
            subprocess.Popen(
                [BIN / "raftkv-kv", "--controllers", addresses["controllers"]],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                env=clean_environment(),
            )
        )
        assert writer.stdin is not None and writer.stdout is not None
        writer.stdin.write(b"put first 1\n")
        writer.stdin.flush()
        assert writer.stdout.readline() == b"OK\n"

        answers = []
        for _ in range(CLIENTS):
            client = connect(stack, addresses[listener])
            client.sendall(b"PING\r\n" if listener == "redis" else hello)
            answers.append(client.recv(4096))
        if listener == "redis":
            refused = answers.count(b"-ERR max number of clients reached\r\n")
        else:
            frames = [FrameParser().feed(answer)[0] for answer in answers]
            errors = [from_wire(frame[1], frame[2]) for frame in frames if frame[0] == 3]
            assert all(isinstance(error, Busy) and f"limit of {LIMIT} open files" in str(error) for error in errors)
            refused = len(errors)
        assert LIMIT / 2 < CLIENTS - refused < LIMIT

        out, _ = writer.communicate("".join(f"put k{n} @{value}\n" for n in range(PUTS)).encode(), timeout=HANG_S)
        assert out == b"OK\n" * PUTS
        with urllib.request.urlopen(f"http://{addresses['metrics']}/livez", timeout=HANG_S) as answer:
            assert answer.read() == b"ok\n"
