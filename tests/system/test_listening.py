"""Every listener of a daemon is where its address says, over IPv4 and IPv6."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from tests.cli.clusters import run
from tests.nobody import NOBODY
from tests.ports import free_port
from tests.system.cluster import Process
from tests.waiting import HANG_S


def has_ipv6() -> bool:
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True


def answers(host: str, port: int) -> bool:
    try:
        socket.create_connection((host, port), timeout=HANG_S).close()
    except ConnectionRefusedError:
        return False
    return True


@pytest.mark.release
@pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6")
@pytest.mark.parametrize(
    ("host", "over"),
    [("[::]", {"127.0.0.1", "::1"}), ("[0::0]", {"127.0.0.1", "::1"}), ("[::1]", {"::1"}), ("0.0.0.0", {"127.0.0.1"})],
)
def test_where_a_daemon_is_reached(host: str, over: set[str], tmp_path: Path) -> None:
    ports = [free_port() for _ in range(3)]
    native, redis, metrics = (f"{host}:{port}" for port in ports)
    arguments = ["shardkv", "--gid", "1", "--id", "0", "--listen", native, "--peers", f"0=127.0.0.1:{ports[0]}"]
    arguments += ["--controllers", NOBODY, "--redis-listen", redis, "--metrics-listen", metrics]
    process = Process("s", arguments, native, tmp_path)
    process.start()
    try:
        process.wait_ready()
        for port in ports:
            assert {address for address in ("127.0.0.1", "::1") if answers(address, port)} == over
        health = run("raftkv", "health", "--listen", native)
        assert "replica 0 of group 1" in health.out.decode() + health.err
    finally:
        process.kill()
