"""The baseline's nodes run together with this release's, through rolling upgrades and rollbacks."""

from __future__ import annotations

import os
import re
import signal
import time
from pathlib import Path
from typing import Any

import pytest

import raftkv
from raftkv.machines.slots import shard_of
from raftkv.protocol.cluster_versions import PRESENT
from tests.compatibility.nodes import MixedNodes, initialized, table_of
from tests.compatibility.old_release import CLUSTER_VERSIONS, VERSION, old_source
from tests.compatibility.procedure import DATA, DAY_S, NEW, Load, status_of
from tests.nodes.cluster import Node, summary_of
from tests.system.collection_data import READS, SIZES, write_collections
from tests.system.undelivered import UNDELIVERED_DECISIONS
from tests.waiting import HANG_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1200)]

SNAPSHOTS = ("--snapshot-entries", "50")
"""Part of the state is then only in the engine, and part of it only in the log."""


def client(cluster: MixedNodes) -> raftkv.SyncRaftKV:
    return raftkv.connect(cluster.join, timeout_s=HANG_S)


def end(node: Node, how: str) -> None:
    if how == "stop":
        assert node.terminate() == 0
    else:
        node.kill_all()


def fill(cluster: MixedNodes) -> None:
    cluster.type(VERSION, "raftkv-ctl", b"secret app\nallow app write app/\nretain app/ 1d\n")
    with client(cluster) as kv, cluster.redis() as redis:
        kv.put_many(DATA)
        kv.put("app/expiring", "v", ttl_s=DAY_S)
        write_collections(redis)
        assert redis.ask("SELECT", 1) == redis.ask("SET", "name", "database 1") == b"OK"


def contents(cluster: MixedNodes) -> dict[str, Any]:
    """Return the keys that `fill` has written, and the users."""
    with client(cluster) as kv, raftkv.SyncControllers(cluster.join, timeout_s=HANG_S, **cluster.login) as admin:
        assert {key.decode(): found.text for key, found in kv.scan("app/data/")} == DATA
        assert 0 < kv.get("app/expiring").ttl_s <= DAY_S
        found = {"users": admin.users().users}
    with cluster.redis() as redis:
        for kind, (command, *arguments) in READS.items():
            found[kind] = [redis.ask(command, f"c:{kind}:{size}", *arguments) for size in SIZES]
        assert redis.ask("SELECT", 1) == b"OK" and redis.ask("GET", "name") == b"database 1"
    return found


def stored(cluster: MixedNodes) -> dict[str, Any]:
    """Return what a restart must not change. A replica that was rebuilt would have another directory."""
    overview = cluster.wait_healthy()
    with client(cluster) as kv:
        key_versions = {key: found.version for key, found in kv.scan("app/data/")}
    table = table_of(overview) | {"revision": overview.revision, "decisions": overview.decisions}
    return table | contents(cluster) | {"directories": cluster.directories(), "versions": key_versions}


def statuses(cluster: MixedNodes) -> list[raftkv.Status]:
    addresses = [replica.address for node in cluster.overview().nodes for replica in node.replicas]
    with raftkv.SyncControllers(cluster.join, timeout_s=HANG_S, **cluster.login) as admin:
        return [status_of(admin, address) for address in addresses]


def cluster_versions(cluster: MixedNodes) -> set[int]:
    return {report["level"] for report in statuses(cluster)}


def upgrade(cluster: MixedNodes) -> None:
    assert cluster_versions(cluster) == {CLUSTER_VERSIONS[VERSION]}
    cluster.type(NEW, "raftkv-ctl upgrade")
    assert cluster_versions(cluster) == {PRESENT.highest}


def commit_with_a_range(cluster: MixedNodes) -> tuple[str, list[str]]:
    """Count a new prefix, write a key with it in every shard, and return both."""

    def write(txn: raftkv.SyncTransaction) -> tuple[str, list[str]]:
        prefix = f"{txn.txid.hex()}/"  # a failed attempt may keep its locks
        keys = {shard_of(f"{prefix}{number}".encode(), 4): f"{prefix}{number}" for number in range(100)}
        assert txn.count(prefix) == 0
        for key in keys.values():
            txn.put(key, "voted")
        return prefix, list(keys.values())

    with client(cluster) as kv:
        return kv.run_transaction(write)


