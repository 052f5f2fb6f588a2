"""What release 0.1.0 had stored when all of it was killed, amid two transactions and a move, opens whole."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.compatibility.opened import OpenedCluster, opened, wait_until
from tests.system.cluster import Cluster, running


@pytest.fixture(scope="module")
def cluster() -> Iterator[OpenedCluster]:
    with opened("killed") as cluster:
        yield cluster


def holders(cluster: OpenedCluster, shard: int) -> set[int]:
    """The groups some replica of which says that it has that shard."""
    asked = [(gid, address) for gid, addresses in cluster.map.query().groups.items() for address in addresses]
    return {gid for gid, address in asked if shard in dict(cluster.map.status_of(address)["shards"])}


def test_nothing_is_lost(cluster: OpenedCluster) -> None:
    in_doubt = {key.encode() for name in ("committed", "undecided") for key in cluster.expected[name]}
    expected = {key: pair for key, pair in cluster.pairs.items() if key not in in_doubt}
    assert len(expected) == 108
    assert {key: pair for key, pair in cluster.stored().items() if key not in in_doubt} == expected


def test_transactions_are_whole(cluster: OpenedCluster) -> None:
    for name, value, outcome in (("committed", b"after", "committed"), ("undecided", b"before", "aborted")):
        assert [cluster.value(key) for key in cluster.expected[name]] == [value, value]
        assert cluster.kv.txn_status(bytes.fromhex(cluster.expected[f"{name}_txid"])) == outcome


def test_the_move_is_completed(cluster: OpenedCluster) -> None:
    moving, target = cluster.expected["moving"], cluster.expected["target"]
    assert cluster.ctl("wait", "--timeout", "120").code == 0
    assert cluster.map.query().owners[moving] == target
    wait_until(lambda: holders(cluster, moving) == {target})
    wait_until(lambda: cluster.ctl("status").code == 0)


def test_it_is_backed_up_after_an_upgrade_and_restores(cluster: OpenedCluster, tmp_path: Path) -> None:
    """From here on the cluster is at the highest level."""
    backups = str(tmp_path / "backups")
    refused = "backups require cluster version 1, and the cluster has version 0: run `raftkv-ctl Upgrade`"
    assert refused in cluster.ctl("backup", backups).err
    assert cluster.ctl("upgrade", "--timeout", "120").code == 0
    assert cluster.ctl("backup", backups).code == 0
    with running(Cluster(tmp_path / "new", replicas=1, controllers=1, shards=3)) as new, new.client() as kv:
        assert cluster.ctl("restore", backups, "--controllers", new.controller_addresses[0]).code == 0
        restored = {key: found.value for key, found in kv.scan()}
    assert restored == {key: value for key, (value, _) in cluster.stored().items()}
    assert len(restored) == 112


def test_writes_go_on_in_every_shard(cluster: OpenedCluster) -> None:
    for key, (_, version) in cluster.pairs.items():
        assert cluster.kv.put(key, b"new") > version
