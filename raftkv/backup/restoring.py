"""Restores all keys of a backup into an empty cluster.

`raftkv/machines/shardkv/restores.py` defines the steps of a full restore. Each is idempotent, and any client with the
backup may run it, so an interrupted restore is simply started again. Raises BackupError and RaftKVError.

The clocks of closed shards stand still, so a TTL is right only if it is stored for the moment at which the cluster
opens. A full restore therefore stores expiring keys last, and all of them again if it is resumed.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import aclosing
from typing import Any, NamedTuple

import msgpack

from raftkv.backup.at_rest import Saved, SavedCollection
from raftkv.backup.clocks import Ttls, left_after
from raftkv.backup.errors import BackupError
from raftkv.backup.filling import BATCH_BYTES, BATCH_PAIRS, MARK_S, NOT_EMPTY, Batch, Filling
from raftkv.backup.instant import check_cluster_version
from raftkv.backup.manifest import Manifest
from raftkv.backup.requests import BackupClient
from raftkv.backup.throttle import Throttle
from raftkv.client.kv import RaftKV
from raftkv.machines.commands.maintenance import Piece
from raftkv.machines.key_ranges import KeyRange
from raftkv.machines.records import Pair
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shard_states import ShardState
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import Unavailable
from raftkv.protocol.replies.restores import Restore

LATE_S_MAX = 1.0
"""If storing the expiring keys takes longer, they would expire late by that much, so they are stored a second time."""
HELD_BYTES_MAX = 64 << 20
PAIR_BYTES = 200
"""Expiring keys are read from the backup only once if they fit into HELD_BYTES_MAX, with this overhead for each."""
OPEN_POLL_S = 0.05
HAS_OLD_VALUES = (
    "the cluster has retained old values, which a full restore would delete, and nothing was changed: revert the "
    "deletion with `raftkv-kv Undo`, restore with --all, or remove each rule with `raftkv-ctl Retain PREFIX --off`"
)


class Mark(NamedTuple):
    """How far a restore is: the first `pairs` are stored, which are all before `key` in `shard` of the backup.

    If `key` holds a collection, its pages below number `page` are stored too. Earlier releases stored a mark
    without `page` if that was 0.

    Unless `age_ms` is None, the strings that expire are not among the stored pairs, and neither are the collections
    that had expired when the backup was that old. Release 0.6.0, which would lose them, can't decode such a mark.
    """

    shard: int = 0
    key: bytes = b""
    pairs: int = 0
    page: int = 0
    age_ms: int | None = None

    def encode(self) -> bytes:
        encoded: bytes = msgpack.packb(self[:-1] if self.age_ms is None else self)
        return encoded


_Batch = Batch[list[Pair | Piece], Mark]


class Restoring(Filling[list[Pair | Piece], Mark]):
    """The restore of one full backup. `mark` says where its pairs go on."""

    def __init__(self, client: BackupClient, shard_map: ShardMap, restore: Restore) -> None:
        super().__init__(client, shard_map, restore)
        self._held: list[tuple[int, Saved]] | None = None
        self._was_begun = bool(restore.mark)
        self.mark = Mark(*msgpack.unpackb(restore.mark)) if restore.mark else Mark()

    async def choose_ttls(self, ttls: Ttls) -> None:
        """Adapt `mark` to how TTLs are restored, which an interrupted restore may have done differently."""
        before = self.mark
        if ttls.are_resumed:
            self.mark = before if before.age_ms is None else Mark()
        elif before.age_ms is None:
            self.mark = before._replace(age_ms=0 if self._was_begun else ttls.age_ms())
        if self.mark != before or not self._was_begun:
            await self._client.mark_restore(self._restore.number, self.mark.encode())

    async def fill(self, pairs: Iterable[tuple[int, Saved]], throttle: Throttle, show: Callable[[Mark], None]) -> None:
        """Store the backup's `pairs`, which are those from `mark` on, each with its shard in the backup."""
        loop = asyncio.get_running_loop()
        marked_s = loop.time()
        if self.mark.age_ms is not None and not self._was_begun:
            pairs = self._holding(pairs)
        batches = _batches(pairs, self.mark, throttle.step_bytes(BATCH_BYTES))
        async with aclosing(self._store_all(batches, throttle)) as marks:
            async for self.mark in marks:
                show(self.mark)
                if loop.time() - marked_s >= MARK_S:
                    await self._client.mark_restore(self._restore.number, self.mark.encode())
                    marked_s = loop.time()

    async def fill_expiring(
        self,
        pairs: Callable[[], Iterable[tuple[int, Saved]]],
        ttls: Ttls,
        throttle: Throttle,
        show: Callable[[Mark], None],
    ) -> None:
        """After `fill`, store the expiring keys among all of the backup's `pairs`. Call `complete` right afterwards.

        A second pass stores the TTLs for the time at which it will end, judging by the first, and waits until then.
        """
        if (begun_ms := self.mark.age_ms) is None:
            return
        loop, held = asyncio.get_running_loop(), self._held
        lead_s, age_ms = 0.0, max(begun_ms, ttls.age_ms())
        # No command removes a key, so an expired one that may be stored already gets the shortest TTL instead.
        absent_ms = begun_ms if self._was_begun else age_ms
        for is_first in (True, False):
            began_s = loop.time()
            ttls.expired = 0
            retimed = _retimed(pairs() if held is None else held, ttls, age_ms, absent_ms, begun_ms)
            batches = _batches(retimed, Mark(), throttle.step_bytes(BATCH_BYTES))
            async with aclosing(self._store_all(batches, throttle)) as marks:
                async for mark in marks:
                    show(mark)
            took_s = loop.time() - began_s
            if not is_first or took_s <= LATE_S_MAX:
                return await asyncio.sleep(lead_s - took_s)
            lead_s, age_ms = took_s, max(age_ms, ttls.age_ms() + int(took_s * 1000))

    def _holding(self, pairs: Iterable[tuple[int, Saved]]) -> Iterator[tuple[int, Saved]]:
        """Yield all pairs of the backup, and keep the expiring ones in `_held` unless they take too much memory."""
        held, size_bytes = [], 0
        for each in pairs:
            _, pair = each
            if pair.left_ms and size_bytes <= HELD_BYTES_MAX:
                held.append(each)
                size_bytes += len(pair.key) + len(pair.value) + PAIR_BYTES
            yield each
        if size_bytes <= HELD_BYTES_MAX:
            self._held = held

    def _requests(self, items: list[Pair | Piece]) -> list[Coroutine[Any, Any, int]]:
        owners = self._map.owners
        shards = len(owners)
        of_group: defaultdict[int, list[Pair]] = defaultdict(list)
        pieces: defaultdict[int, list[Piece]] = defaultdict(list)
        for pair in items:
            if isinstance(pair, Pair):
                of_group[owners[shard_of(pair.key, shards)]].append(pair)
            else:
                pieces[owners[shard_of(pair.key, shards)]].append(pair)
        fills = [self._client.fill_group(self._map, gid, self._restore.number, some) for gid, some in of_group.items()]
        fills += [self._client.fill_pieces(self._map, gid, self._restore.number, some) for gid, some in pieces.items()]
        return fills


