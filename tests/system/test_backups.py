"""`raftkv-ctl Backup` and `Restore` on real daemons, as people type them."""

from __future__ import annotations

import asyncio
import gzip
import json
import os
import random
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import msgpack
import pytest

from raftkv.backup.requests import BackupClient
from raftkv.backup.restoring import Mark
from raftkv.client.txn.status import TxnStatus
from raftkv.machines.txids import make_txid
from tests.cli.clusters import BIN, Ran, clean_environment, run
from tests.system.backup_commands import KEPT, begin, ctl, interrupt, stored
from tests.system.cluster import Cluster, running
from tests.waiting import HANG_S, wait_until

PAIRS = {b"user:%d" % n: random.Random(n).randbytes(30_000) for n in range(100)}
PAIRS |= {b"": b"", b"\xff\x00" * 4096: bytes(1 << 20), b"expires": b"soon"}


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(Cluster(tmp_path_factory.mktemp("source"), groups=2, replicas=2, controllers=1)) as cluster:
        with cluster.client() as kv:
            for key, value in PAIRS.items():
                kv.put(key, value, ttl_s=3_600 if key == b"expires" else None)
        yield cluster


@pytest.fixture(scope="module")
def backup(source: Cluster) -> Path:
    ran = ctl(source, "backup", source.folder / "backups")
    assert ran.code == 0 and ran.out.startswith(b"OK ") and ran.out.count(b"\n") == 1 and not ran.err, ran
    return source.folder / "backups"


@pytest.fixture
def target(tmp_path: Path) -> Iterator[Cluster]:
    with running(Cluster(tmp_path / "target", groups=3, replicas=1, controllers=1, shards=7)) as cluster:
        yield cluster


@pytest.mark.release
def test_all_comes_back_in_a_cluster_of_another_shape(source: Cluster, backup: Path, target: Cluster) -> None:
    checked = json.loads(run("raftkv-ctl", "restore", str(backup), "--check", "-o", "json").out)
    assert (checked["keys"], checked["expiring"]) == (103, 1)
    with target.client() as kv:
        assert kv.get(b"expires") is None  # this client knows the cluster time from before the restore
        assert ctl(target, "restore", backup).out == f"OK 103 keys as of {checked['made']}\n".encode()
        assert stored(target) == PAIRS
        found = kv.get(b"expires")
        assert found is not None and found.ttl_s is not None and 3_000 < found.ttl_s < 3_600
        assert kv.put(b"expires", b"again") > found.version > 1 << 40
        assert kv.txn_status(make_txid(source.leader(0).status()["map_time_ms"], bytes(8))) == TxnStatus.EXPIRED
    again = ctl(target, "restore", backup)
    assert again.code == 1 and "the cluster is not empty, and nothing was changed" in again.err
    assert "another cluster" in ctl(target, "backup", backup, "--keep", 1).err
    assert b"the last backup is 0 h" in ctl(source, "status").out


@pytest.mark.release
def test_some_keys_come_back_into_the_running_cluster(source: Cluster, backup: Path) -> None:
    with source.client() as kv:
        kv.put(b"old:7", b"stays")
        wanted = {b"old:" + key[5:]: value for key, value in PAIRS.items() if key.startswith(b"user:7")}
        words = ("restore", backup, "--only", "user:7", "--into", "old:7")
        assert b"; 1 key left as found" in ctl(source, *words).out
        assert stored(source, b"old:") == wanted | {b"old:7": b"stays"}
        assert ctl(source, *words, "--overwrite").out.startswith(b"OK 11 keys")
        assert stored(source, b"old:") == wanted
        for key in wanted:
            kv.delete(key)
    assert ctl(source, "restore", backup, "--only", "nobody").code == 4


@pytest.mark.release
def test_a_backup_that_an_earlier_commit_has_written_is_read() -> None:
    stream = subprocess.run(["gzip", "-dc", KEPT], capture_output=True, check=True).stdout
    assert run("raftkv-ctl", "restore", "-", "--check", stdin=stream).out.startswith(
        b"OK 5001 keys (1 expiring, 47.8 kB)"
    )


@pytest.mark.release
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGKILL], ids=signal.strsignal)
def test_an_interrupted_restore_leaves_no_unpacked_data(tmp_path: Path, number: signal.Signals) -> None:
    with subprocess.Popen(
        [BIN / "raftkv-ctl", "restore", "-", "--check"],
        env=clean_environment(TMPDIR=str(tmp_path)),
        stdin=subprocess.PIPE,
        start_new_session=True,
    ) as command:
        assert command.stdin is not None
        command.stdin.write(gzip.decompress(KEPT.read_bytes())[:-1_100])
        command.stdin.flush()
        wait_until(lambda: any(tmp_path.glob("*/files/*/*")))
        os.killpg(command.pid, number)
        assert command.wait(HANG_S) in (130, -signal.SIGKILL)
    wait_until(lambda: not any(tmp_path.iterdir()))


