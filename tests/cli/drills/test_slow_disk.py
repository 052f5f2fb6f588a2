"""Drill: requests take 300 ms. `raftkv-ctl slow` says whether a disk, the network or a lock is the cause."""

import asyncio
import json
import logging
import re
from contextlib import closing

import pytest

from raftkv.cli.ctl import slow
from raftkv.client.kv import RaftKV
from raftkv.machines.slots import shard_of
from tests.cli.secured import CONTROLLERS, WITH_KEY, Simulated

pytestmark = pytest.mark.long


@pytest.fixture
def cluster():
    with closing(Simulated()) as cluster:
        cluster.world.run(3)  # the coordinator starts with requests of its own
        yield cluster


def key_in(cluster, gid, prefix="k"):
    owners = json.loads(cluster.ok("query -o json"))["shards"]
    return next(key for n in range(99) if owners[shard_of((key := f"{prefix}{n}").encode(), 4)] == gid)


def requests(cluster, login=WITH_KEY):
    return json.loads(cluster.ok("slow -o json", login))["requests"]


def slow_down(cluster, *hosts):
    for host in hosts:
        cluster.daemons[host].media.slow_s = 0.3


def test_a_healthy_cluster_has_no_slow_requests_although_clients_wait_in_long_polls(cluster):
    assert cluster.kv("put k v").code == 0
    assert cluster.ctl("watch k", program="kv", ctrl_c_s=12).code == 130
    assert cluster.ok("slow") == "no slow requests\n"


def test_slow_names_the_slow_disks_and_the_log_has_one_line_without_the_key(cluster, caplog):
    key = key_in(cluster, 2)
    slow_down(cluster, "g2r0")
    with caplog.at_level(logging.WARNING):
        for _ in range(3):
            assert cluster.kv(f"put {key} private").code == 0
    header, *rows, _, summary, disk = cluster.ok("slow").splitlines()
    assert header.split() == ["AGO", "REPLICA", "MS", "QUEUE", "LOCK", "DISK", "REPLICATION", "OTHER", "REQUEST"]
    assert [(row.split()[1], row.split()[-2:]) for row in rows] == [("2/0", ["put", key])] * 3
    assert summary.startswith("3 slow requests spent ") and summary.endswith("% of the time waiting for the disk")
    assert disk.startswith("slow disk: 2/0 at g2r0:7000: ")
    (line,) = [text for text in caplog.messages if "slow request" in text]
    assert " put from client:" in line and key not in line
    assert "private" not in cluster.ok("slow -o json")


def test_slow_disks_of_followers_are_named_beside_the_time_in_replication(cluster):
    leader = cluster.leader().host
    followers = [host for host in ("g1r0", "g1r1", "g1r2") if host != leader]
    slow_down(cluster, *followers)
    assert cluster.kv(f"put {key_in(cluster, 1)} v").code == 0
    cluster.world.run(0.5)
    found = json.loads(cluster.ok("slow -o json"))
    (put,) = found["requests"]
    assert put["phases_ms"]["replication"] > 290 > 10 > put["phases_ms"]["disk"]
    assert put["total_ms"] == pytest.approx(sum(put["phases_ms"].values()))
    assert sorted(disk["address"] for disk in found["slow_disks"]) == [f"{host}:7000" for host in followers]


def test_a_read_that_waits_for_a_quorum_spends_its_time_in_replication(cluster):
    key, leader = key_in(cluster, 1), cluster.leader()
    followers = [each for host, each in cluster.daemons.items() if host.startswith("g1") and each is not leader]

    async def main():
        async with RaftKV(CONTROLLERS, **WITH_KEY) as kv:
            await kv.get(key)  # finds the leader
            for follower in followers:
                follower.pause()
                cluster.world.scheduler.after(0.3, follower.resume)
            await kv.get(key)

    cluster.run(main)
    (get,) = requests(cluster)
    assert (get["request"], get["key"], get["phases_ms"]["disk"]) == ("get", key, 0)
    assert get["phases_ms"]["replication"] > 0.95 * get["total_ms"] > 200


def test_a_write_that_waits_for_a_transaction_spends_its_time_on_the_lock(cluster):
    async def main():
        async with RaftKV(CONTROLLERS, **WITH_KEY) as kv:
            txn = kv.transaction()
            await txn.begin()
            await txn.get("k", for_update=True)
            put = asyncio.ensure_future(kv.put("k", "v"))
            await asyncio.sleep(0.3)
            await txn.abort()
            await put

    cluster.run(main)
    (put,) = requests(cluster)
    assert put["phases_ms"]["lock"] == pytest.approx(300, abs=15) and put["total_ms"] < 320
    assert "of the time waiting for locks" in cluster.ok("slow")


def test_a_slow_commit_appears_at_the_coordinator_and_at_the_group_that_delayed_it(cluster):
    keys = key_in(cluster, 1), key_in(cluster, 2)

    async def main():
        async with RaftKV(CONTROLLERS, **WITH_KEY) as kv, kv.transaction() as txn:
            for key in keys:
                await txn.put(key, "v")

    slow_down(cluster, "g2r0")
    cluster.run(main)
    found = {(each["replica"], each["request"]): each for each in requests(cluster)}
    assert found["coordinator/0", "txn_commit"]["phases_ms"]["other"] > 290
    assert found["2/0", "txn_vote"]["key"] == keys[1] and found["2/0", "txn_vote"]["phases_ms"]["disk"] > 290
    assert re.search(r"spent (9\d|100)% of the time waiting for the disk", cluster.ok("slow"))


@pytest.mark.parametrize(("put_age_s", "cause"), [(1.4, "waiting for locks"), (9.0, "executing")])
def test_the_time_of_a_redis_command_is_explained_by_the_requests_during_it(put_age_s, cause):
    def request(name, age_s, phase, took_ms):
        phases_ms = dict.fromkeys(("queue", "lock", "disk", "replication", "other"), 0) | {phase: took_ms}
        return slow.Request("1/0", age_s, name, True, b"k", "h:1", "", None, took_ms, phases_ms)

    found = [request("INCR", 1.0, "other", 900), request("put", put_age_s, "lock", 400)]
    assert f"of the time {cause}" in slow.SLOW.forms.plain(slow.SlowRequests(found, 2, []))[-1]


def test_slow_names_the_user_and_hides_the_keys_that_the_operator_may_not_read(cluster):
    root, monitor = cluster.user("root", "admin"), cluster.user("mon", "monitor", "read pub")
    cluster.ok("auth on")
    keys = key_in(cluster, 2, "pub"), key_in(cluster, 2, "secret")
    slow_down(cluster, "g2r0")
    for key in keys:
        assert cluster.kv(f"put {key} v", root).code == 0
    assert [(each["user"], each["key"]) for each in requests(cluster, monitor)] == [("root", None), ("root", keys[0])]
    assert "put (hidden)" in cluster.ok("slow", monitor)
