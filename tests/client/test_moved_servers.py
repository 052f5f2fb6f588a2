"""Servers that live elsewhere than they did: a client goes on as long as it knows one living controller."""

from __future__ import annotations

import asyncio
import random

import pytest

from raftkv.client.kv import RaftKV
from raftkv.client.rpc.retry import BACKOFF_S_MAX
from raftkv.client.rpc.routing import CLUSTER_TIME_OLD_S, REFRESH_S_MIN
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import WrongPeer
from raftkv.protocol.messages import Hello, Verb
from tests.client.fakes import FakeCluster, FakeServer, drop, with_cluster
from tests.virtual import ROUND_TRIP_S, now

KEY = next(key for key in (b"key%d" % number for number in range(100)) if shard_of(key, 4) == 0)
"""A key of group 1."""


class MovingCluster(FakeCluster):
    """Its groups and controllers can move to other addresses."""

    async def _another(self, role: str, gid: int, replica: int) -> FakeServer:
        server = FakeServer(self, role, gid, replica)
        await server.start()
        return server

    async def move_group(self, gid: int) -> list[FakeServer]:
        """Let the group live at other addresses by the same shard map. Return its former servers."""
        before, self.groups[gid] = self.groups[gid], [await self._another("shardkv", gid, n) for n in range(3)]
        self.leaders[gid] = self.groups[gid][2]
        self.shard_map = self.make_map(self.shard_map.num)
        return before

    async def move_controller(self, replica: int) -> None:
        self.controllers[replica].stop()
        self.controllers[replica] = await self._another("controller", 0, replica)
        self.leaders[0] = self.controllers[replica]


def client(cluster: FakeCluster) -> RaftKV:
    return RaftKV(cluster.addresses, timeout_s=5.0, rng=random.Random(1))


def test_a_group_that_has_moved_is_found_though_the_map_is_the_same() -> None:
    async def run(cluster: FakeCluster) -> None:
        assert isinstance(cluster, MovingCluster)
        async with client(cluster) as kv:
            await kv.put(KEY, b"1")
            for server in await cluster.move_group(1):
                server.stop()
            started = now()
            await kv.put(KEY, b"2")
            assert now() - started < REFRESH_S_MIN + BACKOFF_S_MAX
            assert cluster.leaders[1] is not None and len(cluster.leaders[1].asked(Verb.WRITE)) == 1

    with_cluster(run, MovingCluster)


def test_a_group_is_found_whose_addresses_others_have_taken() -> None:
    async def run(cluster: FakeCluster) -> None:
        assert isinstance(cluster, MovingCluster)
        async with client(cluster) as kv:
            await kv.put(KEY, b"1")
            for server in await cluster.move_group(1):
                server.stop()
                server.hello = Hello(role="shardkv", gid=9, replica=0)
                await server.start()
            await kv.put(KEY, b"2")
            value = await kv.get(KEY)
            assert value is not None and value.value == b"2"
            for server in cluster.groups[1]:
                server.stop()
                server.hello = Hello(role="shardkv", gid=9, replica=0)
                await server.start()
            await asyncio.sleep(ROUND_TRIP_S)  # a write sent before the reset arrives has an unknown outcome
            with pytest.raises(WrongPeer, match="group 9"):  # the controllers don't know better
                await kv.put(KEY, b"3")

    with_cluster(run, MovingCluster)


def test_controllers_that_move_one_by_one_are_followed() -> None:
    async def run(cluster: FakeCluster) -> None:
        assert isinstance(cluster, MovingCluster)
        async with client(cluster) as kv:
            await kv.put(KEY, b"1")
            for replica in (2, 0, 1):
                await cluster.move_controller(replica)
                await kv._cluster.router.renew_cluster_time(kv._cluster.call("look"))
            for server in await cluster.move_group(1):
                server.stop()
            await kv.put(KEY, b"2")

    with_cluster(run, MovingCluster)


@pytest.mark.parametrize(("reused", "is_of_a_daemon"), [(1, False), (3, False), (3, True)])
def test_controllers_are_found_although_other_servers_have_their_addresses(reused, is_of_a_daemon):
    async def run(cluster):
        async with client(cluster) as kv:
            router, former = kv._cluster.router, list(cluster.controllers)
            if is_of_a_daemon:
                router.more_controllers = lambda: cluster.addresses
            for replica in range(3):
                if not is_of_a_daemon:
                    await router.renew_cluster_time(kv._cluster.call("look"))
                await cluster.move_controller(replica)
                cluster.leaders[0] = cluster.controllers[2 if replica < 2 else 0]
            for server in former[:reused]:
                server.hello = Hello(role="shardkv", gid=9, replica=0)
                await server.start()
            await router.renew_cluster_time(kv._cluster.call("look"))
            assert any(server.asked(Verb.CONFIG) for server in cluster.controllers)

    with_cluster(run, MovingCluster)


def test_reader_follows_the_controllers_although_the_given_ones_hang():
    async def run(cluster):
        async with client(cluster) as kv:
            await kv.get(KEY)
            for replica in range(3):
                former = cluster.controllers[replica]
                await cluster.move_controller(replica)
                cluster.leaders[0] = cluster.controllers[replica - 1]
                former.rules.append(drop)
                await former.start()
                for _ in range(5):
                    await asyncio.sleep(CLUSTER_TIME_OLD_S + 3)
                    await kv.get(KEY)
            await asyncio.sleep(1)
            assert kv._cluster.router._current_controllers == tuple(cluster.addresses)

    with_cluster(run, MovingCluster)
