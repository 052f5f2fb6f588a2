"""The damage sweep: one file of one real replica is damaged, followed by reads, replacements and a backup.

No read may return a wrong value, no acknowledged write may be lost, and no second replica may be affected. After a
crash, a damaged engine is also salvaged: each value must be current, and each absent key reported. CI runs SAMPLE.
`make test-release` does each damage to each kind of file in one of the situations, and with SEEDS=all in all of them.
RAFTKV_SEED selects other situations and offsets.
"""

import asyncio
import os
import random
import re
import shutil
import signal
from contextlib import ExitStack, contextmanager, suppress
from itertools import product

import pytest

from raftkv.backup.requests import BackupClient
from raftkv.cli.exit_codes import LocalFailure
from raftkv.protocol.errors import Unavailable
from raftkv.protocol.requests.backups import BackupDescribe, BackupPrepare, SetWriteBarrier
from raftkv.storage.disk import OsDisk
from raftkv.storage.rocks.manifest import read_tables
from raftkv.storage.wal.mark import read_mark
from tests.salvage.on_disk import is_reported, pairs_in, salvage
from tests.seeds import BASE_SEED, SHARE
from tests.storage.wal_files import batch_positions
from tests.system.cluster import Cluster, running
from tests.system.damage import DAMAGES, damage, problems, replace, start
from tests.waiting import HANG_S, wait_until

pytestmark = pytest.mark.cluster

FILES = {
    "identity": "identity",
    "current": "CURRENT",
    "lock": "LOCK",
    "damaged": "DAMAGED",
    "mark": "wal/MARK",
    "sealed_segment": "wal/*.wal",
    "active_segment": "wal/*.wal",
    "last_batch": "wal/*.wal",
    "next_segment": "wal/*.wal.tmp",
    "table": "engine/*/*.sst",
    "pinned_table": "engine/*/*.sst",
    "pinned_footer": "engine/*/*.sst",
    "manifest": "engine/*/MANIFEST-*",
    "engine_current": "engine/*/CURRENT",
    "engine_identity": "engine/*/IDENTITY",
    "engine_options": "engine/*/OPTIONS-*",
    "engine_config": "engine/*/rocksdict-config.json",
    "engine_wal": "engine/*/*.log",
    "engine_log": "engine/*/LOG*",
    "engine_lock": "engine/*/LOCK",
    "checkpoint": "checkpoints/[0-9]/*",
}
PINNED = ("pinned_table", "pinned_footer")
"""Tables that were written while a snapshot was open. Only a leader holds snapshots."""
FOOTER_BYTES = 53
SHARDS = 2
SAMPLE = ("manifest", "truncate", "follower", "crashed")


def trials():
    for (row, kind), (column, how) in product(enumerate(FILES), enumerate(DAMAGES)):
        situations = list(product(("leader",) if kind in PINNED else ("leader", "follower"), ("running", "crashed")))
        for number, situation in enumerate(situations):
            if (kind, how, *situation) == SAMPLE:
                yield pytest.param(*SAMPLE)
            elif SHARE == 1 or number == (BASE_SEED + row + column) % len(situations):
                yield pytest.param(kind, how, *situation, marks=pytest.mark.release)


@contextmanager
def paused(process):
    process.signal(signal.SIGSTOP)
    try:
        os.waitpid(process.pid, os.WUNTRACED)
        yield
    finally:
        process.signal(signal.SIGCONT)


