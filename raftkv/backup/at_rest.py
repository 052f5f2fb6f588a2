"""Reads one shard of a backup as it is to be restored: with its committed transactions, and its receipts requeued.

The state machine's own code applies both to an overlay, so the backup's files never change. The result must depend only
on those files: a resumed restore adds to the pages that an earlier process has stored.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from raftkv.backup.errors import BackupError
from raftkv.machines.collections.copying import Chunks
from raftkv.machines.collections.editor import generation_of
from raftkv.machines.records import Found, Pair, Root
from raftkv.machines.rows import unpack_meta
from raftkv.machines.shard_states import ShardState
from raftkv.machines.shardkv.keys.collection_rows import stored_pages
from raftkv.machines.shardkv.keys.receipts import Requeued
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.shardkv.shards import Shard
from raftkv.protocol.errors import BadRequest, TooLarge, show_value
from raftkv.protocol.parts import Write
from raftkv.storage.engine import Overlay, StorageEngine

CHUNK_ELEMENTS = 512


def clock_at_rest(machine: KvMachine, shard: Shard) -> int:
    """Return a shard's clock in a backup. While nothing expires, a group doesn't store its time."""
    return max(0, shard.clock_ms if shard.state == ShardState.EXPORTING else machine.shards.clock_ms(shard))


class ShardAtRest:
    """Shard `number` of `machine`, which may be frozen. `commits` has the writes of its committed transactions."""

    def __init__(
        self,
        machine: KvMachine,
        engine: StorageEngine,
        number: int,
        commits: list[list[Write]],
        clock_ms: int | None = None,
    ) -> None:
        self._machine = machine
        self._engine = engine
        self._shard = shard = machine.shards.here[number]
        self._clock_ms = clock_at_rest(machine, shard) if clock_ms is None else clock_ms
        self._view = Overlay(engine)
        self._changed = {key for writes in commits for key, _ in writes}
        self.requeued: list[Requeued] = []
        if commits or machine.receipts.pending(engine, shard, self._clock_ms):
            self._settle(commits)

    def _settle(self, commits: list[list[Write]]) -> None:
        scratch = KvMachine(self._machine.gid)  # its time is 0, so that the shard's clock is as given
        scratch.set_cluster_version(self._machine.cluster_version)
        scratch.shards.owners = self._machine.shards.owners
        meta = unpack_meta(self._shard.meta_row())._replace(clock_ms=self._clock_ms)
        shard = Shard(self._shard.number, meta, scratch.cluster_version)
        for writes in commits:
            scratch.collection_writes.commit(self._view, shard, writes)
        for key, undo in scratch.receipts.pending(self._view, shard, self._clock_ms):
            scratch.receipts.requeue(self._view, shard, key, undo, True)
            self.requeued.append(scratch.receipts.requeued.pop())
            self._changed.add(key)

    def pairs(self, start: bytes, lag_ms: int = 0) -> Iterator[Pair | Root]:
        """Return the keys from `start` on, ascending, with the TTLs that they have `lag_ms` after the copy."""
        return self._machine.keyspace.pairs(self._view, self._shard, start, self._clock_ms + lag_ms)

    def pages(self, root: Root, start: int) -> Iterator[tuple[int, bytes]]:
        # Each scan of an overlay goes through all of its changes.
        rows = self._view if root.key in self._changed else self._engine
        return stored_pages(rows, self._shard, root, start)

    def chunks(self, root: Root) -> Iterator[list[Any]]:
        found = Found(root.value, 0, 0, 0, 0, root.kind)
        chunks, count = Chunks(root.kind), CHUNK_ELEMENTS
        while not chunks.is_done:
            read = chunks.next_read(count)
            try:
                (reply,) = self._machine.collections.query(self._view, self._shard, root.key, found, [read])
            except (TooLarge, BadRequest) as error:
                if count == 1 or isinstance(error, BadRequest):
                    raise BackupError(
                        f"collection {show_value(root.key)} can't be read from the backup: use another backup"
                    ) from None
                count = max(1, count // 8)
                continue
            yield chunks.take(reply)


class SavedCollection(NamedTuple):
    """A collection in a backup, to be restored as `key`. It can be read while the backup is open."""

    key: bytes
    root: Root
    shard: ShardAtRest

    @property
    def value(self) -> bytes:
        return self.root.value

    @property
    def left_ms(self) -> int:
        return self.root.left_ms

    def pages(self, start: int = 0) -> Iterator[tuple[int, bytes]]:
        """Return (number, page) from number `start` on, ascending. The pages are only valid for the original key."""
        return self.shard.pages(self.root, start) if generation_of(self.root.value) else iter(())

    def chunks(self) -> Iterator[list[Any]]:
        """Return the elements, as `Chunks` describes. Raise BackupError if the collection is damaged."""
        return self.shard.chunks(self.root)


Saved = Pair | SavedCollection
