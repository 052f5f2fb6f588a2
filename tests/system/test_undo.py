"""Journals together with imports, restores, migrations and failovers, on real processes."""

import time

import pytest

import raftkv
from tests.system.cluster import Cluster, running

pytestmark = [pytest.mark.long, pytest.mark.cluster]

TREE = {b"a/%02d" % number: b"%d" % number for number in range(50)}


def stored(kv):
    return {key: found.value for key, found in kv.scan()}


@pytest.fixture
def cluster(tmp_path):
    with running(Cluster(tmp_path, groups=2, replicas=1, controllers=1, coordinators=1)) as started:
        yield started


def test_imports_and_restores_are_undone_after_a_migration_and_a_crash(cluster, tmp_path):
    source, backup = tmp_path / "tree.tsv", str(tmp_path / "backup")
    source.write_text("01\timported\nnew\timported\n")
    imported = ("import", str(source), "--prefix", "a/", "--overwrite")
    with cluster.client() as kv, cluster.admin() as admin:
        kv.retain("a/", 3_600)
        kv.put_many(dict.fromkeys(TREE, b"backed up"))
        assert cluster.ctl("backup", backup).code == 0
        kv.put_many(TREE)
        began = time.time()
        for run, arguments in (
            (cluster.kv, imported),
            (cluster.kv, (*imported, "--atomic", "--prune", "--yes", "--trust-end")),
            (cluster.ctl, ("restore", backup, "--key", "a/01", "--overwrite")),
            (cluster.ctl, ("restore", backup, "--only", "a/", "--overwrite")),
        ):
            since = time.time()
            assert run(*arguments).code == 0 and stored(kv) != TREE, arguments
            kv.undo_prefix("a/", since=since)
            assert stored(kv) == TREE, arguments
        kv.delete_prefix("a/")
        changes, rules = list(kv.changes()), kv.retention()
        admin.leave([1])
        cluster.wait_serving()
        cluster.groups[2][0].kill()
        cluster.groups[2][0].start()
        assert (list(kv.changes()), kv.retention()) == (changes, rules)
        assert kv.undo_prefix("a/", since=began).restored == len(TREE) and stored(kv) == TREE

        kv.delete_prefix("a/")
        assert "has retained old values" in cluster.ctl("restore", backup).err
        kv.retain("a/", None)
        assert cluster.ctl("restore", backup).code == 0
        with pytest.raises(raftkv.NotRetained, match="not retained that far back"):
            kv.undo_prefix("a/", since=began)
        assert list(kv.changes()) == []
        kv.delete("a/01")
        assert kv.undo("a/01").value == b"backed up"
