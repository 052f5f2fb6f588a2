"""Who gets the sockets of a node's Redis address, and when they are closed."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from raftkv.daemons.tasks import Tasks
from raftkv.node import redis_port
from raftkv.node.redis_port import GRACE_S, INTERVAL_S, RESTART_S, RedisPort
from raftkv.protocol.node_records import SHARDKV, AssignmentState
from raftkv.protocol.replies.nodes import ReplicaStatus
from tests.virtual import run_virtual

UNABLE = ReplicaStatus(1, 5, None, False, None)
WANTS = UNABLE._replace(wants_redis=True)
HAS = WANTS._replace(has_redis=True)


@pytest.fixture
def sockets(monkeypatch):
    sockets = [Mock()]
    monkeypatch.setattr(redis_port, "open_sockets", AsyncMock(side_effect=lambda *_: list(sockets)))
    monkeypatch.setattr(redis_port, "serve", AsyncMock(return_value=Mock()))
    return sockets


def daemon(status):
    child = Mock(is_stopping=False, assignment=Mock(state=AssignmentState.ACTIVE, group=Mock(role=SHARDKV)))
    child.process.status.return_value = status
    return child


async def started(children, aim):
    tasks = Tasks(lambda name, error: pytest.fail(f"{name}: {error!r}"))
    port = RedisPort("a:6379", Mock(aim=aim), lambda: children, tasks)
    tasks.start(port.run(), "redis port")
    await asyncio.sleep(INTERVAL_S / 2)
    return port


async def report(child, status):
    child.process.status.return_value = status
    await asyncio.sleep(INTERVAL_S * 1.5)


def test_daemon_does_not_wait_for_the_controllers(sockets):
    async def scenario():
        own = daemon(None)
        port = await started([own], asyncio.Event().wait)
        own.process.status.return_value = WANTS
        await asyncio.sleep(INTERVAL_S / 4)
        own.process.lend.assert_called_once_with(sockets)
        assert port.problem == ""
        await report(own, WANTS)
        assert "nothing serves" in port.problem and own.process.lend.call_count > 1

    run_virtual(scenario())


def test_only_one_daemon_keeps_the_sockets(sockets):
    async def scenario():
        first, second = daemon(WANTS), daemon(WANTS)
        await started([first, second], AsyncMock(return_value=""))
        for status in (HAS, None, HAS._replace(wants_redis=False)):
            await report(first, status)
        assert not second.process.lend.called
        await report(first, UNABLE)
        second.process.lend.assert_called_with(sockets)
        await report(first, HAS)  # it has taken an earlier message late
        first.process.lend.assert_called_with([])
        assert not sockets[0].close.called

    run_virtual(scenario())


@pytest.mark.parametrize("reason", ["", "it has no leader", None])
def test_address_is_closed_only_if_no_daemon_is_found_in_time(sockets, reason):
    async def scenario():
        own = daemon(WANTS)
        port = await started([own], AsyncMock(return_value=reason))
        own.process = None
        await asyncio.sleep(RESTART_S + 2 * INTERVAL_S)
        assert (port.is_forwarding, sockets[0].close.called) == (reason == "", False)
        await asyncio.sleep(GRACE_S)
        assert (bool(port.problem), sockets[0].close.called) == (reason != "", reason != "")

    run_virtual(scenario())


@pytest.mark.parametrize("has_crashed", [True, False])
def test_clients_wait_for_a_restart_but_not_for_a_daemon_that_leaves(sockets, has_crashed):
    async def scenario():
        own = daemon(WANTS)
        port = await started([own], AsyncMock(return_value=""))
        if has_crashed:
            own.process = daemon(None).process
        await report(own, None if has_crashed else UNABLE)
        await asyncio.sleep(2)
        assert (port.is_forwarding, redis_port.serve.called) == (not has_crashed, not has_crashed)
        await report(own, WANTS)
        own.process.lend.assert_called_with(sockets)
        assert not port.is_forwarding

    run_virtual(scenario())


@pytest.mark.parametrize("is_decommissioned", [True, False])
def test_only_a_decommissioned_node_closes_its_address_when_it_loses_its_daemon(sockets, is_decommissioned):
    async def scenario():
        port = await started([], AsyncMock(return_value=""))
        port.is_decommissioned = is_decommissioned
        await asyncio.sleep(2 * GRACE_S)
        assert port.is_forwarding
        port.proxy.aim.return_value = None
        await asyncio.sleep(2 * INTERVAL_S)
        closed = sockets[0].close, redis_port.serve.return_value.close, port.proxy.disconnect
        assert [each.called for each in closed] == [is_decommissioned] * 3

    run_virtual(scenario())
