"""Collections that a Redis client has written survive `backup`, `salvage` and `restore` on real daemons."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.cli.clusters import run
from tests.salvage.on_disk import salvage
from tests.system.backup_commands import begin, ctl, interrupt, stored
from tests.system.cluster import Cluster, running
from tests.system.collection_data import JOBS, READS, collections, redis, write_collections
from tests.waiting import wait_until

KEYS = 2 * len(READS) + 2


def small_cluster(folder: Path, groups: int, shards: int) -> Cluster:
    return Cluster(folder, groups=groups, replicas=1, controllers=1, shards=shards, redis="plain")


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, dict[str, Any]]:
    """A folder with `data` and `backup` of a cluster that has stopped, and its collections."""
    folder = tmp_path_factory.mktemp("source")
    with running(small_cluster(folder / "data", 1, 10)) as cluster, redis(cluster) as client:
        write_collections(client)
        client.ask("SET", "string", "value")
        expected = collections(cluster)
        assert expected["jobs"] == JOBS
        assert json.loads(ctl(cluster, "backup", folder / "backup", "-o", "json").out)["keys"] == KEYS
    return folder, expected


@pytest.mark.release
def test_collections_come_back_in_a_cluster_of_another_shape(made: tuple[Path, dict[str, Any]], tmp_path: Path) -> None:
    folder, expected = made
    checked = json.loads(run("raftkv-ctl", "restore", str(folder / "backup"), "--check", "-o", "json").out)
    assert (checked["keys"], checked["expiring"]) == (KEYS, 2) and checked["bytes"] > len(b"".join(JOBS))
    assert salvage(folder / "data", to=tmp_path / "salvaged")["keys"] == KEYS
    with running(small_cluster(tmp_path / "target", 2, 7)) as target:
        assert ctl(target, "restore", folder / "backup").out.startswith(b"OK %d keys" % KEYS)
        assert (collections(target), stored(target)) == (expected, {b"string": b"value"})

        slow = begin(target, "restore", folder / "backup", "--only", "c:jobs", "--into", "old:jobs", "--rate", "256k")
        wait_until(lambda: stored(target, b"old:"))
        assert "these collections may be incomplete: old:jobs; run the command again" in interrupt(slow)
        words = ("restore", tmp_path / "salvaged", "--only", "c:", "--into", "old:")
        assert ctl(target, *words).out.startswith(b"OK %d keys" % (KEYS - 1))
        assert b"; %d keys left as found" % (KEYS - 1) in ctl(target, *words).out
        assert (collections(target, "old:"), stored(target, b"old:")) == (expected, {})

        with target.client() as kv:
            kv.delete("string")
        assert "the cluster is not empty" in ctl(target, "restore", folder / "backup").err