class Gauge:
    """Estimates which share of a backup is restored. A manifest has neither the sizes of its shards nor their keys.

    A shard is taken to be as large as the average of the earlier ones, and the first as its share of the files.
    """

    def __init__(self, manifest: Manifest, first_shard: int) -> None:
        self._shards = len(manifest.places)
        self._shard = self._first_shard = first_shard
        self._before_bytes = 0
        self._shard_bytes = manifest.size_bytes / self._shards

    def share(self, shard: int, stored_bytes: int) -> float:
        """Return a number from 0 to 1, given the shard of the latest mark and the bytes stored since `first_shard`."""
        if shard > self._shard:
            self._shard, self._before_bytes = shard, stored_bytes
            self._shard_bytes = stored_bytes / (shard - self._first_shard)
        return (shard + min(1.0, (stored_bytes - self._before_bytes) / max(1.0, self._shard_bytes))) / self._shards


def _batches(pairs: Iterable[tuple[int, Saved | Piece | None]], begun: Mark, batch_bytes: int) -> Iterator[_Batch]:
    """Yield the pairs from `begun` on in batches, without those that its `age_ms` leaves out.

    A page counts as a pair towards the length of a batch, which may end within a collection. So does None and a pair
    that is left out, so that the caller's event loop keeps running.
    """
    batch: list[Pair | Piece] = []
    size_bytes = length = 0
    before, age_ms, key = begun.pairs, begun.age_ms, b""
    for shard, pair in pairs:
        length += 1
        if pair is not None:
            key = pair.key
            if not isinstance(pair, SavedCollection):
                if age_ms is None or not pair.left_ms:
                    batch.append(pair)
                    size_bytes += len(key) + len(pair.value)
            elif not 0 < pair.left_ms <= (age_ms or 0):
                root = pair.root._replace(left_ms=left_after(pair, age_ms or 0))
                batch.append(piece := Piece(*root, []))
                size_bytes += len(key) + len(pair.value)
                for number, page in pair.pages(begun.page if key == begun.key else 0):
                    if piece.pages and (length >= BATCH_PAIRS or size_bytes >= batch_bytes):
                        yield Batch(batch, size_bytes, Mark(shard, key, before, number, age_ms))
                        piece = Piece(*root, [])
                        batch, size_bytes, length = [piece], len(key) + len(pair.value), 1
                    piece.pages.append((number, page))
                    size_bytes += len(page)
                    length += 1
            before += 1
        if length >= BATCH_PAIRS or size_bytes >= batch_bytes:
            yield Batch(batch, size_bytes, Mark(shard, key + b"\0", before, 0, age_ms))
            batch, size_bytes, length = [], 0, 0
    if length:
        yield Batch(batch, size_bytes, Mark(shard, key + b"\0", before, 0, age_ms))