def test_directory_and_backup_of_a_node_open_whole(tmp_path: Path) -> None:
    """Groups of one replica can't hide a loss. Each end leaves the votes of an acknowledged transaction undecided."""
    backup = tmp_path / "backup"
    with initialized(tmp_path / "first", VERSION, *SNAPSHOTS, environment=UNDELIVERED_DECISIONS) as cluster:
        [node] = cluster.nodes
        fill(cluster)
        cluster.type(VERSION, f"raftkv-ctl backup {backup}")
        backed_up, expected = contents(cluster), stored(cluster)
        for how in ("stop", "crash"):
            if how == "crash":
                end(node, "stop")
                cluster.start([node], VERSION, UNDELIVERED_DECISIONS)
                assert stored(cluster) == expected, "after a rollback"
            prefix, voted = commit_with_a_range(cluster)
            assert sum(bool(report.get("prepared")) for report in statuses(cluster)) == 2
            end(node, how)
            cluster.start([node], NEW)
            assert stored(cluster) == expected, f"after a {how}"
            with client(cluster) as kv:
                assert {key.decode(): found.text for key, found in kv.scan(prefix)} == dict.fromkeys(voted, "voted")
                kv.put(f"{prefix}unlocked", "v")
        upgrade(cluster)
        check_refuses_upgraded_data(cluster, node)
        assert stored(cluster) == expected, "after the upgrade"
    with initialized(tmp_path / "second", NEW, groups=1) as restored:
        restored.type(NEW, f"raftkv-ctl restore {backup} --users")
        assert contents(restored) == backed_up


def check_refuses_upgraded_data(cluster: MixedNodes, node: Node) -> None:
    """The old node must not take the refusal of its daemons for damage, and discard their directories."""
    refusal = f"is at cluster version {PRESENT.highest}, which this release, {VERSION}, doesn't support"
    end(node, "stop")
    cluster.start([node], VERSION)

    def refused() -> set[str]:
        return set(re.findall(rf"(\w+-\d+-\d+)\S* {refusal}", node.recent_log()))

    wait_until(lambda: refused() == node.directories(), node.recent_log)
    end(node, "stop")
    cluster.start([node], NEW)


def test_redis_clients_are_forwarded_between_releases(tmp_path: Path) -> None:
    with initialized(tmp_path, VERSION, count=2, groups=1) as cluster:
        overview = cluster.overview()
        forwarder, server = sorted(
            cluster.nodes,
            key=lambda node: "shardkv" in {each.group.role for each in summary_of(node, overview).replicas},
        )
        for old, new in [(server, forwarder), (forwarder, server)]:
            for node in cluster.nodes:  # a forwarder that outlived its target would disconnect its clients later
                end(node, "stop")
            cluster.start([old], VERSION)
            cluster.start([new], NEW)
            cluster.wait_healthy()
            with cluster.redis(server) as producer:
                assert producer.ask("RPUSH", "jobs", "first", "second") == 2
                with cluster.redis(forwarder) as consumer:
                    for job in (b"first", b"second"):
                        assert consumer.ask("BLPOP", "jobs", 0) == [b"jobs", job]
                    assert consumer.ask("QUIT") == b"OK"
                assert producer.ask("LLEN", "jobs") == 0


class Rollout:
    """An operator who follows docs/operating/upgrades.md on a cluster of nodes under load."""

    def __init__(self, cluster: MixedNodes, load: Load) -> None:
        self.cluster = cluster
        self.load = load

    def switch(self, number: int, how: str, version: str) -> None:
        cluster, node = self.cluster, self.cluster.nodes[number]
        before = table_of(cluster.overview()), cluster.directories()
        if how == "stop":
            drained = cluster.attempt(version, f"raftkv-ctl --timeout {HANG_S} drain {node.address}")
            assert drained.code == 0 and "holds no permit" not in drained.err, drained
        end(node, how)
        cluster.start([node], version)
        after = table_of(cluster.wait_healthy()), cluster.directories()
        assert after == before
        self.load.goes_on(restarted=[node])

    def change(self, version: str, command: str) -> None:
        """Run a command that moves data. Then compare the rows of each group's replicas, whatever their releases."""
        self.cluster.type(version, f"raftkv-ctl {command}")
        self.cluster.wait_for(lambda overview: overview.is_scaled and not overview.waits)
        self.cluster.wait_healthy()
        self.load.goes_on()
        self.cluster.type(version, "raftkv-ctl verify")

    def replace(self, leaving: int, new: int, version: str) -> None:
        cluster = self.cluster
        cluster.start([cluster.nodes[new]], version)
        cluster.wait_healthy()
        cluster.type(version, f"raftkv-ctl decommission {cluster.nodes[leaving].address}")
        end(cluster.nodes[leaving], "stop")
        self.change(version, "wait")

    def lead_from_first_node(self, version: str) -> None:
        replicas = self.cluster.overview().nodes[0].replicas
        script = "".join(f"lead {replica.group.label}/{replica.replica}\n" for replica in replicas)
        self.cluster.type(version, "raftkv-ctl", script.encode())


