"""Each limit on size, exceeded tenfold by concurrent callers. `pytest -s` prints what that costs the gateway."""

import json
import os
import re
import select
import socket
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from raftkv.http import limits
from raftkv.protocol.limits import TXN_BYTES_MAX, TXN_KEYS_MAX, VALUE_BYTES_MAX
from scripts.limits_page import SECTIONS
from tests.http.gateway import Gateway
from tests.waiting import HANG_S

CALLERS = 32
SPARE_BYTES = 200_000_000
REFUSAL_CPU_S_MAX = 2
MIB = 1 << 20
BIG = [f"big/{number:03}" for number in range(10 * limits.TXN_READ_BYTES_MAX // MIB)]
"""Values of 1 MiB. A zero takes six bytes in JSON, and an emoji makes Python use four for each character."""
VALUE = "😀".encode().ljust(VALUE_BYTES_MAX, b"\0")
NOT_SIZES = {"CONNECTIONS_MAX", "WATCHERS_MAX", "LOGINS_MAX", "REQUEST_S_MAX", "STALL_S_MAX", "IDLE_S_DEFAULT"}


class Trial(NamedTuple):
    """`parts` makes the request. Callers send it until the reply begins, and read only its status."""

    limit: str
    name: str
    parts: object
    statuses: set[int]
    callers: int = CALLERS
    budget: int = limits.HELD_BYTES_MAX
    """How many bytes the gateway may hold for these requests."""
    rounds: int = 1
    """With several, memory that only the garbage collector frees would add up."""


def head(line, *headers):
    return "\r\n".join([f"{line} HTTP/1.1", "Host: localhost", *headers, "\r\n"]).encode()


def declared(line, size):
    return [head(line, f"Content-Length: {size}"), *[b" " * MIB] * (size // MIB)]


def chunked(line, size):
    return [head(line, "Transfer-Encoding: chunked"), *[b"%x\r\n%s\r\n" % (MIB, b" " * MIB)] * (size // MIB)]


def post(body, target="/v1/txn"):
    return [head(f"POST {target}", f"Content-Length: {len(body)}"), body]


def txn(operations=(), conditions=()):
    body = {"operations": list(operations), "conditions": list(conditions)}
    return post(json.dumps(body, separators=(",", ":"), ensure_ascii=False).encode())


def each_big(op, **members):
    return txn({"op": op, "key": key, **members} for key in BIG)


def compared(keys):
    return [{"key": key, "exists": True} for key in keys]


def get(target, *headers):
    return [head(f"GET {target}", *headers)]


def pipelined():
    """Each needs the cluster, so they arrive faster than they are served."""
    return get("/v1/kv/absent", "X: " + "x" * 30_000) * 10 * limits.PIPELINED_MAX


REFUSED, SERVED = {413, 503}, {200, 503}
STRINGS = 10 * limits.BODY_STRINGS_MAX
TRIALS = [
    Trial("HEAD_BYTES_MAX", "URL", lambda: get("/" + "x" * 10 * limits.HEAD_BYTES_MAX), {431}, budget=0),
    Trial("HEAD_BYTES_MAX", "header", lambda: get("/", "X: " + "x" * 10 * limits.HEAD_BYTES_MAX), {431}, budget=0),
    Trial("HEADERS_MAX", "headers", lambda: get("/", *["X: y"] * 10 * limits.HEADERS_MAX), {431}, budget=0),
    Trial("VALUE_BYTES_MAX", "declared", lambda: declared("PUT /v1/kv/a", 10 * VALUE_BYTES_MAX), {413}, budget=0),
    Trial("VALUE_BYTES_MAX", "chunked", lambda: chunked("PUT /v1/kv/a", 10 * VALUE_BYTES_MAX), {413}, budget=0),
    Trial(
        "VALUE_BYTES_MAX",
        "in JSON",
        lambda: txn([{"op": "put", "key": "a", "value": "😀" + "v" * 10 * VALUE_BYTES_MAX}]),
        REFUSED,
    ),
    Trial("TXN_BYTES_MAX", "declared", lambda: declared("POST /v1/txn", 10 * TXN_BYTES_MAX), {413}, budget=0),
    Trial(
        "TXN_KEYS_MAX",
        "deletions",
        lambda: txn({"op": "delete", "key": str(number)} for number in range(10 * TXN_KEYS_MAX)),
        REFUSED,
    ),
    Trial("TXN_BODY_BYTES_MAX", "declared", lambda: declared("POST /v1/txn", 10 * limits.TXN_BODY_BYTES_MAX), {413}),
    Trial("TXN_BODY_BYTES_MAX", "chunked", lambda: chunked("POST /v1/txn", 10 * limits.TXN_BODY_BYTES_MAX), REFUSED),
    Trial("TXN_BODY_BYTES_MAX", "token", lambda: chunked("POST /v1/watch", 10 * limits.TXN_BODY_BYTES_MAX), REFUSED),
    Trial("BODY_STRINGS_MAX", "conditions", lambda: txn([], [{"key": ""}] * (STRINGS // 2)), REFUSED),
    Trial("TXN_READ_BYTES_MAX", "scan", lambda: txn([{"op": "scan", "prefix": "big/"}]), REFUSED),
    Trial("TXN_READ_BYTES_MAX", "scan again", lambda: txn([{"op": "scan", "prefix": "big/"}]), REFUSED, rounds=8),
    Trial("TXN_READ_BYTES_MAX", "gets again", lambda: each_big("get"), REFUSED, rounds=8),
    Trial("TXN_READ_BYTES_MAX", "scans", lambda: txn({"op": "scan", "prefix": key} for key in BIG), REFUSED),
    Trial("TXN_READ_BYTES_MAX", "gets", lambda: each_big("get"), REFUSED),
    Trial("TXN_READ_BYTES_MAX", "appends", lambda: each_big("append", value=""), REFUSED),
    Trial("TXN_READ_BYTES_MAX", "keep_ttl", lambda: each_big("put", value="", keep_ttl=True), REFUSED),
    Trial("TXN_READ_BYTES_MAX", "conditions", lambda: txn([], compared(BIG)), REFUSED),
    Trial("TXN_READ_BYTES_MAX", "one key", lambda: txn([{"op": "get", "key": BIG[0]}] * len(BIG)), REFUSED),
    Trial("PAGE_ITEMS_MAX", "limit", lambda: get(f"/v1/keys?limit={10 * limits.PAGE_ITEMS_MAX}"), {400}, budget=0),
    Trial("PAGE_BYTES_MAX", "page", lambda: get("/v1/keys?prefix=big/"), SERVED),
    Trial("PAGE_BYTES_MAX", "names", lambda: get("/v1/ls?prefix=long/&limit=10000"), SERVED),
    Trial("EVENT_BYTES_MAX", "listing", lambda: get("/v1/watch?prefix=long/&initial"), SERVED),
    Trial("PIPELINED_MAX", "requests", lambda: get("/livez") * 10 * limits.PIPELINED_MAX, {200}, budget=0),
    Trial("PIPELINED_MAX", "large requests", pipelined, {404}, budget=0),
    Trial("SNAPSHOTS_MAX", "snapshots", lambda: get("/v1/snapshot?prefix=big/"), SERVED, 10 * limits.SNAPSHOTS_MAX),
    Trial(
        "LAGGING_STREAMS_MAX",
        "watches",
        lambda: get("/v1/watch?prefix=big/&initial"),
        SERVED,
        10 * limits.LAGGING_STREAMS_MAX,
    ),
    Trial(
        "HELD_BYTES_MAX",
        "bodies",
        lambda: post(b" " * limits.TXN_BODY_BYTES_MAX),
        {400, 503},
        10 * limits.HELD_BYTES_MAX // limits.TXN_BODY_BYTES_MAX,
    ),
    Trial("HELD_BYTES_MAX", "reads", lambda: txn([], compared(BIG[:15])), SERVED, rounds=8),
    Trial("HELD_BYTES_MAX", "replies", lambda: txn({"op": "get", "key": key} for key in BIG[:15]), SERVED),
]


def test_each_documented_size_has_a_trial():
    documented = {each.constant.rpartition(".")[2] for each in SECTIONS["Per HTTP gateway"]}
    assert documented - {each.limit for each in TRIALS} == NOT_SIZES


@pytest.fixture(scope="module")
def stored(kv):
    for key in BIG:
        kv.put(key, VALUE)
    kv.put_many({f"long/{number}".ljust(8_000, "k"): b"" for number in range(10 * limits.PAGE_BYTES_MAX // 8_000)})


def status_of(client, parts):
    with suppress(ConnectionError):
        for part in parts:
            client.sendall(part)
            if part is not parts[0] and len(part) >= MIB and has_reply(client):
                break
    return int(client.recv(12, socket.MSG_WAITALL)[9:])


def has_reply(client):
    poll = select.poll()
    poll.register(client, select.POLLIN)
    return bool(poll.poll(0))


def cpu_s_of(pid):
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def peak_bytes_of(pid):
    return 1024 * int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1])


def wait_until_idle(gateway):
    """Streams fill their callers' sockets, and then stall."""
    for _ in range(int(HANG_S)):
        before_s = cpu_s_of(gateway.popen.pid)
        select.select([], [], [], 0.5)
        if cpu_s_of(gateway.popen.pid) - before_s < 0.03:
            return


@pytest.mark.release
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("trial", TRIALS, ids=lambda each: f"{each.limit}-{each.name}")
def test_tenfold_excess_costs_little(shared_cluster, stored, tmp_path, trial):
    parts = trial.parts()
    with Gateway(tmp_path, "--controllers", shared_cluster.addresses) as gateway, ExitStack() as stack:
        pid = gateway.popen.pid
        assert gateway.get("/v1/count").status == 200
        before_s, before_bytes = cpu_s_of(pid), peak_bytes_of(pid)
        statuses = Counter()
        for _ in range(trial.rounds):
            stack.close()
            clients = [stack.enter_context(gateway.socket()) for _ in range(trial.callers)]
            with ThreadPoolExecutor(trial.callers) as pool:
                statuses.update(pool.map(lambda client: status_of(client, parts), clients))
        wait_until_idle(gateway)
        cpu_s, grown_bytes = cpu_s_of(pid) - before_s, peak_bytes_of(pid) - before_bytes
        print(f"\n{trial.limit}, {trial.name}: {dict(statuses)}, {cpu_s:.2f} s in all, {grown_bytes // MIB} MiB")
        assert statuses.keys() <= trial.statuses and statuses.keys() != {503}
        assert grown_bytes < trial.budget + SPARE_BYTES
        assert cpu_s / statuses.total() < REFUSAL_CPU_S_MAX
