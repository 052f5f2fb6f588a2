"""Hosts with several addresses, some of them unresponsive, and name servers that are slow or never answer."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from raftkv.protocol.errors import ConnectFailed
from raftkv.protocol.messages import Hello
from raftkv.protocol.transport import lookup
from raftkv.protocol.transport.channel import Channel
from raftkv.protocol.transport.lookup import look_up
from tests.cli.clusters import clean_environment
from tests.protocol.loops import both_loops, run
from tests.protocol.transport.fake_daemon import Daemon, echo
from tests.virtual import NEVER_S
from tests.waiting import HANG_S

NAME_SERVERS_THAT_DO_NOT_ANSWER = f"""
import socket, sys, time
def slow(*arguments, **options):
    time.sleep({NEVER_S})
socket.getaddrinfo = slow
"""


@contextlib.contextmanager
def silent(host: str, port: int) -> Iterator[None]:
    """Make connection attempts to the address hang, by filling a listener's backlog."""
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.socket())
        listener.bind((host, port))
        listener.listen(0)
        while True:
            waiting = stack.enter_context(socket.socket())
            waiting.settimeout(0.1)
            try:
                waiting.connect((host, port))
            except TimeoutError:
                break
        yield


@pytest.fixture(autouse=True)
def _clear_cache() -> None:
    lookup._latest.clear()


def name_servers(
    monkeypatch: pytest.MonkeyPatch, hosts: dict[str, list[str]], gate: threading.Event | None = None
) -> list[str]:
    """Fake the resolver, and return the list of its queries. With a `gate`, it answers only once that is set."""
    asked: list[str] = []

    def getaddrinfo(host: str, port: object, *_: object, **options: object) -> list[tuple[Any, ...]]:
        asked.append(host)
        assert gate is None or gate.wait(HANG_S)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, port or 0)) for address in hosts[host]]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    return asked


@both_loops
def test_the_first_address_that_answers_is_used(loop: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        daemon = Daemon(echo)
        port = (await daemon.start()).rpartition(":")[2]
        silent_ones = [f"127.0.0.{n}" for n in range(2, 5)]
        name_servers(monkeypatch, {"several": ["127.0.1.1", *silent_ones, "127.0.0.1"]})
        with contextlib.ExitStack() as stack:
            for address in silent_ones:
                stack.enter_context(silent(address, int(port)))
            channel = await Channel.open(f"several:{port}", Hello.of_client())
            assert await channel.request(4, ["next"], timeout_s=NEVER_S) == [4, "next"]
            channel.abort()
        await daemon.stop()

    run(loop, main)


@both_loops
def test_connecting_fails_if_every_address_refuses(loop: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        daemon = Daemon(echo)
        port = (await daemon.start()).rpartition(":")[2]
        await daemon.stop()
        name_servers(monkeypatch, {"refusing": ["127.0.0.1", "127.0.0.2"]})
        with pytest.raises(ConnectFailed, match=f"^refusing:{port}: connection refused$"):
            await Channel.open(f"refusing:{port}", Hello.of_client())

    run(loop, main)


@both_loops
def test_retries_share_a_slow_lookup(loop: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        daemon = Daemon(echo)
        port = (await daemon.start()).rpartition(":")[2]
        monkeypatch.setattr(lookup, "KEPT_S", HANG_S)
        gate = threading.Event()
        asked = name_servers(monkeypatch, {"slow": ["127.0.0.1"]}, gate)
        for _ in range(2):
            with pytest.raises(ConnectFailed):
                await Channel.open(f"slow:{port}", Hello.of_client(), timeout_s=0.01)
        gate.set()
        channel = await Channel.open(f"slow:{port}", Hello.of_client())
        assert asked == ["slow"]
        channel.abort()
        await daemon.stop()

    run(loop, main)


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_an_ip_address_is_not_looked_up(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    asked = name_servers(monkeypatch, {})
    assert asyncio.run(look_up(address)) == [address]
    assert asked == []


@pytest.mark.long
@pytest.mark.parametrize(
    ("code", "status"),
    [
        ("from raftkv.cli.main import raftkv_kv as run; sys.argv[1:] = ['get', 'k']; run()", 3),
        ("from raftkv.cli.main import raftkv_ctl as run; sys.argv[1:] = ['status']; run()", 3),
        (
            "from raftkv.client.blocking.clients import SyncRaftKV\nfrom raftkv.protocol.errors import Timeout\n"
            "with SyncRaftKV(['gone:1'], timeout_s=0.2) as kv:\n    try: kv.get(b'k')\n    except Timeout: sys.exit(3)",
            3,
        ),
    ],
)
def test_a_process_does_not_wait_for_name_servers(code: str, status: int) -> None:
    done = subprocess.run(
        [sys.executable, "-c", NAME_SERVERS_THAT_DO_NOT_ANSWER + code],
        env=clean_environment(RAFTKV_CONTROLLERS="gone:1", RAFTKV_TIMEOUT="0.2"),
        capture_output=True,
        timeout=HANG_S,
        check=False,
    )
    assert done.returncode == status, done.stderr
    assert b"Traceback" not in done.stderr