@pytest.mark.release
def test_rolling_upgrade_rollback_and_upgrade_of_nodes(tmp_path: Path) -> None:
    """In each direction, the first node to switch leads the others while the number of groups changes.

    A deletion that the baseline has journaled is undone at the end.
    """
    with initialized(tmp_path, VERSION, *SNAPSHOTS, "--election-timeout", "1", count=3, groups=1) as cluster:
        fill(cluster)
        expected, load = contents(cluster), Load(cluster)
        rollout = Rollout(cluster, load)
        deleted_s = time.time()
        with client(cluster) as kv:
            assert kv.delete_prefix("app/data/") == len(DATA)
        with load.running():
            for before, after, groups in [(VERSION, NEW, 2), (NEW, VERSION, 1)]:
                rollout.switch(0, "stop", after)
                rollout.lead_from_first_node(after)
                rollout.change(before, f"scale {groups}")
                rollout.switch(1, "crash", after)
                rollout.switch(2, "stop", after)
                assert cluster_versions(cluster) == {CLUSTER_VERSIONS[VERSION]}
            for number in range(3):
                rollout.switch(number, "stop", NEW)
            upgrade(cluster)
            load.goes_on()
        load.check_history()
        with client(cluster) as kv:
            assert kv.undo_prefix("app/data/", since=deleted_s).restored == len(DATA)
        assert contents(cluster) == expected


def test_undo_refuses_a_collection_that_was_edited_on_the_baseline(tmp_path: Path) -> None:
    """The baseline's journals don't say which revisions they have no record of."""
    with initialized(tmp_path, VERSION, groups=1) as cluster, client(cluster) as kv, cluster.redis() as redis:
        assert redis.ask("HSET", "app/hash", "field", "right") == 1
        kv.retain("app/", DAY_S)
        since_s = time.time()
        assert redis.ask("HSET", "app/hash", "field", "wrong") == 0
        for _ in ("an empty journal", "a journal with a record"):
            with pytest.raises(raftkv.UndoRefused, match="'app/hash' is a collection that may have changed"):
                kv.undo_prefix("app/", since=since_s)
            kv.put("app/{app/hash}", "v")


@pytest.mark.release
def test_nodes_are_replaced_across_releases_and_then_upgraded(tmp_path: Path) -> None:
    """Each new node receives all its replicas as snapshots from leaders of the other release."""
    with initialized(tmp_path, VERSION, *SNAPSHOTS, "--election-timeout", "1", count=5) as cluster:
        fill(cluster)
        expected, load = contents(cluster), Load(cluster)
        rollout = Rollout(cluster, load)
        with load.running():
            rollout.replace(1, 3, NEW)
            rollout.switch(0, "crash", NEW)
            rollout.switch(2, "stop", NEW)
            rollout.replace(2, 4, VERSION)
            refused = cluster.attempt(NEW, "raftkv-ctl upgrade")
            assert refused.code == 1 and f"runs release {VERSION}" in refused.err, refused
            rollout.switch(4, "stop", NEW)
            upgrade(cluster)
            rollout.change(VERSION, "scale 1")
        load.check_history()
        assert contents(cluster) == expected


@pytest.mark.release
def test_old_node_serves_redis_clients_with_daemons_that_were_upgraded_in_place(tmp_path: Path) -> None:
    installed = tmp_path / "installed"
    installed.symlink_to(old_source())
    with initialized(tmp_path, VERSION, groups=1, environment={"PYTHONPATH": str(installed)}) as cluster:
        [node] = cluster.nodes
        with cluster.redis() as redis:
            assert redis.ask("SET", "k", "v") == b"OK"
        installed.unlink()
        installed.symlink_to(Path(raftkv.__file__).parent.parent)
        [old] = (pid for pid, command in node.processes().items() if "shardkv" in command)
        os.kill(old, signal.SIGKILL)
        wait_until(lambda: f"process {old} was killed" in node.recent_log())
        with cluster.redis() as redis:
            assert redis.ask("GET", "k") == b"v"
        assert node.terminate() == 0
