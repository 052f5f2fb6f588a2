"""Examines data directories, and presents what they hold as a backup: a manifest, its files and its contents."""

from __future__ import annotations

import asyncio
import os
import zlib
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import ExitStack, asynccontextmanager

from raftkv.backup.contents import Contents
from raftkv.backup.errors import BackupError
from raftkv.backup.manifest import GroupFiles, Manifest, Salvaged
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.salvage.copies import Workspace
from raftkv.salvage.holders import Condition, Holding, holders_of
from raftkv.salvage.sources import Source
from raftkv.salvage.survivors import Selection, Show, Survivor
from raftkv.salvage.tables import ROWS_AT_ONCE
from raftkv.salvage.transactions import Audit, Transaction, Verdict
from raftkv.storage.checkpoint import describe
from raftkv.storage.disk import FILL_BYTES, join

LISTED_MAX = 10_000
"""How many transactions that are partial or in doubt are listed. More are only counted."""
_DOUBTFUL = (Verdict.PARTIAL, Verdict.IN_DOUBT)


class Findings:
    """What can be salvaged. It is valid until the end of the block of `examine`.

    - `survivors` has the state of each group, and `problems` what is wrong with a directory, by its path.
    - `holdings` and `keys` have each shard's source and number of keys, by its number.
    - `transactions` lists those that were in flight or are partial, and `unlisted` counts any beyond `LISTED_MAX`.
    - `contents` has what a restore will read. `manifest` lacks the files until `describe_files` is called.
    """

    def __init__(self, workspace: Workspace, selection: Selection, holdings: list[Holding]) -> None:
        self.survivors = selection.survivors
        self.problems = selection.problems
        self.holdings = holdings
        self.keys = [0] * len(holdings)
        self.transactions: list[Transaction] = []
        self.unlisted = 0
        self.allows_older = workspace.allows_older
        self._losses = selection.losses
        self._disk = workspace.disk
        self._paths: dict[str, str] = {}
        places = tuple(holding.gid for holding in holdings)
        self._included = [
            survivor
            for survivor in self.survivors
            if survivor.role == "coordinator" or (survivor.role == "shardkv" and survivor.gid in places)
        ]
        latest = max(self.survivors, key=_latest_ms)
        made_ms = max(survivor.candidate.source.modified_ms for survivor in (latest, *self._included))
        self.manifest = Manifest(
            cluster_id=selection.cluster_id.hex(),
            cluster_version=max(survivor.cluster_version for survivor in self.survivors),
            write_barrier=0,
            cluster_time_ms=_latest_ms(latest),
            made_ms=made_ms,
            places=places,
            groups=tuple(_files_of(survivor) for survivor in self._included),
            salvage=Salvaged(
                self.shards(Condition.STALE, Condition.DAMAGED),
                self.shards(Condition.MISSING),
                self.shards(Condition.OMITTED),
            ),
            lags_ms=tuple(made_ms - survivor.candidate.source.modified_ms for survivor in self._included),
        )
        self.contents = Contents(self.manifest, [survivor.engine for survivor in self._included])

    def shards(self, *conditions: Condition) -> tuple[int, ...]:
        return tuple(number for number, holding in enumerate(self.holdings) if holding.condition in conditions)

    @property
    def is_complete(self) -> bool:
        """Whether the selected shards certainly have every acknowledged write, and no partial transaction."""
        is_behind = self.shards(Condition.STALE, Condition.DAMAGED, Condition.MISSING)
        return not (is_behind or self.unlisted or any(each.verdict in _DOUBTFUL for each in self.transactions))

    @property
    def size_bytes(self) -> int:
        """A little more than the size of the backup's files."""
        directories = [survivor.candidate.copy.engine_directory for survivor in self._included]
        return sum(self._disk.size(join(path, name)) for path in directories for name in self._disk.list(path))

    async def audit(self, show: Show) -> None:
        show("checking transactions")
        gids = [each.gid for each in self.survivors if each.role == "coordinator" and each.has_majority]
        coordinators = {gid: self._losses.coordinators.get(gid, 0) for gid in gids}
        copies = {each.gid: each.candidate.copy for each in self.survivors if each.role == "shardkv"}
        holes = {number: copies[self.holdings[number].gid].holes for number in self.shards(Condition.DAMAGED)}
        audit = Audit(self.contents, coordinators, [survivor.votes for survivor in self.survivors], holes)
        doubtful = 0
        for count, transaction in enumerate(audit.transactions(), 1):
            if transaction is not None:
                is_doubtful = transaction.verdict in _DOUBTFUL
                doubtful += is_doubtful
                if doubtful <= LISTED_MAX or not is_doubtful:
                    self.transactions.append(transaction)
            if count % ROWS_AT_ONCE == 0:
                await asyncio.sleep(0)
        self.unlisted = max(0, doubtful - LISTED_MAX)
        show("counting keys")
        for count, (shard, _) in enumerate(self.contents.pairs(), 1):
            self.keys[shard] += 1
            if count % ROWS_AT_ONCE == 0:
                await asyncio.sleep(0)

    async def describe_files(self) -> None:
        """Add the names and checksums of the files to `manifest`. This reads them all."""
        groups = []
        for survivor in self._included:
            directory = survivor.candidate.copy.engine_directory
            group = _files_of(survivor)._replace(parts=await describe(self._disk, directory))
            self._paths |= {group.path_of(part): join(directory, part.name) for part in group.parts}
            groups.append(group)
        self.manifest = self.manifest._replace(groups=tuple(groups))

    async def chunks(self, path: str) -> AsyncIterator[bytes]:
        """Yield the bytes of a file of the manifest. Raise OSError, or BackupError at the end if they are wrong."""
        crc, source = 0, os.path.realpath(self._paths[path])  # noqa: ASYNC240
        with open(source, "rb") as file:  # noqa: ASYNC230 - `Disk` opens files for writing too
            while chunk := file.read(FILL_BYTES):
                crc = zlib.crc32(chunk, crc)
                yield chunk
                await asyncio.sleep(0)
        if crc != self.manifest.files[path].crc:
            raise BackupError(f"{source} changed while it was read: check its disk")


