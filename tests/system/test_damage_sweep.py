"""The damage sweep: one file of one real replica is damaged, followed by reads, replacements and a backup.

No read may return a wrong value, no acknowledged write may be lost, and no second replica may be affected. CI runs
SAMPLE, and `make test-release` every combination. RAFTKV_SEED selects other offsets.
"""

import asyncio
import os
import random
import signal
from contextlib import suppress
from itertools import product

import pytest

from raftkv.backup.requests import BackupClient
from raftkv.protocol.backup_messages import BackupOp
from raftkv.protocol.errors import Unavailable
from raftkv.storage.disk import OsDisk
from raftkv.storage.wal_mark import read_mark
from tests.storage.test_wal_recovery import batch_positions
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
SAMPLE = ("manifest", "truncate", "follower", "crashed")
TRIALS = [
    pytest.param(*trial, marks=() if trial == SAMPLE else pytest.mark.release)
    for trial in product(FILES, DAMAGES, ("leader", "follower"), ("running", "crashed"))
]


class Trial:
    def __init__(self, cluster, kv, kind, how, role, rng):
        self.cluster, self.kv, self.kind, self.how, self.rng = cluster, kv, kind, how, rng
        self.expected = {}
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
        return sorted(self.victim.data_dir.glob(FILES[self.kind]))

    def load(self):
        """Write until the victim has tables that overwrite each other, a compacted log, and a file of the kind."""
        while len(list(self.victim.data_dir.glob(FILES["table"]))) < 2 or self.victim.status()["first_index"] == 1:
            self.write(40)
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
            await client.backup(self.victim.address, BackupOp.PREPARE, 1)
            await client.backup(leader.address, BackupOp.HALT, 1)
            while not await client.backup(self.victim.address, BackupOp.DESCRIBE, 1):
                pass

    def damage(self):
        files = self.files()
        path = files[0] if self.kind == "sealed_segment" else files[-1]
        if self.kind in ("table", "checkpoint"):
            path = self.rng.choice(files)
        extent = (0, path.stat().st_size or 1)
        if path.suffix == ".wal":
            batches = batch_positions(path.read_bytes())
            extent = batches[-1] if self.kind == "last_batch" else self.rng.choice(batches)
        offset = self.rng.randrange(*extent)
        print(f"{self.how} {path} at {offset}")
        damage(path, self.how, offset, self.rng.randrange(8))

    def pause_and_damage(self):
        """Without the pause, a compaction could delete the file between its selection and the damage."""
        self.victim.signal(signal.SIGSTOP)
        try:
            os.waitpid(self.victim.pid, os.WUNTRACED)
            self.damage()
        finally:
            self.victim.signal(signal.SIGCONT)

    def crash_and_damage(self):
        """The victim restarts with only a replica that lacks the last write."""
        self.lagging.kill()
        self.write(1, 100)
        if self.kind in ("active_segment", "last_batch") and self.how in ("zero", "delete"):
            # Until the mark covers a write, its complete disappearance is undetectable (docs/integrity.md).
            index = self.victim.status()["last_index"]
            wait_until(lambda: read_mark(OsDisk(), f"{self.victim.data_dir}/wal").last_index >= index)
        self.victim.kill()
        self.intact.kill()
        self.damage()
        self.restart_victim()
        start(self.lagging)
        if self.victim.running:
            with suppress(Unavailable), self.cluster.client(timeout_s=4) as impatient:
                self.read(impatient)
        start(self.intact)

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


@pytest.mark.parametrize(("kind", "how", "role", "moment"), TRIALS)
def test_damage_stays_on_its_replica(tmp_path, record_property, kind, how, role, moment):
    rng = random.Random(f"{os.environ.get('RAFTKV_SEED')} {kind} {how} {role} {moment}")
    cluster = Cluster(tmp_path, controllers=1, shards=2, options=["--snapshot-bytes", "1000000"])
    with running(cluster), cluster.client() as kv:
        trial = Trial(cluster, kv, kind, how, role, rng)
        victim = trial.victim
        trial.load()
        trial.pause_and_damage() if moment == "running" else trial.crash_and_damage()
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