@pytest.mark.release
def test_keep_fails_if_it_can_not_remove_old_backups(source: Cluster, tmp_path: Path) -> None:
    (tmp_path / "golden.json").write_text('{"format": 1, "rel')
    ran = ctl(source, "backup", tmp_path, "--keep", 1)
    assert ran.code == 1 and "golden.json" in ran.err and "000001.json is complete, but --keep removed" in ran.err
    assert ctl(source, "backup", tmp_path).code == 0


@pytest.mark.release
def test_an_interrupted_restore_keeps_the_cluster_closed_and_goes_on(backup: Path, target: Cluster) -> None:
    async def until_pairs_are_marked() -> None:
        async with BackupClient(target.controller_addresses) as client, asyncio.timeout(HANG_S):
            while not (mark := (await client.standing()).restore.mark) or not Mark(*msgpack.unpackb(mark)).pairs:
                assert command.poll() is None
                await asyncio.sleep(0.05)

    command = begin(target, "restore", backup, "--rate", "256k")
    asyncio.run(until_pairs_are_marked())
    assert "the cluster stays closed" in interrupt(command)
    for process in target.processes:
        process.kill()
        process.start()
    for gid in target.groups:
        target.leader(gid)

    def is_refused() -> bool:
        read = target.kv("get", "user:1", "--timeout", "1")
        assert read.code in (1, 3), read
        return read.code == 1 and "closed while a backup is restored" in read.err

    wait_until(is_refused)
    wait_until(lambda: ctl(target, "status").out.count(b"UNHEALTHY") == 1)
    assert "Restore --cancel" in ctl(target, "leave", 1).err
    resumed = ctl(target, "restore", backup)
    assert resumed.out.startswith(b"OK 103 keys") and "resuming after" in resumed.err
    assert stored(target) == PAIRS


@pytest.mark.release
def test_a_torn_stream_opens_nothing(source: Cluster, backup: Path, target: Cluster) -> None:
    stream = ctl(source, "backup", "-").out
    torn = ctl(target, "restore", "-", stdin=stream[:-1_100])
    assert torn.code == 1 and "is truncated" in torn.err
    assert "in the middle of the backup; the cluster stays closed" in torn.err
    assert "another backup is being restored" in ctl(target, "restore", backup).err
    assert "closed while a backup is restored" in ctl(target, "backup", "-").err
    assert ctl(target, "restore", "--cancel") == Ran(0, b"OK\n", "")
    assert stored(target) == {}
    assert ctl(target, "restore", "-", stdin=stream).code == 0
    assert ctl(target, "restore", "--cancel").code == 1
    assert stored(target) == PAIRS


@pytest.mark.release
def test_backups_beside_each_other_and_after_a_break(source: Cluster, tmp_path: Path) -> None:
    slow = begin(source, "backup", tmp_path, "--rate", "64k")
    wait_until(lambda: any(tmp_path.glob("files/*/*")))
    assert "another backup is being written" in ctl(source, "backup", tmp_path).err
    assert ctl(source, "backup", "-").code == 0
    assert "no backup was made" in interrupt(slow, signal.SIGTERM)
    assert "no backup into this directory has been completed" in ctl(source, "restore", tmp_path, "--check").err
    made = [json.loads(ctl(source, "backup", tmp_path, "--keep", 2, "-o", "json").out) for _ in range(5)]
    assert min(each["sent_bytes"] / each["bytes"] for each in made) < 0.7
    assert sorted(map(str, tmp_path.glob("*.json"))) == [each["manifest"] for each in made[-2:]]
    assert ctl(source, "restore", made[-2]["manifest"], "--check").out.startswith(b"OK 103 keys")
    wait_until(lambda: not any(source.folder.glob("*/checkpoints/[0-9]*")))


@pytest.mark.release
def test_a_group_that_is_down_holds_nobody_up(target: Cluster, tmp_path: Path) -> None:
    target.groups[2][0].kill()
    ran = ctl(target, "backup", tmp_path / "backups")
    assert ran.code == 3 and "in 5 attempts: no leader of group 2 responds" in ran.err
    assert target.leader(1).status()["halt"] == 0
    assert target.leader(0).status()["backup_age_ms"] is None


@pytest.mark.release
def test_what_a_replicas_disk_has_damaged_is_no_backup(tmp_path: Path) -> None:
    with running(Cluster(tmp_path / "cluster", replicas=1, controllers=1)) as cluster, cluster.client() as kv:
        for key in (b"{k}1", b"{k}2", b"{k}3"):  # no seek caches the middle one, which a compaction would then repair
            kv.put(key, random.Random(key).randbytes(500_000))
        assert ctl(cluster, "backup", tmp_path / "backups").code == 0
        for table in cluster.groups[1][0].data_dir.glob("engine/*/*.sst"):
            if table.stat().st_size > 1_500_000:
                with table.open("r+b") as file:
                    file.seek(750_000)
                    file.write(b"rotten")
        assert ctl(cluster, "backup", tmp_path / "backups", "--keep", 1).code in (1, 3)  # 3: its engine noticed first
        assert ctl(cluster, "restore", tmp_path / "backups", "--check").out.startswith(b"OK 3 keys ")
