"""Data directories in memory, written from logs that a test spells out, and the findings of their salvage."""

from __future__ import annotations

import asyncio
import copy
import itertools
import random
from collections.abc import Collection, Sequence
from contextlib import closing
from functools import partial
from typing import Any

import msgpack

from raftkv.daemons.replica.applying import Applier
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.slots import shard_of
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.raft.actions import HardState
from raftkv.raft.entry import Entry, EntryKind
from raftkv.raft.membership import NOBODY, Membership
from raftkv.salvage.copies import Workspace
from raftkv.salvage.findings import Findings, examine
from raftkv.salvage.sources import Source
from raftkv.salvage.survivors import machine_of
from raftkv.storage.identity import Identity
from raftkv.storage.memory import MemoryEngine
from raftkv.storage.store import Store
from tests import wire as op
from tests.machines.support import CLUSTER_ID, Client, addresses_of
from tests.storage.fake_disk import FakeDisk
from tests.storage.helpers import SEGMENT_BYTES, append, reset

SHARDS = 2
A, B = (next(key for key in (b"a", b"b", b"c", b"d", b"e") if shard_of(key, SHARDS) == shard) for shard in (0, 1))
"""A key of shard 0, and one of shard 1."""
LOST_MS = 5_000
MAJORITY = (0, 1)
_SERIAL = itertools.count(1)


class Log:
    """The log of a group of three."""

    def __init__(self, gid: int, role: str = "shardkv", *, cluster_version: int = 2) -> None:
        self.gid, self.role, self.term = gid, role, 1
        self.bootstrap = next(_SERIAL)
        self.entries: list[Entry] = []
        self.members = Membership((0, 1, 2), (), tuple((number, self.store_id(number)) for number in range(3)))
        self._append(EntryKind.NOOP, b"")
        if cluster_version:
            self._append(*raised(cluster_version))

    def store_id(self, number: int) -> bytes:
        return self.bootstrap.to_bytes(8) + number.to_bytes(8)

    def then(self, *items: Any) -> Log:
        """Return this log with an entry for each item, which is a command or (kind, data)."""
        log = self.in_term(self.term)
        for item in items:
            log._append(*(item if isinstance(item, tuple) else (EntryKind.COMMANDS, msgpack.packb([item]))))
        return log

    def in_term(self, term: int) -> Log:
        log = copy.copy(self)
        log.entries, log.term = list(self.entries), term
        return log

    def _append(self, kind: EntryKind, data: bytes) -> None:
        self.entries.append(Entry.make(self.term, len(self.entries) + 1, kind, LOST_MS, data))


class Directories:
    """Data directories on one disk. Each has its path in `paths`."""

    def __init__(self) -> None:
        self.disk = FakeDisk(random.Random(1))
        self.paths: list[str] = []

    def add(
        self,
        log: Log,
        numbers: Sequence[int] = MAJORITY,
        *,
        compacted: bool = False,
        store_id: bytes = b"",
        cluster_id: bytes = CLUSTER_ID,
    ) -> list[str]:
        """Give `log` to these members. If it is `compacted` only their engines have it, and else only their logs."""
        for number in numbers:
            replica_id, given = (number, NOBODY) if number < 3 else (2, number)
            store = store_id or log.store_id(number)
            identity = Identity(
                log.role, log.gid, replica_id, (0, 1, 2), cluster_id, store, PRESENT.cluster_version(2), given
            )
            self.paths.append(f"data/{len(self.paths)}")
            asyncio.run(self._write(self.paths[-1], identity, log, compacted))
        return self.paths[-len(numbers) :]

    def salvage(self, shards: Collection[int] | None = None) -> Findings:
        async def run() -> Findings:
            engine = partial(MemoryEngine, self.disk)
            sources = [Source(self.disk, path) for path in self.paths]
            async with examine(sources, Workspace(self.disk, "work", engine, engine), shards) as findings:
                return findings  # a MemoryEngine can be read after it is closed

        return asyncio.run(run())

    async def _write(self, path: str, identity: Identity, log: Log, compacted: bool) -> None:
        engine = partial(MemoryEngine, self.disk)
        with closing(Store.open(self.disk, path, engine, identity, wal_segment_bytes=SEGMENT_BYTES)) as store:
            formed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            store.form(log.members, HardState(1), lambda: formed.set_result(None))
            await formed
            await append(store.wal, HardState(log.term), log.entries)
            if compacted:
                events = ("answer", "ranges_deleted", "membership_applied", "applied", "go_on", "fatal")
                applier = Applier(path, store, machine_of(identity), **dict.fromkeys(events, lambda *_: None))
                applier.add(log.entries)
                while applier.index < len(log.entries):
                    applier.apply_some()
                await store.flush()
                await reset(store.wal, HardState(log.term), applier.index, log.entries[-1].term, log.members)
        self.disk.write_durably(f"{path}/identity", identity.encode())


def salvage(*logs: Log, stale: Sequence[Log] = (), shards: Collection[int] | None = None, **options: Any) -> Findings:
    """Salvage a majority of the directories of each of `logs`, and one directory of each that is `stale`."""
    directories = Directories()
    for log in logs:
        directories.add(log, **options)
    for log in stale:
        directories.add(log, [0], **options)
    return directories.salvage(shards)


def pairs(findings: Findings) -> dict[bytes, bytes]:
    return {pair.key: pair.value for _, pair in findings.contents.pairs()}


def holders(findings: Findings) -> list[tuple[str, int]]:
    return [(holding.condition.value, holding.gid) for holding in findings.holdings]


# ---- entries


def raised(cluster_version: int) -> tuple[EntryKind, bytes]:
    return EntryKind.CLUSTER_VERSION, PRESENT.cluster_version(cluster_version).encode()


def config(num: int, *owners: int, given_up_ms: int = 0, also: Sequence[int] = ()) -> list[Any]:
    groups = {gid: tuple(addresses_of(gid)) for gid in sorted({*owners, *also} - {0})}
    return [op.CONFIG, ShardMap(num, owners, groups, given_up_ms).encode()]


def lossy(taken: list[Any], gids: list[int], shards: Sequence[int] = (), kept: Sequence[Any] = ()) -> list[Any]:
    return [op.CONFIG_LOST, taken[1], LOST_MS, gids, shards, kept]


def put(key: bytes, value: bytes, timestamp_ms: int = LOST_MS) -> list[Any]:
    return Client(next(_SERIAL), shards=SHARDS, timestamp_ms=timestamp_ms).command(op.PUT, key, value, None)


def controllers(*commands: Sequence[Any]) -> Log:
    """Return the log of controllers that have executed these commands, which lack their session headers."""
    client = Client(1)
    changes = [client.command(*command, shard=-1) for command in commands]
    return Log(0, "controller").then([op.INIT, CLUSTER_ID, SHARDS], *changes)


def join(*gids: int) -> list[Any]:
    return [op.JOIN, [[gid, addresses_of(gid)] for gid in gids]]
