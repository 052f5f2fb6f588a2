"""Ranges in the blocking client and on the command line, against real daemons with RocksDB."""

import itertools
import json
import os
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest

from raftkv import TooLarge
from tests.ports import free_port
from tests.system.cluster import Cluster, Process, running
from tests.system.resp import Resp
from tests.system.undelivered import UNDELIVERED_DECISIONS
from tests.waiting import wait_until

pytestmark = pytest.mark.long

KEYS = [b"r/%02d" % number for number in range(30)]


@pytest.fixture
def kv(shared_cluster):
    with shared_cluster.client() as kv:
        kv.delete_prefix(all=True)
        kv.put_many({key: key for key in KEYS})
        with Resp(shared_cluster.leader(1).redis_port) as resp:
            assert resp.ask("RPUSH", "r/10-list", "a", "b") == 2
        yield kv


def keys_of(pairs):
    return [key for key, _ in pairs]


@pytest.mark.parametrize("reader", ["client", "snapshot", "transaction"])
def test_all_readers_take_the_same_arguments(kv, reader):
    with nullcontext(kv) if reader == "client" else getattr(kv, reader)() as it:
        assert keys_of(it.scan("r/", reverse=True)) == KEYS[::-1]
        assert keys_of(it.scan("r/", reverse=True, after=KEYS[12], limit=3)) == [KEYS[11], KEYS[10], KEYS[9]]
        assert keys_of(it.scan(start=KEYS[3], end=KEYS[6], reverse=True)) == [KEYS[5], KEYS[4], KEYS[3]]
        assert keys_of(it.scan("r/1", keys_only=True, limit=3)) == [KEYS[10], b"r/10-list", KEYS[11]]
        skipped = []
        assert keys_of(it.scan("r/1", limit=2, skipped=skipped.append)) == KEYS[10:12]
        assert skipped == [b"r/10-list"]
        assert [it.count(), it.count("r/", start=KEYS[20]), it.count(start="z", end="a")] == [31, 10, 0]
        assert it.get(KEYS[4]).value == KEYS[4]


def test_bounded_deletion(kv):
    assert kv.delete_prefix("r/", start=KEYS[2], end=KEYS[28]) == 27
    assert keys_of(kv.scan(keys_only=True)) == [*KEYS[:2], *KEYS[28:]]


def test_transaction_sees_its_own_writes(kv):
    with kv.transaction() as txn:
        txn.delete(KEYS[0])
        txn.delete(KEYS[1])
        txn.put("r/02x", "new")
        txn.put(KEYS[3], "changed")
        assert [found.value for _, found in txn.scan("r/", limit=3)] == [KEYS[2], b"new", b"changed"]
        assert txn.delete_prefix("r/", end=KEYS[29]) == 29
        assert txn.count("r/") == 1
        assert kv.count("r/") == 31
    assert keys_of(kv.scan(keys_only=True)) == [KEYS[29]]


def test_large_range_is_refused_with_advice(kv):
    kv.put_many({f"big/{number:05}": "" for number in range(10_001)})
    with kv.transaction() as txn:
        with pytest.raises(TooLarge, match="use a snapshot"):
            txn.count("big/")
        assert txn.delete_prefix("big/", end="big/10000") == 10_000
    assert kv.count("big/") == 1


def test_snapshot_ignores_later_writes(kv):
    with kv.snapshot() as snap:
        kv.delete_prefix("r/")
        kv.put("r/new", "")
        assert keys_of(snap.scan()) == KEYS
        assert list(snap.get_many(["r/new", KEYS[7]])) == [KEYS[7]]


def test_command_line(kv, shared_cluster):
    def run(*arguments, stdin=b""):
        ran = shared_cluster.kv(*arguments, stdin=stdin)
        assert ran.code == 0, ran
        return ran.out.splitlines()

    assert run("scan", "--keys", "--reverse", "--after", "r/03", "--limit", "2", "--snapshot") == [KEYS[2], KEYS[1]]
    assert run("count", "--snapshot", "--from", "r/20") == [b"10"]
    assert run("get", "--snapshot", "r/01", "r/02") == [b"r/01\tr/01", b"r/02\tr/02"]
    exported = run("export", "r/10", "--snapshot", "--format", "jsonl")
    assert [json.loads(line)["key"] for line in exported] == ["r/10", "r/10-list"]
    script = b"begin\nput r/x 1\ndelete --prefix r/ --to r/29 --yes\ncount r/\nscan r/\ncommit\n"
    assert run(stdin=script)[1:] == [b"OK", b"OK", b"2", b"r/29\tr/29", b"r/x\t1", b"OK"]
    assert kv.count() == 2
    refused = shared_cluster.kv(stdin=b"begin\nscan --snapshot\n")
    assert refused.code == 2 and "not allowed inside a transaction" in refused.err


