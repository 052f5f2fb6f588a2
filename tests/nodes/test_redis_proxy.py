"""When a node disconnects the Redis clients that it forwards."""

import asyncio
import random
from unittest.mock import AsyncMock, Mock

import pytest

from raftkv.node.redis_proxy import GRACE_S, RedisProxy
from raftkv.protocol.errors import ConnectionLost, NoAnswer
from tests.virtual import run_virtual

READY = {"takes_redis": True, "not_ready": []}


@pytest.mark.parametrize(
    ("answer", "is_disconnected"),
    [
        (NoAnswer("power failure"), True),
        (ConnectionLost("reboot"), True),
        (READY | {"not_ready": [(0, "slow")]}, False),
    ],
)
def test_clients_are_disconnected_if_another_process_may_have_the_daemons_address(answer, is_disconnected):
    async def scenario():
        proxy = RedisProxy(Mock(), Mock(), AsyncMock(return_value=["a:1"]), Mock(), random.Random(1), None)
        first = Mock(address="a:1", closed=False, request=AsyncMock(side_effect=[READY, answer]))
        second = Mock(address="a:1", closed=False, request=AsyncMock(return_value=READY))
        proxy._open = AsyncMock(side_effect=[first, second])
        assert await proxy.aim() == ""
        client = Mock()
        proxy._clients[client] = None
        await asyncio.sleep(GRACE_S + 1)
        assert await proxy.aim() == ""
        assert (proxy._target, client.close.called) == (second, is_disconnected)

    run_virtual(scenario())
