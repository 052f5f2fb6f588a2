"""When the gateway acknowledges the receipt of a blocking pop. Until then, a crash requeues the element."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from raftkv.machines.collections.operations import ACKNOWLEDGE
from raftkv.protocol.limits import CONFIRM_S
from raftkv.redis.execution.command import Served
from tests.redis.auth_rig import Client
from tests.redis.rig import RedisRig, on_a_leader


@pytest.mark.parametrize(
    ("act", "delay_s"),
    [
        (lambda client: client.send("PING"), 0.0),
        (lambda client: client.connection.connection_lost(None), 0.0),
        (lambda client: None, CONFIRM_S / 2),
    ],
    ids=["next command", "disconnect", "silence"],
)
def test_a_receipt_outlasts_the_reply(act: Callable[[Client], None], delay_s: float) -> None:
    settled: list[int] = []

    async def pop(*_: Any) -> Served:
        return Served(b"jobs", [b"jobs", b"job"], True)

    async def settle(command: Any, key: bytes, operation: list[Any]) -> None:
        settled.append(operation[0])

    async def script(rig: RedisRig) -> None:
        gateway: Any = rig.gateway
        gateway.blocking._until_served, gateway.blocking._settle = pop, settle
        client = Client(rig)
        client.transport.get_write_buffer_size = lambda: 0  # type: ignore[method-assign]
        client.send("BRPOP jobs 0")
        await asyncio.sleep(CONFIRM_S / 2)
        assert client.replies() == [[b"jobs", b"job"]] and not settled
        act(client)
        await asyncio.sleep(delay_s + 0.01)
        assert settled == [ACKNOWLEDGE]

    on_a_leader(script)
