"""The source side of a shard migration: the commands and reads that hand a shard to the destination group.

    Serving ── list ──> Serving, with a list ── ask ──> Exporting ── release ──> Absent

1. EXPORT_LIST starts a *change list*. From that entry on, the list records every changed key of the shard with the
   index of the entry that changed it, including deletes and rows of all kinds. A destination that has copied the rows
   from a state at or after that entry can therefore fetch all later changes.
2. EXPORT_ASK, the handoff request, freezes the shard. If the list is lost by then, it is rejected and freezes nothing.
3. The source keeps the frozen shard until the destination has stored it durably and confirms with EXPORT_RELEASE.

The source checks a destination's command against the ownership history when it applies the command. In the latest
configuration that the source has logged, the destination must be the shard's last owner, and must have been assigned
the shard by exactly the configuration that the command specifies. A shard that was frozen for one group therefore can't
be frozen for another, and an EXPORT_ASK that was once rejected as superseded is never granted.

A configuration alone must never freeze a shard. A frozen shard must never be dropped without the destination's release.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Any, Final

from raftkv.machines.group.shards import META_KEY_BYTES, Shard, Shards
from raftkv.machines.results import BUSY, LIST_LOST, NOT_HOLDER, OK, SUPERSEDED, UNAVAILABLE, Result, bad_request
from raftkv.machines.rows import (
    KIND_TOUCHED,
    META_END,
    META_PREFIX,
    Claim,
    ExportList,
    export_key,
    pack_export,
    pack_u64,
    prefix_end,
    unpack_export,
    unpack_u64,
)
from raftkv.machines.shard_states import ShardEvent, ShardState
from raftkv.protocol import errors

if TYPE_CHECKING:
    from raftkv.machines.group.keyspace import Keyspace
    from raftkv.storage.engine import Overlay, StorageEngine

# The bounds of lists are part of the state machine: other values need a new level (docs/upgrading.md).
LIST_ROWS_MAX: Final = 1_000_000
LIST_BYTES_MAX: Final = 128 * 1024 * 1024
"""How many bytes the keys in the list of a shard's changed keys may have; LIST_ROWS_MAX is how many keys. Beyond either
limit the list is dropped, and the importer copies the whole shard again."""
LIST_IDLE_MS: Final = 600_000
"""A list of changed keys is dropped when the group that copies the shard hasn't asked for it for so long, in map time.
It asks every few minutes."""
PAGE_ROWS_MAX: Final = 1_000
PAGE_BYTES_MAX: Final = 64 * 1024
"""A page of copied rows is full when it has so many bytes, or PAGE_ROWS_MAX rows. Pages are small so that clients are
served between them."""
PAGE_EXAMINED_MAX: Final = 4_000
"""How many keys of a list of changed keys are examined for one page, at most. Most of them may have changed before the
entry from which the importer asks: they take time, but don't get on the page."""

_PREFIX_BYTES: Final = 15
_ID_BYTES: Final = 8

Page = tuple[list[list[bytes | None]], bytes | None]
"""The rows of a page as [suffix, row], with None for a deleted row, and the cursor with which to ask for the next page.
After the last page the cursor is None."""