def _retimed(
    pairs: Iterable[tuple[int, Saved]], ttls: Ttls, age_ms: int, absent_ms: int, begun_ms: int
) -> Iterator[tuple[int, Pair | Piece | None]]:
    """Yield each expiring pair with its TTL at `age_ms`, and None for the others. A collection comes without its pages.

    Strings that expire by `absent_ms` and collections that expire by `begun_ms` were never stored, and are left out.
    """
    for shard, pair in pairs:
        ttls.expired += 0 < pair.left_ms <= age_ms
        if isinstance(pair, Pair):
            yield shard, Pair(pair.key, pair.value, left_after(pair, age_ms)) if pair.left_ms > absent_ms else None
        else:
            piece = Piece(pair.key, pair.value, left_after(pair, age_ms), pair.root.kind, [])
            yield shard, piece if pair.left_ms > begun_ms else None


async def check_target(client: BackupClient, kv: RaftKV) -> None:
    """Refuse a cluster that is in use, by reads alone: to begin a restore would close its empty groups for a moment."""
    standing = await client.standing()
    check_cluster_version(standing)
    if not standing.restore.is_on and ShardMap.decode(standing.encoded_map).groups:
        first = kv._scanner(KeyRange(b""), keys_only=True).batches(1)  # `scan` skips collections
        if [pair async for batch in first for pair in batch]:
            raise BackupError(NOT_EMPTY)
        if any(rule.size_bytes for rule in await kv.retention()):
            raise BackupError(HAS_OLD_VALUES)


async def check_begin(client: BackupClient, backup_id: bytes) -> bool:
    """Raise BackupError where `Restoring.begin` would be refused. Return whether it would resume a restore."""
    standing = await client.standing()
    if not ShardMap.decode(standing.encoded_map).groups:
        raise BackupError("the cluster has no groups to restore into; add them with Join first")
    if standing.restore.is_on and standing.restore.backup_id != backup_id:
        raise BackupError(
            "another backup is being restored, or this one with another --exclude or --db; resume that restore, or run "
            "`raftkv-ctl Restore --cancel`"
        )
    return standing.restore.is_on


async def cancel(client: BackupClient) -> None:
    """End the restore that is under way. The groups then drop what they have of it, and open by themselves."""
    restore = (await client.standing()).restore
    if not restore.is_on or await client.end_restore(restore.number, is_complete=False):
        raise BackupError("no restore is in progress, and nothing was changed")


async def wait_until_open(client: BackupClient) -> None:
    """Wait until all groups have heard that the restore is over."""
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + client.timeout_s
    for gid, addresses in (await client.query()).groups.items():
        while any(held.state is ShardState.RESTORING for held in (await client.held_shards(gid, addresses)).shards):
            if loop.time() > deadline_s:
                raise Unavailable(f"group {gid} has not heard from the controllers for {client.timeout_s:g} s")
            await asyncio.sleep(OPEN_POLL_S)