@pytest.mark.release
@pytest.mark.parametrize("form", [(), ("--format", "text"), ("--null",)])
def test_paging_from_a_script(kv, shared_cluster, form):
    keys = [b"p/C:\\new", b"p/C:\\users", b"p/a\tb", "p/é".encode(), b"p/\xff", *[b"p/\\xff"] * bool(form)]
    kv.put_many(dict.fromkeys(keys, b""))

    def scan(*options):
        ran = shared_cluster.kv("scan", "p/", "--keys", *form, *options)
        assert ran.code == 0, ran
        return [os.fsdecode(key) for key in re.split(rb"[\n\0]", ran.out) if key.startswith(b"p/")]

    in_json = shared_cluster.kv("scan", "p/", "-o", "json", "--after", "p/\\xff", "--limit", "1")
    assert json.loads(in_json.out)["key"] == "p/a\tb"
    printed = scan()
    assert len(printed) == len(keys)
    for at, key in enumerate(printed):
        assert scan("--after", key, "--limit", "1") == printed[at + 1 : at + 2]


@pytest.mark.release
def test_snapshots_wait_for_the_commits_of_all_coordinator_groups(folder):
    cluster = Cluster(folder, groups=2, replicas=1, controllers=1, coordinators=1)
    address = f"127.0.0.1:{free_port()}"
    arguments = ["coordinator", "--gid", "2", "--id", "0", "--listen", address, "--peers", f"0={address}"]
    cluster.coordinators.append(Process("other", [*arguments, "--controllers", cluster.addresses], address, folder))
    with running(cluster), cluster.admin() as admin, ThreadPoolExecutor(4) as threads:
        wait_until(lambda: len(admin.coordinators()) == 2)
        source, target, is_done = cluster.key_of(1), cluster.key_of(2), False

        def transfer():
            while not is_done:
                kv.run_transaction(lambda txn: (txn.incr(source, -1), txn.incr(target)))

        with cluster.client() as kv:
            writers = [threads.submit(transfer) for _ in range(4)]
            try:
                wait_until(lambda: kv.get(target))
                for _ in range(10):
                    with kv.snapshot() as snap:
                        assert int(snap.get(source).value) == -int(snap.get(target).value)
            finally:
                is_done = True
                for writer in writers:
                    writer.result()


@pytest.mark.release
def test_restore_completes_a_prepared_transaction_and_drops_its_range_lock(folder):
    source = Cluster(folder / "source", groups=2, replicas=1, controllers=1, coordinators=1)
    attempts = itertools.count()

    def replace(txn):
        prefix = f"{next(attempts)}/"  # an attempt that times out keeps its locks
        kv.put_many({f"{prefix}{{old}}{number}": "" for number in range(3)})
        txn.put(prefix + "deleted", str(txn.delete_prefix(prefix)))
        return prefix

    with running(source, environment=UNDELIVERED_DECISIONS), source.client() as kv:
        prefix = kv.run_transaction(replace)
        assert source.kv("--timeout", "1", "put", prefix + "new", "").code != 0
        assert source.ctl("backup", str(folder / "backups")).code == 0
    with running(Cluster(folder / "target", replicas=1, controllers=1)) as target, target.client() as kv:
        assert target.ctl("restore", str(folder / "backups")).code == 0
        kv.put(prefix + "new", "1")
        assert [found.value for _, found in kv.scan(prefix)] == [b"3", b"1"]


def test_ls_skips_subtrees_in_rocksdb(shared_cluster):
    with shared_cluster.client() as kv:
        kv.put_many({f"tree/{name:02}/{number}": "v" for name in range(60) for number in range(50)})
        kv.delete_prefix("tree/07/")
        assert list(kv.ls("tree/")) == [b"tree/%02d/" % name for name in range(60) if name != 7]