@asynccontextmanager
async def examine(
    sources: Sequence[Source], workspace: Workspace, shards: Collection[int] | None = None, show: Show = lambda _: None
) -> AsyncIterator[Findings]:
    """Find out what `sources` hold of `shards`, or of all shards. Raise BackupError, StorageError and OSError."""
    with ExitStack() as cleanup:
        selection = Selection(workspace, cleanup, show)
        await selection.select(sources)
        holdings = holders_of(selection.survivors) if selection.survivors else []
        if not holdings or all(survivor.role != "shardkv" for survivor in selection.survivors):
            reasons = [f"{path} is {problem}" for path, problem in selection.problems.items()]
            advice = "specify the data directory of a shardkv daemon whose group has joined the cluster"
            raise BackupError(f"no usable directory holds shards: {'; '.join(reasons) or advice}")
        if shards is not None:
            if max(shards) >= len(holdings):
                raise BackupError(f"there is no shard {max(shards)}: the cluster has shards 0-{len(holdings) - 1}")
            holdings = [
                each if number in shards else Holding(Condition.OMITTED) for number, each in enumerate(holdings)
            ]
        findings = Findings(workspace, selection, holdings)
        await findings.audit(show)
        yield findings


def _latest_ms(survivor: Survivor) -> int:
    """Return the latest cluster time that a survivor knows of. Versions in a restored cluster are derived from it.

    A restore makes cluster time and versions jump, and a shard has the new versions before its group logs the new time.
    """
    machine = survivor.machine
    if isinstance(machine, KvMachine):
        return max([survivor.cluster_time_ms, *(shard.min_timestamp_ms for shard in machine.shards.here.values())])
    if isinstance(machine, ShardMapMachine) and machine.restore.is_on:
        return max(survivor.cluster_time_ms, machine.restore.floor_ms)
    return survivor.cluster_time_ms


def _files_of(survivor: Survivor) -> GroupFiles:
    identity = survivor.candidate.identity
    return GroupFiles(identity.role, identity.gid, identity.replica, identity.store_id.hex(), ())
