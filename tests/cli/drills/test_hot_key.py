"""Drill: one key gets most requests, or causes conflicts. `raftkv-ctl hot` names it."""

import asyncio
import itertools
import json
from contextlib import closing

import pytest

from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import Conflict
from tests.cli.secured import WITH_KEY, Simulated, command

pytestmark = pytest.mark.long


@pytest.fixture
def cluster():
    with closing(Simulated()) as cluster:
        yield cluster


def paced(request, per_s):
    """Return a worker that sends `request(kv, number)` at most this often."""
    numbers = itertools.count()

    async def worker(kv):
        await asyncio.gather(request(kv, next(numbers)), asyncio.sleep(1 / per_s))

    return worker


def test_hot_names_the_busiest_key_first_and_counts_each_request_once(cluster):
    ran = cluster.beside(
        "hot --duration 1",
        paced(lambda kv, n: kv.put(b"front\x1b[2Jpage", b"the value"), 50),
        paced(lambda kv, n: kv.get(b"front\x1b[2Jpage"), 100),
        paced(lambda kv, n: kv.put(f"user:{n}", b"the value"), 50),
    )
    header, first, *_, summary = ran.out.splitlines()
    assert header.split() == ["SHARE", "READS/S", "WRITES/S", "CONFLICTS/S", "SHARD", "GROUP", "KEY"]
    _, reads, writes, conflicts, shard, _, key = first.split()
    assert (key, int(shard)) == (r'"front\x1b[2Jpage"', shard_of(b"front\x1b[2Jpage", 4))
    assert (int(reads), int(writes), conflicts) == (pytest.approx(100, abs=2), pytest.approx(50, abs=2), "0")
    assert (ran.code, summary.endswith("0 conflicts in 1 s"), "value" in ran.out) == (0, True, False)
    assert not any(each.daemon.machine.shards.samples.active for h, each in cluster.daemons.items() if "g" in h)


def test_hot_lists_a_key_that_causes_conflicts_although_others_are_busier(cluster):
    async def race(kv, number):
        txn = kv.transaction()
        await txn.begin()
        await txn.get("stock")
        await kv.put("stock", "1")
        await txn.put(f"order:{number}", "1")
        with pytest.raises(Conflict):
            await txn.commit()

    cluster.world.run(3)  # until the coordinator has registered
    ran = cluster.beside("hot --duration 1 --limit 1 -o json", paced(lambda kv, n: kv.get("a"), 200), paced(race, 10))
    busiest, contended = json.loads(ran.out)["keys"]
    assert (busiest["key"], busiest["conflicts"]) == ("a", 0)
    assert (contended["key"], contended["conflicts"]) == ("stock", pytest.approx(10, abs=1))


def test_hot_does_not_list_a_deleted_prefix_as_a_key(cluster):
    ran = cluster.beside("hot --duration 0.3", paced(lambda kv, n: kv.delete_prefix("tmp:"), 20))
    assert ran.out == "0 reads, 0 writes, 0 conflicts in 0.3 s\n"


def test_hot_hides_the_keys_that_the_user_may_not_read(cluster):
    cluster.user("root", "admin")
    monitor, nobody = cluster.user("mon", "monitor", "read pub/"), cluster.user("app", "read pub/")
    cluster.ok("auth on")
    workers = paced(lambda kv, n: kv.get("secret/a"), 100), paced(lambda kv, n: kv.get("pub/a"), 50)
    ran = cluster.beside("hot --duration 0.3", *workers, login=monitor)
    assert [line.split()[-1] for line in ran.out.splitlines()[1:3]] == ["(hidden)", "pub/a"]
    for line in ("hot", "slow", "clients"):
        ran = cluster.ctl(line, nobody)
        assert (ran.code, ran.out) == (1, "") and "no monitor permission" in ran.err


def test_the_answer_is_marked_partial_while_a_group_is_down(cluster):
    follower = cluster.follower()
    cluster.daemons["g2r0"].kill()
    cluster.daemons[follower].pause()
    for line in ("hot --duration 0.1", "slow", "clients"):
        ran = cluster.ctl(line)
        gaps = [f"the replica of group 1 at {follower}:7000 did not respond", "group 2 did not respond"]
        assert (ran.code, ran.out.splitlines()[-2:]) == (5, [f"PARTIAL: {gap}" for gap in gaps])
        assert json.loads(cluster.ctl(f"{line} -o json").out)["unanswered"] == gaps


def test_a_replica_takes_four_samples_at_once_and_ends_those_of_closed_connections(cluster):
    async def five():
        return await asyncio.gather(*(command("hot --duration 60", WITH_KEY, ctrl_c_s=1) for _ in range(5)))

    samples = cluster.leader().daemon.machine.shards.samples.active
    seen = []
    cluster.world.scheduler.after(0.5, lambda: seen.append(len(samples)))
    cluster.run(five)
    cluster.world.run(0.5)
    assert (seen, samples) == ([4], [])
