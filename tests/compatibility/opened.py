"""The recorded clusters on today's programs, and the checks that compare them with their release's own reports."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest

from raftkv import Denied, LockTimeout
from raftkv.client.blocking.clients import SyncControllers, SyncRaftKV
from raftkv.protocol.cluster_versions import FLOOR, PRESENT
from tests.compatibility.data import LAST_WRITE, SEED, RecordedCluster, as_json, ask_all, base_port_of, claimed, unpack
from tests.compiled import DAEMONS_ENVIRONMENT
from tests.system.resp import Resp
from tests.waiting import HANG_S, attempts, wait_until

CACHE = Path(__file__).parents[2] / ".pytest_cache"
TEST_S_MAX = 3_600
"""A TTL doesn't run while its cluster is stopped, so it has lost at most the time of the recording and of the test."""

shares_ports = pytest.mark.xdist_group("recordings")
"""Tests with this mark run in one worker, so that no other worker idles while it waits for the recorded ports."""


class OpenedCluster(RecordedCluster):
    """An unpacked recording. `expected` is what its release has reported."""

    def __init__(self, name: str, folder: Path) -> None:
        super().__init__(name, folder)
        self.kill()  # an interrupted run may have left daemons
        shutil.rmtree(folder, ignore_errors=True)
        self.expected = unpack(name, folder)
        if self.is_node:
            (folder / "key").chmod(0o600)
        self.environment |= DAEMONS_ENVIRONMENT
        self.kv = self.client()
        self.map = self.admin()

    @property
    def pairs(self) -> dict[bytes, tuple[bytes, int]]:
        """The recorded value and version of each key."""
        found = self.expected["pairs"]
        return {key.encode("latin-1"): (value.encode("latin-1"), version) for key, value, version in found}

    def stored(self) -> dict[bytes, tuple[bytes, int]]:
        return {key: (found.value, found.version) for key, found in self.kv.scan()}

    def run_when_ready(self, *arguments: str) -> None:
        """Repeat a command that probes each daemon for a fixed time, which a busy machine can exceed."""
        wait_until(lambda: self.attempt("ctl", "status").returncode == 0, lambda: self.attempt("ctl", "status"))
        for _ in attempts(arguments):
            if (ran := self.attempt(*arguments)).returncode == 0:
                return
            print(ran)


@contextmanager
def opened(name: str) -> Iterator[OpenedCluster]:
    """Yield the cluster, not yet started. Each block of ports has one folder, where the next run finds its daemons."""
    with claimed(name):
        cluster = OpenedCluster(name, CACHE / f"old-data-{base_port_of(name)}")
        try:
            yield cluster
            assert not any("Traceback" in path.read_text() for path in cluster.folder.glob("logs/*"))
        except BaseException:
            for path in sorted(cluster.folder.glob("logs/*")):
                print(f"--- {path.name}\n{path.read_text()[-3000:]}")
            raise
        finally:
            cluster.kv.close()
            cluster.map.close()
            cluster.kill()
            shutil.rmtree(cluster.folder)


def check_whole(cluster: OpenedCluster) -> None:
    """Check all that a killed cluster holds, and that it finishes its work at the floor. This writes to every key."""
    expected, kv = cluster.expected, cluster.kv
    check_transactions(cluster)
    check_migration(cluster)
    committed = {key.encode() for key in expected["committed"]}
    found, pairs = cluster.stored(), cluster.pairs
    assert len(pairs) > 100 and found.keys() == pairs.keys()
    assert {key for key in pairs if found[key] != pairs[key]} == committed
    if "redis" in expected:
        check_redis(cluster.redis_port(), expected)
    if "users" in expected:
        assert cluster.map.users().mode == expected["auth"]
        check_users(cluster.map, cluster.controllers, expected)
    if "changes" in expected:
        check_journal(kv, expected)
    if "nodes" in expected:
        assert cluster.node_table() == expected["nodes"]
    if "fences" in expected:
        with pytest.raises(LockTimeout), kv.lock("lock:held", wait_s=0):
            pass
        check_fences(kv, expected)
    if LAST_WRITE[0] in pairs:
        check_resent_write(cluster)
    for key, (_, version) in found.items():
        assert kv.put(key, b"new") > version
    cluster.wait_for_version(FLOOR.number)


def check_upgrade(cluster: OpenedCluster) -> None:
    before = cluster.stored()
    cluster.run_when_ready("ctl", "upgrade")
    cluster.wait_for_version(PRESENT.highest)
    assert cluster.stored() == before


def check_transactions(cluster: OpenedCluster) -> None:
    for name, value, outcome in (("committed", b"after", "committed"), ("undecided", b"before", "aborted")):
        assert [cluster.kv.get(key).value for key in cluster.expected[name]] == [value, value]
        assert cluster.kv.txn_status(bytes.fromhex(cluster.expected[f"{name}_txid"])) == outcome


def check_migration(cluster: OpenedCluster) -> None:
    """The destination serves the shard, and the source has deleted its copy."""
    moving, target = cluster.expected["moving"], cluster.expected["target"]
    assert cluster.map.query().owners[moving] == target

    def copies() -> set[tuple[int, str]]:
        reports = cluster.reports()
        return {(each["gid"], state) for each in reports for shard, state in each.get("shards", ()) if shard == moving}

    wait_until(lambda: copies() == {(target, "serving")}, copies, pause_s=0.2)


def check_redis(port: int, expected: dict[str, Any]) -> None:
    """Check the counter, the databases, the collections and the TTLs."""
    with Resp(port) as redis:
        if expected.get("auth") == "on":
            assert redis.ask("AUTH", "root", expected["secrets"]["root"]) == b"OK"
        assert ask_all(redis, [command for command, _ in expected["redis"]]) == expected["redis"]
        for key, ttl_s in expected["ttls"].items():
            found_s = redis.ask("TTL", key)
            assert ttl_s - TEST_S_MAX < found_s <= ttl_s if ttl_s > 0 else found_s == ttl_s, key


def check_users(admin: SyncControllers, controllers: list[str], expected: dict[str, Any]) -> None:
    mode, _, users = admin.users()
    assert as_json(users) == expected["users"]
    if mode == "on":
        with SyncRaftKV(controllers, timeout_s=HANG_S, user="app", password=expected["secrets"]["app"]) as kv:
            assert kv.get("many:000") is not None
            with pytest.raises(Denied):
                kv.get("empty")


def check_journal(kv: SyncRaftKV, expected: dict[str, Any]) -> None:
    assert [(rule.prefix, rule.keep_s, rule.missing) for rule in kv.retention()] == [(b"retained:", 7 * 86_400, ())]
    assert as_json(list(kv.changes("retained:"))) == expected["changes"]
    assert kv.undo("retained:overwritten").value == b"second"
    assert kv.undo("retained:deleted").value == b"kept"


def check_fences(kv: SyncRaftKV, expected: dict[str, Any]) -> None:
    for name, fence in expected["fences"].items():
        kv.delete(name)
        with kv.lock(name, ttl_s=TEST_S_MAX) as held:
            assert held.fence > fence


def check_resent_write(cluster: OpenedCluster) -> None:
    """The shard still has the session of the recorded write, and so doesn't apply it again."""
    key, suffix = LAST_WRITE
    with cluster.client(rng=Random(SEED)) as kv:
        assert kv.append(key, suffix) == cluster.pairs[key][1] < kv.append(key, b" and more")
        assert kv.get(key).value == suffix + b" and more"