class Exports:
    """What a group keeps for those to which its shards move: lists of changed keys, and frozen shards."""

    def __init__(self, shards: Shards, keyspace: Keyspace) -> None:
        self._shards = shards
        self._keyspace = keyspace
        self.lists: dict[int, ExportList] = {}
        self._by_prefix: dict[bytes, Shard] = {}

    def load(self, engine: StorageEngine | None) -> None:
        """Replace what is in memory by the lists that the engine holds. `Shards.load` has to come first."""
        self.lists.clear()
        self._by_prefix.clear()
        if engine is None:
            return
        for key, row in engine.scan(META_PREFIX, META_END):
            if key[META_KEY_BYTES:] == b"x":
                shard = self._shards.here[int.from_bytes(key[1:META_KEY_BYTES])]
                self.lists[shard.number] = unpack_export(row)
                self._by_prefix[shard.prefix] = shard

    # ---- what goes on beside the commands

    def note_changes(self, view: Overlay, index: int) -> None:
        """Note in the lists which keys entry `index` has changed. This has to be called at the end of each entry."""
        if not self.lists:
            return
        stamp = pack_u64(index)
        for key in [key for key in view.changes if key[:_PREFIX_BYTES] in self._by_prefix]:
            shard = self._by_prefix.get(key[:_PREFIX_BYTES])
            suffix = key[_PREFIX_BYTES:]
            if shard is None or suffix[:1] == KIND_TOUCHED:
                continue  # its list has just been dropped for its length; or this is a row of the list itself
            known = self.lists[shard.number]
            touched_key = shard.prefix + KIND_TOUCHED + pack_u64(known.list_id) + suffix
            if view.get(touched_key) is None:
                known = known._replace(rows=known.rows + 1, size_bytes=known.size_bytes + len(suffix))
                self._keep(view, shard, known)
            view.put(touched_key, stamp)
            too_long = known.rows > LIST_ROWS_MAX or known.size_bytes > LIST_BYTES_MAX
            if too_long and shard.state == ShardState.SERVING:  # if this very entry has frozen it, the list has to stay
                self._drop(view, shard)

    def range_deleted(self, view: Overlay, shard: Shard) -> None:
        """Drop the list of a shard that is served here, if it has one: nobody knows which keys were in the range."""
        if shard.number in self.lists:
            self._drop(view, shard)

    def config_taken(self, view: Overlay) -> None:
        """After a new configuration, drop the lists of changed keys whose importer doesn't own the shard any more.

        The list of a frozen shard stays.
        """
        for number, known in sorted(self.lists.items()):
            last, _, since = self._shards.owner(number)
            if number in self._shards.serving and (last, since) != (known.to_gid, known.config_num):
                self._drop(view, self._shards.here[number])

    def map_time_taken(self, view: Overlay, map_time_ms: int) -> None:
        """Drop the lists of changed keys for which no importer has asked in the last `LIST_IDLE_MS` of map time.

        The list of a frozen shard stays.
        """
        for number, known in sorted(self.lists.items()):
            if number in self._shards.serving and known.asked_ms + LIST_IDLE_MS < map_time_ms:
                self._drop(view, self._shards.here[number])

    def give_up(self, view: Overlay, numbers: Collection[int]) -> None:
        """Forget the lists of changed keys of these shards, since a configuration gives them up with their data."""
        for number in [number for number in self.lists if number in numbers]:
            self._forget(view, self._shards.here[number])

    def importers_lost(self, view: Overlay, gids: Collection[int], kept: Collection[int], revision: int) -> None:
        """Decide what becomes of the shards that are frozen for groups that are lost.

        This group serves those in `kept` again, and their next write gets a higher revision than `revision`. Any other
        is deleted: the lost group had it, and has handed it on.
        """
        for number, known in sorted(self.lists.items()):
            if known.to_gid not in gids or number in self._shards.serving:
                continue
            shard = self._shards.here[number]
            if number in kept:
                self._drop(view, shard)
                self._keyspace.resume_after_loss(shard, revision)
                self._shards.change(view, shard, ShardEvent.THAWED)
            else:
                self._forget(view, shard)
                self._shards.leave(view, shard, ShardEvent.RELEASED)

    # ---- commands

    def open_list(
        self, view: Overlay, number: int, to_gid: int, config_num: int, attempt: int, index: int, map_time_ms: int
    ) -> Result:
        """Begin to list which keys of the shard change while group `to_gid` copies it, and return [0, list id].

        The same attempt at the copy gets the same list again.
        """
        refusal = self.refusal(number, to_gid, config_num)
        if refusal is not None:
            return refusal
        shard = self._shards.serving[number]
        known = self.lists.get(number)
        if known is not None and known.is_for(to_gid, config_num) and attempt <= known.attempt:
            if attempt < known.attempt:
                return [LIST_LOST, known.attempt]
            self._keep(view, shard, known._replace(asked_ms=map_time_ms))
            return [OK, known.list_id]
        if known is not None:
            self._drop(view, shard)
        self._by_prefix[shard.prefix] = shard
        self._keep(view, shard, ExportList(to_gid, config_num, attempt, index, 0, 0, map_time_ms))
        return [OK, index]

    def ask(
        self, view: Overlay, number: int, to_gid: int, config_num: int, attempt: int, list_id: int, base_index: int
    ) -> Result:
        """Freeze the shard, so that group `to_gid` can copy the last changes and then serve it. Return [0].

        The same request gets [0] again. It is refused if the list of changed keys on which the copy is based is lost.
        """
        known = self.lists.get(number)
        frozen = known is not None and number not in self._shards.serving
        if not (frozen and known is not None and known.is_for(to_gid, config_num)):
            refusal = self.refusal(number, to_gid, config_num)
            if refusal is not None:
                return refusal
        if known is None or known.claim() != (to_gid, config_num, attempt, list_id) or base_index < list_id:
            return [LIST_LOST, attempt if known is None else known.attempt]
        if not frozen:
            shard = self._shards.here[number]
            self._shards.change(view, shard, ShardEvent.FROZEN)
            self._shards.history.left(number, shard.incarnation.config_num, config_num, to_gid)
        return [OK]

    def release(self, view: Overlay, number: int, to_gid: int, config_num: int) -> Result:
        """Delete a frozen shard that has arrived at its next owner, and return [0, whether it was still here].

        A release is acknowledged even if the shard is gone: the importer only sends it when it has the shard.
        """
        known = self.lists.get(number)
        if known is None or number in self._shards.serving or not known.is_for(to_gid, config_num):
            return [OK, False]
        shard = self._shards.here[number]
        self._forget(view, shard)
        self._shards.leave(view, shard, ShardEvent.RELEASED)
        return [OK, True]

    def refusal(self, number: int, to_gid: int, config_num: int) -> Result | None:
        """Return why the shard can't go to group `to_gid`, or can't go yet; None if it can.

        `config_num` is the configuration that gave the shard to that group. Even a replica whose state is old may
        answer. If it says Superseded or NotHolder, that stays true: a group that has handed a shard over doesn't get it
        back by the same configuration.
        """
        shards = self._shards
        if shards.config_num < config_num:
            return [UNAVAILABLE, f"group {shards.gid} has not applied configuration {config_num} yet"]
        last, _, since = shards.owner(number)
        if since > config_num:
            return [SUPERSEDED, since]
        if (last, since) != (to_gid, config_num) or to_gid == shards.gid:
            return bad_request(f"configuration {config_num} did not assign shard {number} to group {to_gid}")
        shard = shards.here.get(number)
        if shard is None:
            return [NOT_HOLDER, -1]
        if shard.state == ShardState.IMPORTING:
            return [BUSY, f"shard {number} is still migrating to group {shards.gid}"]
        if shard.state == ShardState.EXPORTING:
            return [NOT_HOLDER, self.lists[number].to_gid]
        return None

    # ---- reads

    def pull(self, engine: StorageEngine, number: int, claim: Claim, cursor: bytes) -> Page:
        """Return the next page of the shard's rows for the group that copies it.

        The page begins after the suffix `cursor`; rows are in the order of their suffixes. `claim` says which copy this
        is, as (to_gid, configuration number, attempt, list id). Raise ListLost unless exactly that list of changed keys
        is kept.
        """
        shard = self._claimed(number, claim)
        rows: list[list[bytes | None]] = []
        size_bytes = 0
        after_lists = shard.prefix + bytes((ord(KIND_TOUCHED) + 1,))
        start = shard.prefix + cursor + b"\x00" if cursor else shard.prefix
        for begin, end in (
            (start, shard.prefix + KIND_TOUCHED),
            (max(start, after_lists), prefix_end(shard.prefix)),
        ):
            if begin >= end:
                continue
            for key, row in engine.scan(begin, end):
                if len(rows) >= PAGE_ROWS_MAX or size_bytes >= PAGE_BYTES_MAX:
                    last_suffix, _ = rows[-1]
                    return rows, last_suffix
                rows.append([key[_PREFIX_BYTES:], row])
                size_bytes += len(key) - _PREFIX_BYTES + len(row)
        return rows, None

    def changes(self, engine: StorageEngine, number: int, claim: Claim, since: int, cursor: bytes) -> Page:
        """Return a page of the rows that entries after `since` have changed, as they are now; None for a deleted one.

        A group that has copied the whole shard asks for them. `claim` and `cursor` are as in `pull`. Raise ListLost as
        `pull` does.
        """
        shard = self._claimed(number, claim)
        rows: list[list[bytes | None]] = []
        size_bytes = 0
        _, _, _, list_id = claim
        list_prefix = shard.prefix + KIND_TOUCHED + pack_u64(list_id)
        start = list_prefix + cursor + b"\x00" if cursor else list_prefix
        last_suffix = cursor
        for examined, (key, stamp) in enumerate(engine.scan(start, prefix_end(list_prefix))):
            if examined >= PAGE_EXAMINED_MAX or len(rows) >= PAGE_ROWS_MAX or size_bytes >= PAGE_BYTES_MAX:
                return rows, last_suffix
            last_suffix = key[_PREFIX_BYTES + 1 + _ID_BYTES :]
            if unpack_u64(stamp) > since:
                row = engine.get(shard.prefix + last_suffix)
                rows.append([last_suffix, row])
                size_bytes += len(last_suffix) + len(row or b"")
        return rows, None

    def changed_rows(
        self, engine: StorageEngine, number: int, claim: Claim, since: int, cursor: bytes
    ) -> tuple[Page, list[int] | None]:
        """Return a page of `changes`, and for a frozen shard its `counters` followed by cluster time in ms."""
        page, counters = self.changes(engine, number, claim, since, cursor), self.counters(number)
        return page, None if counters is None else [*counters, self._shards.map_time_ms]

    def counters(self, number: int) -> list[Any] | None:
        """Return the counters that move with a frozen shard: [revision, last-delete revision, stamp floor in ms].

        None if the shard isn't frozen: then they may still change.
        """
        shard = self._shards.here.get(number)
        if shard is None or shard.state != ShardState.EXPORTING:
            return None
        return [shard.revision, shard.last_delete_revision, shard.stamp_floor_ms]

    def clock_ms(self, number: int) -> int:
        """Return the time at which the clock of a frozen shard has stopped, in ms. The shard's keys expire by it.

        It is 0 if no key in the shard expires, or if the shard isn't frozen.
        """
        shard = self._shards.here.get(number)
        return 0 if shard is None or shard.state != ShardState.EXPORTING else shard.clock_ms

    # ---- inside

    def _claimed(self, number: int, claim: Claim) -> Shard:
        known = self.lists.get(number)
        if known is None or known.claim() != claim:
            _, _, attempt, _ = claim
            raise errors.ListLost(attempt if known is None else known.attempt)
        return self._shards.here[number]

    def _forget(self, view: Overlay, shard: Shard) -> None:
        """Forget the shard's list of changed keys. The keys themselves are rows of the shard, and stay."""
        del self.lists[shard.number]
        del self._by_prefix[shard.prefix]
        view.delete(export_key(shard.number))

    def _keep(self, view: Overlay, shard: Shard, known: ExportList) -> None:
        self.lists[shard.number] = known
        view.put(export_key(shard.number), pack_export(known))

    def _drop(self, view: Overlay, shard: Shard) -> None:
        """Drop the shard's list of changed keys: from now on nobody notes which of its keys change."""
        self._forget(view, shard)
        lists = shard.prefix + KIND_TOUCHED
        view.delete_range(lists, prefix_end(lists))
