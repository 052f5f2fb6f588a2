"""What a client learns about failed servers outlives the request, even if every caller cancels."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress

import pytest

from raftkv.client.kv import RaftKV
from raftkv.client.rpc import searches
from raftkv.protocol.errors import NotLeader, Timeout, WrongGroup
from raftkv.protocol.messages import Verb
from tests.client.fakes import FakeCluster, drop, first, keys_of_shard, on_verb, refusing, with_cluster
from tests.virtual import now
from tests.wire import ReadOp

KEY = keys_of_shard(0)[0]
REQUESTS = {"get": lambda kv: kv.get(KEY), "put": lambda kv: kv.put(KEY, b"v")}


class WithHistory(FakeCluster):
    """Its controllers keep earlier maps."""

    def move_all_to(self, gid):
        """Give all shards to `gid` in a new map. The other group goes on serving them."""
        (source,) = set(self.gids) - {gid}
        earlier, self.shard_map = self.make_map(1, (source,) * 4), self.make_map(2, (gid,) * 4)
        self.holders = dict.fromkeys(range(4), source)
        self.everywhere(0, lambda asked: asked.body[0] == 1 and not asked.reply(self.config(earlier)))


def client(cluster, timeout_s=10.0, seed=1):
    return RaftKV(cluster.addresses, timeout_s=timeout_s, rng=random.Random(seed))


def silence(server):
    server.says_hello = False
    server.rules.insert(0, drop)


async def time_until_served(request, limit_s):
    started = now()
    while now() - started < 30:
        with suppress(TimeoutError, Timeout):
            async with asyncio.timeout(limit_s):
                await request()
            break
    return now() - started


def searches_of(cluster):
    return [asked for asked in cluster.asked(Verb.READ) if asked.body[2] == ReadOp.SHARDS]


@pytest.mark.parametrize("limit_s", [0.05, 0.2, 0.45, 0.9])
@pytest.mark.parametrize("name", REQUESTS)
def test_cancelling_caller_leaves_a_silent_leader(name, limit_s):
    async def run(cluster):
        async with client(cluster) as kv:
            await kv.put(KEY, b"")
            silence(cluster.groups[1][0])
            cluster.leaders[1] = cluster.groups[1][1]
            assert await time_until_served(lambda: REQUESTS[name](kv), limit_s) < 1

    with_cluster(run)


@pytest.mark.parametrize("seed", range(6))
def test_cancelling_caller_gets_past_replicas_that_never_say_hello(seed):
    async def run(cluster):
        for gid, servers in ((0, cluster.controllers), (1, cluster.groups[1])):
            silence(servers[0])
            cluster.leaders[gid] = servers[1]
        async with client(cluster, seed=seed) as kv:
            assert await time_until_served(lambda: kv.get(KEY), 0.05) < 1

    with_cluster(run)


@pytest.mark.parametrize("name", REQUESTS)
def test_cancelling_caller_replaces_a_half_open_connection(name):
    async def run(cluster):
        async with client(cluster) as kv:
            await kv.put(KEY, b"")
            leader = cluster.leaders[1]
            broken = leader.requests[-1].connection
            leader.rules.append(lambda asked: asked.connection is broken)
            assert await time_until_served(lambda: REQUESTS[name](kv), 0.05) < 3.5

    with_cluster(run)


@pytest.mark.parametrize("name", REQUESTS)
def test_cancellation_does_not_count_against_a_server_that_replies_late(name):
    async def run(cluster):
        async with client(cluster) as kv:
            await kv.put(KEY, b"")
            leader, *followers = cluster.groups[1]
            leader.rules.append(lambda asked: bool(asyncio.get_running_loop().call_later(0.3, leader.answer, asked)))
            before = [len(each.requests) for each in followers], len(leader.hellos), len(cluster.asked(Verb.CONFIG))
            for pause_s in (0, 0, 0.1, 0.4, 1, 3) * 3:
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(REQUESTS[name](kv), 0.05)
                await asyncio.sleep(pause_s)
            await REQUESTS[name](kv)
            after = [len(each.requests) for each in followers], len(leader.hellos), len(cluster.asked(Verb.CONFIG))
            assert after == before

    with_cluster(run)


def let_followers_relay(cluster):
    for server in cluster.groups[1]:
        server.rules.append(on_verb(Verb.RELAY, lambda asked: not asked.reply([b"relayed", 1])))


@pytest.mark.parametrize("pause_s", [0, 1, 3, 60])
def test_infrequent_cancelling_caller_uses_a_relay(pause_s):
    async def run(cluster):
        let_followers_relay(cluster)
        async with client(cluster) as kv:
            await kv.put(KEY, b"")
            silence(cluster.leaders[1])
            served = []
            for _ in range(9):
                with suppress(TimeoutError):
                    served.append((await asyncio.wait_for(kv.get(KEY), 0.2)).value)
                await asyncio.sleep(pause_s)
            assert served[-2:] == [b"relayed"] * 2

    with_cluster(run)


def test_relay_is_left_when_a_reachable_replica_leads():
    async def run(cluster):
        let_followers_relay(cluster)
        silence(cluster.leaders[1])
        async with client(cluster) as kv:
            assert (await kv.get(KEY)).value == b"relayed"
            cluster.leaders[1] = cluster.groups[1][1]
            await asyncio.sleep(1.5)
            assert await kv.get(KEY) is None

    with_cluster(run)


@pytest.mark.parametrize("limit_s", [0.05, 0.2])
def test_follower_reads_avoid_a_silent_replica_until_it_returns(limit_s):
    async def run(cluster):
        cluster.everywhere(1, on_verb(Verb.READ, lambda asked: not asked.reply(cluster.read(1, asked.body))))
        victim = cluster.groups[1][1]
        async with RaftKV(cluster.addresses, reads="follower", rng=random.Random(1)) as kv:

            async def failures(count):
                failed = 0
                for _ in range(count):
                    failed += await time_until_served(lambda: kv.get(KEY), limit_s) >= limit_s
                    await asyncio.sleep(0.1)
                return failed

            await failures(5)
            silence(victim)
            await failures(30)
            assert await failures(100) == 0
            victim.says_hello, asked_before = True, len(victim.requests)
            victim.rules.remove(drop)
            victim.greet()
            assert await failures(50) == 0 and len(victim.requests) > asked_before

    with_cluster(run)


@pytest.mark.parametrize("limit_s", [0.05, 10])
@pytest.mark.parametrize("fate", ["leaderless", "silent", "stopped"])
def test_shard_is_found_at_its_source_if_the_destination_is_down(fate, limit_s):
    async def run(cluster):
        cluster.move_all_to(2)
        cluster.leaders[2] = None
        for server in cluster.groups[2]:
            {"leaderless": lambda _: None, "silent": silence, "stopped": type(server).stop}[fate](server)
        async with client(cluster) as kv:
            assert await time_until_served(lambda: kv.get(KEY), limit_s) < 1.5

    with_cluster(run, WithHistory)


@pytest.mark.long
def test_route_changes_only_if_another_group_serves_the_shard():
    """The searches back off, however many requests wait."""

    async def run(cluster):
        cluster.move_all_to(2)
        cluster.holders = {}
        cluster.everywhere(2, refusing(NotLeader(None)))
        async with client(cluster, 21) as kv:
            failures = await asyncio.gather(*(kv.get(KEY) for _ in range(20)), return_exceptions=True)
        assert all("no leader of group 2 answered" in str(failure) for failure in failures)
        at_source = cluster.leaders[1].asked(Verb.READ)
        assert set(map(id, at_source)) <= set(map(id, searches_of(cluster)))
        assert 5 < len(at_source) <= 3 + 20 / searches.PAUSE_S_MAX

    with_cluster(run, WithHistory)


def test_answer_to_a_search_is_discarded_after_a_new_map():
    async def run(cluster):
        cluster.move_all_to(2)
        cluster.leaders[2], source = None, cluster.leaders[1]
        source.rules.append(first(1, drop))
        async with client(cluster) as kv:
            read, router = asyncio.ensure_future(kv.get(KEY)), kv._cluster.router
            while not source.requests:
                await asyncio.sleep(0.01)
            outdated = cluster.read(1, source.requests[0].body)
            cluster.shard_map, cluster.holders = cluster.make_map(3, (2,) * 4), {}
            await router.renew_cluster_time(kv._cluster.call("see map 3"))
            source.requests[0].reply(outdated)
            await asyncio.sleep(0.01)
            assert router.cached_route(KEY)[2].gid == 2
            cluster.leaders[2] = cluster.groups[2][0]
            assert await read is None

    with_cluster(run, WithHistory)


@pytest.mark.parametrize("make", [FakeCluster, WithHistory])
@pytest.mark.parametrize("stale", ["holder", "map"])
def test_stale_routes_do_not_make_one_group_need_coordinators(stale, make):
    async def run(cluster):
        async with client(cluster) as kv:
            if stale == "holder":
                cluster.shard_map, cluster.holders = cluster.make_map(1, (1,) * 4), {0: 2}
                cluster.everywhere(1, on_verb(Verb.READ, first(1, refusing(WrongGroup(1, 2)))))
            await kv.get(KEY)
            if stale == "map":
                cluster.shard_map = cluster.make_map(2, (1,) * 4)
            cluster.holders = {}
            for server in cluster.groups[2]:
                silence(server)
            router, started = kv._cluster.router, now()
            assert not router.span_groups(range(4))
            route = await router.common_route(kv._cluster.call("commit"), range(4))
            assert route.replicas.gid == 1 and now() - started < 0.1

    with_cluster(run, make)


@pytest.mark.parametrize("seed", range(4))
def test_a_busy_client_does_not_spend_its_timeout_on_one_dial(seed):
    async def run(cluster):
        async with client(cluster, 1.0, seed) as kv:
            await kv.get(KEY)
            old, *others = cluster.groups[1]
            for server in others:
                await kv._cluster.pool.get(server.address, timeout_s=1)
            silence(old)
            old.requests[-1].connection.abort()
            cluster.leaders[1] = others[0]
            await asyncio.sleep(0.01)
            get = asyncio.ensure_future(kv.get(KEY))
            while not get.done():
                asyncio.get_running_loop().spend(0.05)
                await asyncio.sleep(0)
            assert get.exception() is None

    with_cluster(run)


def test_a_search_replaces_an_idle_connection_that_is_half_open():
    async def run(cluster):
        cluster.shard_map = cluster.make_map(1, (1,) * 4)
        async with client(cluster, 30) as kv:
            await kv.get(KEY)
            source = cluster.leaders[1]
            broken = source.requests[-1].connection
            source.rules.insert(0, lambda asked: asked.connection is broken)
            cluster.move_all_to(2)
            for server in cluster.groups[2]:
                server.stop()
            await kv._cluster.router.renew_cluster_time(kv._cluster.call("the new map"))
            assert await time_until_served(lambda: kv.get(KEY), 30) < 3

    with_cluster(run, WithHistory)


def test_follower_reads_back_off_while_a_replica_is_down_and_the_others_refuse():
    async def run(cluster):
        async with RaftKV(cluster.addresses, reads="follower", timeout_s=2, rng=random.Random(1)) as kv:
            await kv.get(KEY)
            cluster.groups[1][0].stop()
            cluster.everywhere(1, on_verb(Verb.READ, refusing(NotLeader(None))))
            with pytest.raises(Timeout):
                await kv.get(KEY)
            assert len(cluster.asked(Verb.READ)) < 60

    with_cluster(run)
