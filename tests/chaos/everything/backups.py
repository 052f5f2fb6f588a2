"""Runs `raftkv-ctl backup` during the faults. As in the simulator, each backup enters the histories as an atomic read.

RestoreIsWhole: the last of them, restored into a cluster of another shape, has the same strings, collections and users.
"""

import asyncio
import time
from typing import NamedTuple

from raftkv.backup.at_rest import SavedCollection
from raftkv.backup.directory import Directory
from raftkv.cli.exit_codes import ExitCode
from raftkv.sim.queues.workload import record_backup
from raftkv.sim.workloads.backup_workload import pairs_of, read_keys, read_transactions
from tests.chaos.checks import bad_logs
from tests.chaos.cluster import ChaosCluster
from tests.chaos.everything.stage import RETRY_S

THINK_S = 10.0
NEWEST_KEYS = 60
OLDER_KEYS = 20
"""How many plain keys of each backup enter the history. With all retired keys, it would grow quadratically."""
TIMEOUT_S = 60


class Snapshot(NamedTuple):
    """A backup's users, and its keys that don't expire."""

    strings: dict
    collections: dict
    users: dict

    @classmethod
    def of(cls, contents):
        snapshot = cls({}, {}, {name: (user.credentials, user.grants) for name, user in contents.users.items()})
        for saved in (saved for _, saved in contents.pairs() if not saved.left_ms):
            if isinstance(saved, SavedCollection):
                snapshot.collections[saved.key] = [element for chunk in saved.chunks() for element in chunk]
            else:
                snapshot.strings[saved.key] = saved.value
        return snapshot

    def differences(self, restored):
        for name, before, after in zip(self._fields, self, restored, strict=True):
            if keys := sorted(key for key in before.keys() | after.keys() if before.get(key) != after.get(key)):
                key = keys[0]
                yield f"RestoreIsWhole: {len(keys)} {name} differ; {key} was {before.get(key)}, is {after.get(key)}"


class Backups:
    def __init__(self, stage, transactions, queue_records, ballast):
        self._stage = stage
        self._transactions = transactions
        self._queue_records = queue_records
        self._ballast = ballast
        self._path = stage.cluster.folder / "backups"

    def clients(self):
        return [self._stage.repeat(self._back_up_and_record, THINK_S)]

    async def _back_up_and_record(self):
        stage, transactions, recorder = self._stage, self._transactions, self._transactions.recorder
        began_ns = time.monotonic_ns()
        if not await _back_up(stage.cluster, self._path):
            stage.probes.hit("backups failed")
            return
        span_ns = began_ns, time.monotonic_ns()

        def read(contents):
            record_backup(stage, self._queue_records, contents, *span_ns)
            return pairs_of(contents, stage.violate)

        found, keys = await _read_latest(self._path, read), list(recorder.keys)
        older = keys[:-NEWEST_KEYS]
        keys = keys[-NEWEST_KEYS:] + stage.rng.sample(older, min(len(older), OLDER_KEYS))
        reads = read_keys(recorder, "backup", found, keys, *span_ns)
        for operation in reads + read_transactions(transactions, "backup", found, *span_ns):
            recorder.history.add(operation)
        if not self._ballast.values.items() <= found.items():
            stage.violate("BackupIsASnapshot: a backup lacks values that were written before the faults")
        stage.probes.hit("backups verified")

    async def check(self, kv):
        """Restore the last backup. Then wait until no blocking pop has a receipt left, which only a backup shows."""
        await self._restore()
        cluster = self._stage.cluster
        while await _read_new(cluster, lambda contents: contents.requeued()):
            await asyncio.sleep(RETRY_S)

    async def _restore(self):
        stage, saved = self._stage, await _read_latest(self._path, Snapshot.of)
        source = stage.cluster
        target = ChaosCluster(source.folder / "restored", source.network, replicas=(1, 1), controllers=1, shards=7)
        try:
            await target.start()
            status, output = await target.type("--timeout", str(TIMEOUT_S), "restore", str(self._path), "--users")
            assert status == 0, f"restore exits {status}: {output}"
            restored = await _read_new(target, Snapshot.of)
            async with target.kv(TIMEOUT_S) as kv:
                served = {key: found.value for key, found in (await kv.get_many(restored.strings)).items()}
        finally:
            target.stop()
        for problem in [*saved.differences(restored._replace(strings=served)), *bad_logs(target)]:
            stage.violate(problem)
        stage.probes.hit("strings restored", len(served))
        stage.probes.hit("collections restored", len(restored.collections))


async def _back_up(cluster, path):
    """Return False if the cluster was unavailable."""
    status, output = await cluster.type("backup", str(path), "--keep", "2")
    assert status in (0, ExitCode.UNAVAILABLE), f"backup exits {status}: {output}"
    return status == 0


async def _read_new(cluster, read):
    path = cluster.folder / "final-backups"
    while not await _back_up(cluster, path):
        await asyncio.sleep(RETRY_S)
    return await _read_latest(path, read)


async def _read_latest(path, read):
    """Call `read` with the contents of a backup. It runs in a thread, because the event loop also runs the proxy."""

    def work():
        directory = Directory(path)
        with directory.contents(directory.latest()) as contents:
            return read(contents)

    return await asyncio.to_thread(work)
