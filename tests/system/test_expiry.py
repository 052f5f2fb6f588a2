"""Keys that expire, on real processes: never early, also while shards move and after a crash.

The simulator checks how late they may be, in virtual time.
"""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from raftkv.client.blocking.clients import SyncRaftKV
from tests.system.cluster import Cluster, running
from tests.system.resp import Resp
from tests.waiting import wait_until

pytestmark = pytest.mark.long


def wait_until_gone(kv: SyncRaftKV, key: bytes) -> None:
    wait_until(lambda: kv.get(key) is None, pause_s=0.005)


@pytest.mark.parametrize("gid", [1, 2])
def test_a_key_expires_where_nothing_else_happens(shared_cluster: Cluster, gid: int) -> None:
    key = shared_cluster.key_of(gid)
    with shared_cluster.client() as kv:
        began_s = time.monotonic()
        kv.put(key, b"v", ttl_s=0.3)
        wait_until_gone(kv, key)
        assert time.monotonic() - began_s >= 0.299


def test_scans_and_questions_for_many_keys_know_of_expiry(shared_cluster: Cluster) -> None:
    keys = [b"soon-%d" % number for number in range(8)]
    with shared_cluster.client() as kv:
        for number, key in enumerate(keys):
            kv.put(key, b"v", ttl_s=0.3 if number % 2 else 3_600)
        kv.put(b"soon-x", b"v")
        for key in keys[1::2]:  # each group has its own time
            wait_until_gone(kv, key)
        assert kv.existing([*keys, b"soon-x", b"nobody"]) == {*keys[::2], b"soon-x"}
        found = dict(kv.scan(b"soon-"))
        assert list(found) == [*keys[::2], b"soon-x"]
        assert found.pop(b"soon-x").ttl_s is None
        assert all(3_000 < (value.ttl_s or 0) <= 3_600 for value in found.values())


@pytest.mark.release
def test_the_remaining_time_moves_and_survives(folder: Path) -> None:
    cluster = Cluster(folder, groups=2, replicas=1, controllers=1)
    with running(cluster), cluster.client() as kv, cluster.admin() as admin:
        (source,), (target,) = cluster.groups.values()
        short, long = cluster.key_of(1, "short"), cluster.key_of(1, "long")
        began_s = time.monotonic()
        kv.put(long, b"v", ttl_s=3_600)
        kv.put(short, b"v", ttl_s=6)
        wait_until(lambda: kv.get(long).ttl_s < 3_599)
        admin.leave([1])
        wait_until(lambda: not source.status()["shards"])
        target.kill()
        target.start()
        assert 3_000 < kv.get(long).ttl_s < 3_599
        wait_until_gone(kv, short)
        assert time.monotonic() - began_s >= 5.999


def test_a_counter_with_a_ttl_expires(shared_cluster: Cluster) -> None:
    """The usual rate limit: INCR, and EXPIRE once. If each INCR restarted the TTL, the counter would never expire."""
    for process in (*shared_cluster.groups[1], *shared_cluster.groups[2]):
        with Resp(process.redis_port) as node:
            began_s = time.monotonic()
            assert (node.ask("incr", "limit"), node.ask("pexpire", "limit", 700)) == (1, 1)
            wait_until(lambda: node.ask("incr", "limit") == 1)
            assert time.monotonic() - began_s >= 0.699
            assert node.ask("pttl", "limit") == -1
            node.ask("del", "limit")
