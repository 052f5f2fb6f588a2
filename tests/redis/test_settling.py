"""A blocking pop's receipt is acknowledged only if the kernel has accepted the reply."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftkv.machines.collections.operations import ACKNOWLEDGE, REQUEUE
from raftkv.redis.blocking import PAUSE_S
from raftkv.redis.execution.command import Served
from tests.redis.rig import RedisRig, many, on_a_leader


@pytest.mark.parametrize(("write_fails", "expected"), [(False, ACKNOWLEDGE), (True, REQUEUE)])
def test_a_failed_write_requeues_the_element(write_fails: bool, expected: int, monkeypatch: pytest.MonkeyPatch) -> None:
    settled: list[int] = []

    async def served(*_: Any) -> Served:
        return Served(b"q", [b"q", b"job"], True)

    async def settle(command: Any, key: bytes, operation: list[Any]) -> None:
        settled.append(operation[0])

    async def script(rig: RedisRig) -> None:
        monkeypatch.setattr(rig.gateway.blocking, "_until_served", served)
        monkeypatch.setattr(rig.gateway.blocking, "_settle", settle)
        connection, transport = rig.connect()
        # As in asyncio, the transport is closing at once, and `connection_lost` is called later.
        monkeypatch.setattr(transport, "write", lambda data: setattr(transport, "closed", write_fails))
        connection.data_received(many("BLPOP q 0"))
        await asyncio.sleep(5)

    on_a_leader(script)
    assert settled == [expected]


@pytest.mark.parametrize("ending", ["close", "quit", "reset"])
@pytest.mark.parametrize("is_drained", [True, False])
def test_a_client_leaves_right_after_a_large_reply(
    ending: str, is_drained: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    settled: list[int] = []

    async def served(*_: Any) -> Served:
        return Served(b"q", [b"q", b"job"], True)

    async def settle(command: Any, key: bytes, operation: list[Any]) -> None:
        settled.append(operation[0])

    async def script(rig: RedisRig) -> None:
        monkeypatch.setattr(rig.gateway.blocking, "_until_served", served)
        monkeypatch.setattr(rig.gateway.blocking, "_settle", settle)
        connection, transport = rig.connect()
        monkeypatch.setattr(transport, "get_write_buffer_size", lambda: 1)
        connection.data_received(many("BLPOP q 0"))
        await asyncio.sleep(PAUSE_S / 2)
        monkeypatch.setattr(transport, "get_write_buffer_size", lambda: int(not is_drained))
        if ending == "close":
            connection.eof_received()
        elif ending == "quit":
            connection.data_received(many("QUIT"))
        connection.connection_lost(ConnectionResetError() if ending == "reset" else None)
        await asyncio.sleep(5)

    on_a_leader(script)
    assert settled == [ACKNOWLEDGE if is_drained and ending != "reset" else REQUEUE]
