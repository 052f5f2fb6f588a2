"""`with_timeout`: views of a client that share its connections, sessions and fate."""

import asyncio
import gc
import os
from datetime import timedelta

import pytest

import raftkv
from raftkv.protocol.messages import Verb
from tests.client.fakes import client, drop, key_of, on_verb, with_cluster
from tests.virtual import about, now
from tests.waiting import HANG_S

KEY = key_of(1)


def test_a_view_has_its_own_timeout():
    async def run(cluster):
        async with client(cluster, timeout_s=3) as kv:
            await kv.put(KEY, "v")
            cluster.everywhere(0, drop)
            cluster.everywhere(1, drop)
            short = kv.with_timeout(timedelta(milliseconds=200))
            for view, timeout_s in ((short, 0.2), (kv, 3), (short.with_timeout(20), 20)):
                for call, error in (
                    (view.get(KEY), raftkv.Timeout),
                    (view.put(KEY, "w"), raftkv.OutcomeUnknown),
                    (view.count(), raftkv.Timeout),
                    (view.ping(), raftkv.Timeout),
                ):
                    began_s = now()
                    with pytest.raises(error):
                        await call
                    assert now() - began_s == pytest.approx(timeout_s, abs=0.03)
                assert view.transaction().timeout_s == timeout_s

    with_cluster(run)


def test_short_timeouts_do_not_abort_the_connection_to_a_slow_server():
    async def run(cluster):
        async with client(cluster) as kv:
            await kv.put(KEY, "v")
            leader = cluster.leaders[1]
            leader.rules.append(lambda asked: asyncio.get_running_loop().call_later(0.3, leader.answer, asked))
            began_s, slow = now(), asyncio.create_task(kv.get(KEY))
            with pytest.raises(raftkv.Timeout):
                await kv.with_timeout(0.05).get(KEY)
            assert (await slow).text == "v"
            assert now() - began_s == about(0.3)
            await asyncio.sleep(5)
            await kv.get(KEY)
            assert len(leader.hellos) == 1

    with_cluster(run)


def test_a_view_still_replaces_a_dead_connection():
    async def run(cluster):
        async with client(cluster) as kv:
            await kv.put(KEY, "v")
            dead = cluster.asked(Verb.WRITE)[-1].connection
            cluster.everywhere(1, lambda asked: asked.connection is dead)
            with pytest.raises(raftkv.Timeout):
                await kv.with_timeout(0.05).get(KEY)
            await asyncio.sleep(5)
            assert (await kv.with_timeout(0.05).get(KEY)).text == "v"

    with_cluster(run)


@pytest.mark.usefixtures("path")
def test_a_blocking_view_shares_connections_and_sessions(served):
    with raftkv.connect(served.cluster.addresses) as kv:
        for _ in range(2):
            kv.put(KEY, "v")
        hellos = served.hellos
        for number in range(5):
            kv.with_timeout(HANG_S).put(KEY, str(number))
        assert served.hellos == hellos
        assert len({command[2] for command in served.cluster.applied}) == 1
        assert len(served.cluster.applied) == 7
        served.cluster.everywhere(1, on_verb(Verb.READ, drop))
        with pytest.raises(raftkv.Timeout, match=r"within 0\.1 s"):
            kv.with_timeout(0.1).get(KEY)
        served.clear_rules()
        assert kv.get(KEY).text == "4"
        kv.with_timeout(1).close()
        with pytest.raises(raftkv.Unavailable, match="closed"):
            kv.get(KEY)


@pytest.mark.parametrize("seconds", [0, -1, float("inf"), float("nan")])
def test_the_timeout_must_be_positive_and_finite(seconds):
    with pytest.raises(raftkv.BadRequest, match="finite number of seconds above 0"):
        raftkv.RaftKV(["127.0.0.1:1"]).with_timeout(seconds)


@pytest.mark.cluster
@pytest.mark.xdist_group("raftkv_cluster")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_view_survives_a_fork_and_accepts_the_clients_locks(raftkv_cluster):
    with raftkv.connect().with_timeout(HANG_S) as view:
        gc.collect()
        view.incr("n")
        if (child := os.fork()) == 0:
            try:
                view.incr("n")
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        assert view.incr("n") == 3
        with view.lock("lock", ttl_s=3600) as lock, view.with_timeout(2 * HANG_S).transaction() as txn:
            txn.guard(lock)
            txn.incr("n")
        assert view.get("n").text == "4"