class Trial:
    def __init__(self, cluster, kv, kind, how, role, rng):
        self.cluster, self.kv, self.kind, self.how, self.rng = cluster, kv, kind, how, rng
        self.expected = {}
        self.versions = []
        """Two values of one key, between which the snapshot was opened."""
        self.victim = cluster.leader(1) if role == "leader" else cluster.follower(1)
        self.name = f"1/{cluster.groups[1].index(self.victim)}"
        leader = cluster.leader(1)
        others = [each for each in cluster.groups[1] if each is not self.victim]
        self.lagging, self.intact = sorted(others, key=lambda each: each is leader)

    def write(self, count, size=8000):
        pairs = {b"k%d" % number: self.rng.randbytes(size) for number in self.rng.sample(range(600), count)}
        self.kv.put_many(pairs)
        self.expected |= pairs

    def files(self):
        paths = sorted(self.victim.data_dir.glob(FILES[self.kind]))
        return list(filter(self.has_both_versions, paths)) if self.kind in PINNED else paths

    def has_both_versions(self, path):
        with suppress(FileNotFoundError):  # a compaction has deleted it
            data = path.read_bytes()
            is_live = path.name in {table.name for table in read_tables(str(path.parent))}
            return is_live and all(value[-32:] in data for value in self.versions)
        return False

    def change_under_snapshot(self, cleanup):
        """Overwrite and delete keys that a snapshot still needs."""
        self.write(80)
        old = dict(self.expected)
        cleanup.enter_context(self.kv.snapshot())
        for key in self.rng.sample(sorted(old), 20):
            self.kv.delete(key)
            del self.expected[key]
        self.kv.delete_prefix(b"k2")
        self.expected = {key: self.rng.randbytes(8000) for key in self.expected if not key.startswith(b"k2")}
        self.kv.put_many(self.expected)
        key = min(self.expected)
        self.versions = [old[key], self.expected[key]]
        wait_until(lambda: self.files() or not self.kv.put(b"filler", self.rng.randbytes(200_000)))

    def load(self, cleanup):
        """Write until the victim has tables that overwrite each other, a compacted log, and a file of the kind."""
        while len(list(self.victim.data_dir.glob(FILES["table"]))) < 2 or self.victim.status()["first_index"] == 1:
            self.write(40)
        if self.kind in PINNED:
            self.change_under_snapshot(cleanup)
        if self.kind == "damaged":
            (self.victim.data_dir / "DAMAGED").write_text("identity: unexpected contents\n")
        if self.kind == "checkpoint":
            asyncio.run(self.copy())
        while len(self.files()) < (2 if self.kind == "sealed_segment" else 1):
            self.write(10)
        known = {path for pattern in FILES.values() for path in self.victim.data_dir.glob(pattern)}
        lasting = [path for folder in ("", "wal/", "engine/*/") for path in self.victim.data_dir.glob(folder + "*")]
        transient = (".tmp", ".dbtmp", ".sst")
        unknown = {path.name for path in set(lasting) - known if path.suffix not in transient and path.is_file()}
        assert not unknown, "add these kinds of files to the sweep"

    async def copy(self):
        leader = await asyncio.to_thread(self.cluster.leader, 1)
        async with BackupClient(self.cluster.controller_addresses, timeout_s=HANG_S) as client:
            await client.backup(self.victim.address, BackupPrepare(1))
            await client.backup(leader.address, SetWriteBarrier(1))
            while not await client.backup(self.victim.address, BackupDescribe(1)):
                pass

    def damage(self):
        files = self.files()
        path = files[0] if self.kind == "sealed_segment" else files[-1]
        if self.kind in ("table", "checkpoint"):
            path = self.rng.choice(files)
        extent = (0, path.stat().st_size or 1)
        if self.kind == "pinned_footer":
            extent = (extent[1] - FOOTER_BYTES, extent[1])
        if path.suffix == ".wal":
            batches = batch_positions(path.read_bytes())
            extent = batches[-1] if self.kind == "last_batch" else self.rng.choice(batches)
        offset = self.rng.randrange(*extent)
        print(f"{self.how} {path} at {offset}")
        damage(path, self.how, offset, self.rng.randrange(8))

    def pause_and_damage(self):
        """Without the pause, a compaction could delete the file between its selection and the damage."""
        with paused(self.victim):
            self.damage()

    def crash_and_damage(self):
        """The victim restarts with only a replica that lacks the last write."""
        self.lagging.kill()
        self.write(1, 100)
        if self.kind in ("active_segment", "last_batch") and self.how in ("zero", "delete"):
            # Until the mark covers a write, its complete disappearance is undetectable (docs/operating/integrity.md).
            index = self.victim.status()["last_index"]
            wait_until(lambda: read_mark(OsDisk(), f"{self.victim.data_dir}/wal").last_index >= index)
        self.victim.kill()
        self.intact.kill()
        self.damage()
        if FILES[self.kind].startswith("engine/"):
            self.salvage()
        self.restart_victim()
        start(self.lagging)
        if self.victim.running:
            with suppress(Unavailable), self.cluster.client(timeout_s=4) as impatient:
                self.read(impatient)
        start(self.intact)

    def salvage(self):
        """Compare every value that can be salvaged from the victim, which has all acknowledged writes."""
        folder, backup = self.cluster.folder / "survivors", self.cluster.folder / "salvaged"
        [controller] = self.cluster.controllers
        shutil.copytree(self.victim.data_dir, folder / "victim")
        with paused(controller):
            shutil.copytree(controller.data_dir, folder / "controller")
        is_harmless = self.kind.startswith("engine_") or (
            self.kind == "pinned_footer" and self.how in ("flip", "truncate")
        )
        try:
            report = salvage(folder, to=backup, allow_missing=True)
        except LocalFailure as error:
            assert not is_harmless and re.search("--allow-older uses all|none of the shards has a copy", str(error))
            return
        found = {key: value for key, value in pairs_in(backup).items() if key.startswith(b"k")}
        print(f"salvaged {len(found)} of {len(self.expected)} keys: {report['problems']}")
        assert [key for key in found if found[key] != self.expected.get(key)] == []
        assert [key for key in self.expected.keys() - found if not is_reported(report, key, SHARDS)] == []
        assert len(found) == len(self.expected) or not is_harmless

    def restart_victim(self):
        self.victim.kill()
        starts = self.victim.log().count("is ready on")
        self.victim.start()
        wait_until(lambda: not self.victim.running or self.victim.log().count("is ready on") > starts)

    def read(self, kv, prefix=b"k"):
        found = {b"k" + key.removeprefix(prefix): entry.value for key, entry in kv.scan(prefix)}
        assert [key for key in found | self.expected if found.get(key) != self.expected.get(key)] == []

    def check_victim(self):
        """It runs, or it has asked to be replaced with the exit code that prevents a restart loop."""
        assert "Traceback" not in self.victim.log()
        if not self.victim.running:
            assert self.victim.wait() == os.EX_CONFIG and "must be replaced" in self.victim.last_words()


