"""A client that takes backups. Each backup is recorded as an atomic read of every key.

The history checkers therefore verify that it is a consistent snapshot. Plain keys are checked as simultaneous reads,
the lists as one read-only transaction, the accounts by their sum, and the ring by its shape.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Mapping, Sequence

from raftkv.backup.contents import Contents
from raftkv.backup.fetching import Fetcher
from raftkv.backup.instant import Instant, take
from raftkv.backup.requests import BackupClient
from raftkv.backup.throttle import Throttle
from raftkv.machines.shard_states import ShardState
from raftkv.protocol.errors import RaftKVError
from raftkv.raft.invariants import violated
from raftkv.sim.check.history import Operation, Output, Status, Step
from raftkv.sim.disk import Media, SimDisk
from raftkv.sim.process import ClientProcess
from raftkv.sim.scenario import BackupPlan, draw
from raftkv.sim.workloads.range_workload import check_ranges
from raftkv.sim.workloads.txn_workload import START_BALANCE, Recorder, TxnRecorder, elements_of
from raftkv.sim.workloads.workload import Workload
from raftkv.storage.disk import join
from raftkv.storage.memory import MemoryEngine


async def download(client: BackupClient, instant: Instant, disk: SimDisk) -> Contents:
    """Fetch the files of a backup to `disk`, and open them."""
    fetcher = Fetcher(client, instant, Throttle())
    for group in instant.manifest.groups:
        disk.make_directory(group.store)
        for part in group.parts:
            chunks = [chunk async for chunk in fetcher.chunks(group.path_of(part))]
            disk.write_durably(join(group.store, part.name), b"".join(chunks))
    engines = [MemoryEngine(disk, group.store) for group in instant.manifest.groups]
    if any(engine.bad_block for engine in engines):
        violated("DamageNeverSpreads", "a completed backup has a bad block")
    return Contents(instant.manifest, engines)


class BackupUser:
    """Takes backups repeatedly, until `workload` stops.

    `on_backup` gets each backup, and the two times in nanoseconds between which its snapshot was taken.
    """

    def __init__(
        self,
        process: ClientProcess,
        connect: Callable[[random.Random], BackupClient],
        plan: BackupPlan,
        transactions: TxnRecorder,
        workload: Workload,
        rng: random.Random,
        *,
        on_backup: Callable[[Contents, int, int], None] | None = None,
    ) -> None:
        self._process = process
        self._connect = connect
        self._plan = plan
        self._transactions = transactions
        self._recorder = transactions.recorder
        self._workload = workload
        self._rng = rng
        self._on_backup = on_backup
        self._stores: list[str] = []

    async def main(self) -> None:
        while not self._workload.stopping:
            await asyncio.sleep(draw(self._rng, self._plan.every_s))
            async with self._connect(self._rng) as client:
                try:
                    await self._back_up(client)
                except RaftKVError:
                    self._recorder.probes.hit("backup failed")

    async def _back_up(self, client: BackupClient) -> None:
        loop = self._process.loop
        assert loop is not None
        disk = SimDisk(Media(self._rng, self._process.world.disk_profile), loop, lambda: None)
        began_ns = self._recorder.now_ns()
        async with take(client, self._stores) as instant:
            ended_ns = self._recorder.now_ns()
            contents = await download(client, instant, disk)
        self._stores = [group.store for group in instant.manifest.groups]
        self._check(contents, began_ns, ended_ns)
        self._recorder.probes.hit("backup read")
        if any(state != ShardState.SERVING for copy in instant.copies for state, _ in copy.held.values()):
            self._recorder.probes.hit("backup of a moving shard")

    def _check(self, contents: Contents, began_ns: int, ended_ns: int) -> None:
        found, host = pairs_of(contents, self._transactions.violate), self._process.host
        reads = read_keys(self._recorder, host, found, self._workload.keys, began_ns, ended_ns)
        for read in reads + read_transactions(self._transactions, host, found, began_ns, ended_ns):
            self._recorder.history.add(read)
        if self._on_backup is not None:
            self._on_backup(contents, began_ns, ended_ns)


def pairs_of(contents: Contents, violate: Callable[[str], None]) -> dict[bytes, bytes]:
    found: dict[bytes, bytes] = {}
    for _, pair in contents.pairs():
        if pair.key in found:
            violate(f"BackupHasKeysOnce: {pair.key!r} is there twice")
        found[pair.key] = pair.value
    return found


def read_keys(
    recorder: Recorder, host: str, found: Mapping[bytes, bytes], keys: Sequence[bytes], began_ns: int, ended_ns: int
) -> list[Operation]:
    """Return a read of each of the plain `keys` in a backup's pairs."""
    return [Operation.get(recorder.name(host), key, Output.read(found.get(key)), began_ns, ended_ns) for key in keys]


def read_transactions(
    transactions: TxnRecorder, host: str, found: Mapping[bytes, bytes], began_ns: int, ended_ns: int
) -> list[Operation]:
    """Check the bank and the ring in a backup's pairs, and return a transaction that reads all lists, if any."""
    plan = transactions.plan
    if not plan.users and not plan.range_users:
        return []
    transactions.check_bank([int(found.get(b"b%d" % number, START_BALANCE)) for number in range(plan.accounts)])
    transactions.check_ring([int(found.get(b"r%d" % i, (i + 1) % plan.ring)) for i in range(plan.ring)])
    steps = [Step.read(key, elements_of(found.get(key, b""))) for key in [*transactions.full, *transactions.lists]]
    if plan.range_users:
        steps.append(check_ranges(transactions, found))
    return [Operation.txn(transactions.recorder.name(host), steps, began_ns, ended_ns, Status.OK)]
