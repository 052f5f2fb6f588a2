"""`--redis-errors reconnect`, and connections that have used a collection: each path by which a failure is reported."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv.protocol.errors import OutcomeUnknown, RaftKVError, TooLarge, Unavailable
from tests.redis.auth_rig import Client
from tests.redis.notification_rig import Node
from tests.redis.rig import RedisRig, on_a_leader

LOADING = "LOADING nothing was applied; try again"
Connect = Callable[[RedisRig], Client]


def plain(rig: RedisRig) -> Client:
    return Client(rig)


def after_a_collection(rig: RedisRig) -> Client:
    client = Client(rig)
    client.connection.session.uses_collections = True
    return client


POLICIES = pytest.mark.parametrize(
    ("errors", "connect", "reconnects"),
    [("detailed", plain, False), ("detailed", after_a_collection, True), ("reconnect", plain, True)],
)


async def by_the_store(rig: RedisRig, client: Client, commands: list[str], error: RaftKVError) -> None:
    client.send(*commands)
    rig.remote.answer(error)


async def by_the_scanner(rig: RedisRig, client: Client, commands: list[str], error: RaftKVError) -> None:
    async def shard_count() -> int:
        raise error

    rig.gateway.scanner._kv = SimpleNamespace(shard_count=shard_count)  # type: ignore[assignment]
    client.send(*commands)


async def by_the_watch(rig: RedisRig, client: Client, commands: list[str], error: RaftKVError) -> None:
    node = Node(rig)
    await node.configure("KEA")
    node.start_error = error
    client.send(*commands)


@POLICIES
@pytest.mark.parametrize(
    ("commands", "fail"),
    [
        (["GET k"], by_the_store),
        (["SET k v"], by_the_store),
        (["INCR k"], by_the_store),
        (["DUMP k"], by_the_store),
        (["WATCH k"], by_the_store),
        (["MULTI", "INCR k", "EXEC"], by_the_store),
        (["MULTI", "EVAL return 1 k", "EXEC"], by_the_store),
        (["SCAN 0"], by_the_scanner),
        (["KEYS *"], by_the_scanner),
        (["SUBSCRIBE __keyevent@0__:set"], by_the_watch),
    ],
    ids=lambda value: value[-2:][0] if isinstance(value, list) else "",
)
def test_a_failure_of_the_cluster(
    errors: str, connect: Connect, reconnects: bool, commands: list[str], fail: Callable[..., Awaitable[None]]
) -> None:
    async def script(rig: RedisRig) -> None:
        async def replies_after(error: RaftKVError) -> list[Any] | None:
            client = connect(rig)
            await fail(rig, client, [*commands, "PING"], error)
            await asyncio.sleep(0.01)
            replies = client.replies()[len(commands) - 1 :]
            assert replies[1:] == ([] if client.transport.closed else [b"PONG"])
            return replies[0] if replies else None

        await rig.become_follower()
        refused = await replies_after(Unavailable("x"))
        assert str(refused).startswith(f"{LOADING} (CLUSTERDOWN " if reconnects else "CLUSTERDOWN ")
        unknown = await replies_after(OutcomeUnknown("x"))
        assert unknown is None if reconnects else str(unknown).startswith("ERR outcome unknown")

    on_a_leader(script, errors=errors)


@POLICIES
def test_a_subscription_at_a_group_that_has_left(errors: str, connect: Connect, reconnects: bool) -> None:
    async def script(rig: RedisRig) -> None:
        rig.role.machine.groups.clear()
        (reply,) = await connect(rig).call("SUBSCRIBE news")
        assert reply.startswith(f"{LOADING} (CLUSTERDOWN " if reconnects else "CLUSTERDOWN ")

    on_a_leader(script, errors=errors)


@POLICIES
def test_a_count_during_a_migration(errors: str, connect: Connect, reconnects: bool) -> None:
    async def migrating(timeout_s: float) -> tuple[int, int]:
        return 0, 1

    async def script(rig: RedisRig) -> None:
        rig.gateway.scanner._here = migrating
        client = connect(rig)
        client.send("DBSIZE")
        await asyncio.sleep(10)
        (reply,) = client.replies()
        assert reply.startswith(f"{LOADING} (TRYAGAIN " if reconnects else "TRYAGAIN ")

    on_a_leader(script, "cluster", errors)


def test_errors_that_a_retry_cannot_avoid_are_unchanged() -> None:
    async def script(rig: RedisRig) -> None:
        await rig.become_follower()
        client = Client(rig)
        await by_the_store(rig, client, ["INCR k"], TooLarge("the key", 5))
        assert client.replies()[0].startswith("ERR the key")
        rig.remote.is_serving = True
        client.send(["EVAL", "return redis.error_reply('TRYAGAIN mine')", "0"])
        await asyncio.sleep(0.01)
        assert client.replies() == ["TRYAGAIN mine"]

    on_a_leader(script, errors="reconnect")


def test_a_committed_exec_is_answered_even_if_its_publish_fails() -> None:
    """The client would otherwise resend the transaction."""

    async def unknown(*_: Any) -> int:
        raise OutcomeUnknown("x")

    async def script(rig: RedisRig) -> None:
        rig.gateway.bus.publish = unknown  # type: ignore[method-assign,assignment]
        *_, (count, published) = await rig.call("MULTI", "INCR k", "PUBLISH news x", "EXEC")
        assert count == 1 and published.startswith("ERR outcome unknown")
        transport = rig.send("PUBLISH news x")
        await rig.settle()
        assert transport.closed and transport.sent == b""

    on_a_leader(script, errors="reconnect")
