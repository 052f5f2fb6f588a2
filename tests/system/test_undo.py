"""Journals together with imports, restores, migrations and failovers, on real processes."""

import random
import time

import pytest
import redis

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


@pytest.mark.release
@pytest.mark.parametrize("groups", [1, 2])
def test_every_bulk_writer_keeps_more_old_values_than_fit_into_an_entry(tmp_path, groups):
    large = {b"a/{tag}%02d" % number: random.Random(number).randbytes(1 << 20) for number in range(40)}
    source, backup = tmp_path / "tree.tsv", str(tmp_path / "backup")
    source.write_bytes(b"".join(b"%b\tsmall\n" % key[2:] for key in large))
    (tmp_path / "one.tsv").write_text("one\tsmall\n")
    imported = ("import", str(source), "--prefix", "a/", "--overwrite")
    pruned = ("import", str(tmp_path / "one.tsv"), "--prefix", "a/", "--prune", "--yes", "--trust-end")
    cluster = Cluster(tmp_path, groups=groups, replicas=1, controllers=1, coordinators=1, redis="plain")
    with running(cluster), cluster.client() as kv, redis.Redis(port=cluster.groups[1][0].redis_port) as gateway:
        kv.put_many({b"%b/%b" % (tree, key[2:]): b"small" for key in large for tree in (b"a", b"b")})
        assert cluster.ctl("backup", backup).code == 0
        kv.put_many(large)
        kv.retain("a/", 3_600)

        def pipeline(*arguments):
            with gateway.pipeline(transaction=False) as commands:
                for key in large:
                    commands.execute_command(arguments[0], key, *arguments[1:])
                commands.execute()

        def tree():
            return {key: (found.value, getattr(found, "ttl_s", None)) for key, found in kv.scan("a/")}

        before, others = tree(), {b"c/%d" % number: b"" for number in range(20)}
        for writes in (dict.fromkeys(large), dict.fromkeys(large) | others):
            with pytest.raises(raftkv.TooLarge, match="retained values that the transaction replaces"):
                kv.commit_if({}, writes)
        with pytest.raises(redis.ResponseError, match=r"retained values .* smaller batches"):
            gateway.delete(*large)
        assert "without --atomic" in cluster.kv(*imported, "--atomic").err
        assert tree() == before and not kv.count("c/")
        writers = {
            "put_many": lambda: kv.put_many(dict.fromkeys(large, b"")),
            "delete_prefix": lambda: kv.delete_prefix("a/"),
            "copy": lambda: kv.copy("b/", "a/", recursive=True, overwrite=True, batches=True),
            "move": lambda: kv.move("a/", "d/", recursive=True, batches=True),
            "delete": lambda: cluster.kv("delete", *(key.decode() for key in large)),
            "import": lambda: cluster.kv(*imported),
            "import --prune": lambda: cluster.kv(*pruned),
            "restore": lambda: cluster.ctl("restore", backup, "--only", "a/", "--overwrite"),
            "SET": lambda: pipeline("SET", ""),
            "DEL": lambda: pipeline("DEL"),
            "GETSET": lambda: pipeline("GETSET", ""),
            "EXPIRE": lambda: pipeline("EXPIRE", 3_600),
            "FLUSHALL": gateway.flushall,
        }
        for name, write in writers.items():
            since = time.time()
            assert getattr(write(), "code", 0) == 0, name
            assert not tree().items() & before.items(), name
            kv.undo_prefix("a/", since=since, with_ttl=True)
            assert tree() == before, name
