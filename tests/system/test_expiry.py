"""Keys that expire, on real processes: on time at every replica, while shards move, and after all were killed."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from raftkv.client.sync import SyncRaftKV
from tests.system.cluster import Cluster, running
from tests.system.resp import Resp

pytestmark = pytest.mark.long

LATE_S_MAX = 0.5
"""On a busy machine of two cores; on an idle one it is a few milliseconds."""
TRIES = 3
"""No try may be early, and one must be on time: a key rightly lives longer by a stall or an election."""


def gone_after_s(kv: SyncRaftKV, key: bytes, timeout_s: float = 30.0) -> float:
    """How long it takes until the key is gone."""
    began_s = time.monotonic()
    while kv.get(key) is not None:
        assert time.monotonic() < began_s + timeout_s, "it stays"
        time.sleep(0.005)
    return time.monotonic() - began_s


def test_on_time_where_nothing_else_happens(two_groups: Cluster) -> None:
    def is_on_time(key: bytes) -> bool:
        began_s = time.monotonic()
        kv.put(key, b"v", ttl_s=0.3)
        gone_after_s(kv, key)
        took_s = time.monotonic() - began_s
        assert took_s >= 0.299
        return took_s < 0.3 + LATE_S_MAX

    with two_groups.client() as kv:
        for number in range(6):  # at both groups
            assert any(is_on_time(b"late-%d" % number) for _ in range(TRIES))


def test_scans_and_questions_for_many_keys_know_of_expiry(two_groups: Cluster) -> None:
    keys = [b"soon-%d" % number for number in range(8)]
    with two_groups.client() as kv:
        for number, key in enumerate(keys):
            kv.put(key, b"v", ttl_s=0.3 if number % 2 else 3_600)
        kv.put(b"soon-x", b"v")
        for key in keys[1::2]:  # each group has its own time
            gone_after_s(kv, key)
        assert kv.existing([*keys, b"soon-x", b"nobody"]) == {*keys[::2], b"soon-x"}
        found = dict(kv.scan(b"soon-"))
        assert list(found) == [*keys[::2], b"soon-x"]
        assert found.pop(b"soon-x").ttl_s is None
        assert all(3_500 < (value.ttl_s or 0) <= 3_600 for value in found.values())


def test_the_remaining_time_moves_and_survives(folder: Path) -> None:
    with running(Cluster(folder, groups=2)) as cluster, cluster.client() as kv, cluster.admin() as admin:
        keys = [b"key-%d" % number for number in range(40)]
        for key in keys:
            kv.put(key, b"v", ttl_s=12)
        began_s = time.monotonic()
        kv.put(b"long", b"v", ttl_s=3_600)
        admin.leave([1])
        while any(shard for shard, state in cluster.groups[1][0].status()["shards"]):
            time.sleep(0.05)
        assert time.monotonic() - began_s < 11, "this machine is too slow for the test"
        assert all(kv.get(key) is not None for key in keys)
        for process in cluster.groups[2]:
            process.kill()
        for process in cluster.groups[2]:
            process.start()
        found = kv.get(b"long")
        assert found is not None and found.ttl_s is not None
        assert 3_600 - 30 < found.ttl_s <= 3_600
        for key in keys:
            gone_after_s(kv, key)
        assert 12 <= time.monotonic() - began_s < 12 + 8, "moves and an election make them live longer"


def test_a_counter_with_a_time_ends_on_time(folder: Path) -> None:
    """The usual limit on a rate: INCR, and EXPIRE once. Each INCR keeps the end, not the remaining time."""

    def is_on_time(node: Resp) -> bool:
        began_s = time.monotonic()
        assert (node.ask("incr", "limit"), node.ask("pexpire", "limit", 700)) == (1, 1)
        count = 1
        while (number := node.ask("incr", "limit")) == count + 1:
            count = number
        took_s = time.monotonic() - began_s
        assert number == 1, "it began again"
        assert took_s >= 0.699
        assert node.ask("pttl", "limit") == -1
        node.ask("del", "limit")
        return count > 10 and took_s < 0.7 + LATE_S_MAX

    with running(Cluster(folder, groups=2, controllers=1, redis="plain")) as cluster:
        for process in (cluster.leader(1), cluster.follower(1), cluster.leader(2)):
            with Resp(process.redis_port) as node:
                assert any(is_on_time(node) for _ in range(TRIES))