@pytest.mark.parametrize(("kind", "how", "role", "moment"), list(trials()))
def test_damage_stays_on_its_replica(tmp_path, record_property, kind, how, role, moment):
    rng = random.Random(f"{os.environ.get('RAFTKV_SEED')} {kind} {how} {role} {moment}")
    cluster = Cluster(tmp_path, controllers=1, shards=SHARDS, options=["--snapshot-bytes", "1000000"])
    with running(cluster), cluster.client() as kv, ExitStack() as cleanup:
        trial = Trial(cluster, kv, kind, how, role, rng)
        victim = trial.victim
        trial.load(cleanup)
        trial.pause_and_damage() if moment == "running" else trial.crash_and_damage()
        cleanup.close()
        if victim.running and moment == "crashed" and role == "leader":
            cluster.ctl("--timeout", "3", "lead", trial.name)  # a replica that knows of its damage declines

        # Copies come first, because a read of the damage stops the victim.
        if victim.running:
            assert trial.lagging.running
            replace(cluster, trial.lagging)
        backup = cluster.ctl("backup", "-")
        assert backup.code == 0, backup.err
        trial.read(kv)
        found = problems(cluster) if victim.running else {}
        assert found.keys() <= {trial.name} and "differs" not in found.values()
        trial.check_victim()
        outcome = "exited" if not victim.running else found.get(trial.name, "unaffected")
        record_property("outcome", outcome)
        if moment == "running":
            trial.restart_victim()
            trial.read(kv)
            trial.check_victim()

        replace(cluster, victim)
        assert cluster.ctl("restore", "-", "--only", "k", "--into", "saved", stdin=backup.out).code == 0
        trial.read(kv, b"saved")
        trial.read(kv)
        assert problems(cluster) == {}
