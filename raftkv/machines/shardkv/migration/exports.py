"""The source side of a shard migration: the commands and reads that hand a shard to the destination group.

Copying a large shard takes minutes, and clients can't wait that long. So the source keeps serving the shard during the
copy, records which keys change meanwhile, and freezes the shard only while the destination fetches the last of those.

    Serving ── ExportList ──> Serving, with a change list ── FreezeShard ──> Exporting ── ExportRelease ──> Absent

For example, configuration 5 assigns shard 3, with the keys `a` and `b`, to group 2. The source's log then reads:

    entry 100   `ExportList` starts a *change list* with the ID 100. Group 2 copies both keys (`pull`).
    entry 120   A client overwrites `a`. The list records that `a` changed at 120.
                Group 2 requests the changes since 100 (`changes`), and gets the current row of `a`.
    entry 130   A client deletes `b`. The list records that `b` changed at 130.
    entry 140   `FreezeShard`, the handoff request, freezes the shard. Group 2 requests the changes since 120, learns
                that `b` is deleted, and begins to serve the shard.
    entry 150   `ExportRelease` deletes the source's copy.

If the source had logged a configuration 6 that assigns the shard to group 4 before entry 140, it would have dropped the
list, rejected the `FreezeShard` as superseded, and continued to serve the shard.

The rules:

- From `ExportList` on, the list records every changed key of the shard with the index of the entry that changed it,
  including deletes and rows of all kinds. A destination that has copied the rows from a state at or after the
  `ExportList` can therefore fetch all later changes.
- If the list is lost, `FreezeShard` is rejected and freezes nothing. A configuration alone must never freeze a shard.
- The source keeps the frozen shard until the destination has stored it durably and confirms with `ExportRelease`. A
  frozen shard must never be dropped without that release.
- The source checks a destination's command against the ownership history when it applies the command. In the latest
  configuration that the source has logged, the destination must be the shard's last owner, and must have been assigned
  the shard by exactly the configuration that the command specifies. A shard that was frozen for one group therefore
  can't be frozen for another, and a `FreezeShard` that was once rejected as superseded is never granted.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from raftkv.machines.commands.migration import ExportList, ExportRelease, FreezeShard, Row
from raftkv.machines.results import BUSY, LIST_LOST, NOT_HOLDER, OK, SUPERSEDED, UNAVAILABLE, Result, bad_request
from raftkv.machines.rows import (
    KIND_CHANGE_LIST,
    META_END,
    META_PREFIX,
    SHARD_PREFIX_BYTES,
    ChangeList,
    Claim,
    export_key,
    pack_export,
    pack_u64,
    prefix_end,
    unpack_export,
    unpack_u64,
)
from raftkv.machines.shard_states import ShardEvent, ShardState
from raftkv.machines.shardkv.migration.recent_changes import RecentChanges
from raftkv.machines.shardkv.shards import META_KEY_BYTES, Shard, Shards
from raftkv.protocol import errors
from raftkv.protocol.cluster_versions import MIGRATION_VERSION
from raftkv.storage.engine import ScanHint
from raftkv.storage.read_plan import VALUE, ReadPlan

if TYPE_CHECKING:
    from raftkv.machines.shardkv.keys.keyspace import Keyspace
    from raftkv.storage.engine import Overlay, RowSource, StorageEngine

# These bounds are part of the state machine, so a change needs a new version (docs/internals/cluster-versions.md).
CHANGE_LIST_ROWS_MAX: Final = 1_000_000
CHANGE_LIST_BYTES_MAX: Final = 128 * 1024 * 1024
"""The maximum number and total size of the keys in a change list. Beyond either limit the list is dropped, and the
destination copies the whole shard again."""
LONG_CHANGE_LIST_ROWS_MAX: Final = 100_000_000
LONG_CHANGE_LIST_BYTES_MAX: Final = 8 << 30
"""The same limits from cluster version 3 on. A busy shard of many gigabytes exceeds the others before it is copied."""
CHANGE_LIST_IDLE_MS: Final = 600_000
"""A change list is dropped unless the destination renews it within this cluster time. It does so every few minutes."""
PAGE_ROWS_MAX: Final = 1_000
PAGE_BYTES_MAX: Final = 64 * 1024
"""The size at which a page of copied rows is full. Pages are small so that clients are served between them."""
PAGE_EXAMINED_MAX: Final = 4_000
"""How many keys one page examines at most. Deleted keys that aren't compacted yet, and change list keys whose last
change the destination already has, take time but are not returned."""
RECENT_BYTES_MAX: Final = 32 << 20
"""The memory that the `RecentChanges` of all change lists share."""

_ID_BYTES: Final = 8

Page = tuple[list[Row], bytes | None]
"""The rows of a page, and the cursor of the next page or None."""


class Exports:
    """The source's state of outgoing migrations: change lists and frozen shards."""

    def __init__(self, shards: Shards, keyspace: Keyspace) -> None:
        self._shards = shards
        self._keyspace = keyspace
        self.change_lists: dict[int, ChangeList] = {}
        self._by_prefix: dict[bytes, Shard] = {}
        self._recent: dict[int, RecentChanges] = {}

    def load(self, engine: StorageEngine | None) -> None:
        """Load the change lists from the engine, replacing those in memory. Call this after `Shards.load`."""
        self.change_lists.clear()
        self._by_prefix.clear()
        self._recent.clear()
        if engine is None:
            return
        for key, row in engine.scan(META_PREFIX, META_END):
            if key[META_KEY_BYTES:] == b"x":
                shard = self._shards.here[int.from_bytes(key[1:META_KEY_BYTES])]
                self.change_lists[shard.number] = unpack_export(row)
                self._by_prefix[shard.prefix] = shard

    # ---- maintaining the change lists

    def note_changes(self, view: Overlay, index: int) -> None:
        """Record the keys that entry `index` has changed in the change lists. Call this at the end of each entry."""
        if not self.change_lists:
            return
        changed: dict[bytes, list[bytes]] = {prefix: [] for prefix in self._by_prefix}
        for key in view.changes:
            keys = changed.get(key[:SHARD_PREFIX_BYTES])
            if keys is not None and key[SHARD_PREFIX_BYTES : SHARD_PREFIX_BYTES + 1] != KIND_CHANGE_LIST:
                keys.append(key)
        for prefix, keys in changed.items():
            self._note(view, self._by_prefix[prefix], keys, index)

    def _note(self, view: Overlay, shard: Shard, keys: list[bytes], index: int) -> None:
        recent = self._recent.get(shard.number)
        if recent is None:
            recent = self._recent[shard.number] = RecentChanges(index - 1)
        if not keys:
            return
        change_list = self.change_lists[shard.number]
        rows, size_bytes = change_list.rows, change_list.size_bytes
        list_prefix, changed_at = shard.prefix + KIND_CHANGE_LIST + pack_u64(change_list.list_id), pack_u64(index)
        for key in keys:
            suffix = key[SHARD_PREFIX_BYTES:]
            if view.get(list_prefix + suffix) is None:
                rows, size_bytes = rows + 1, size_bytes + len(suffix)
            view.put(list_prefix + suffix, changed_at)
            recent.note(suffix, len(view.changes[key] or b""), index)
        recent.evict(RECENT_BYTES_MAX // len(self._recent))
        if rows > change_list.rows:
            self._save(view, shard, change_list._replace(rows=rows, size_bytes=size_bytes))
        if self._shards.cluster_version >= MIGRATION_VERSION:
            too_long = rows > LONG_CHANGE_LIST_ROWS_MAX or size_bytes > LONG_CHANGE_LIST_BYTES_MAX
        else:
            too_long = rows > CHANGE_LIST_ROWS_MAX or size_bytes > CHANGE_LIST_BYTES_MAX
        if too_long and shard.state == ShardState.SERVING:  # a shard that this entry froze keeps its list
            self._drop(view, shard)

    def range_deleted(self, view: Overlay, shard: Shard) -> None:
        """Drop a served shard's change list, if it has one, because the keys of a range delete are unknown."""
        if shard.number in self.change_lists:
            self._drop(view, shard)

    def on_config(self, view: Overlay) -> None:
        """Drop the change lists whose destination no longer owns the shard in the new configuration.

        A frozen shard keeps its change list.
        """
        for number, change_list in sorted(self.change_lists.items()):
            last, _, since = self._shards.owner(number)
            if number in self._shards.serving and (last, since) != (change_list.to_gid, change_list.config_num):
                self._drop(view, self._shards.here[number])

    def on_cluster_time(self, view: Overlay, cluster_time_ms: int) -> None:
        """Drop the change lists that weren't renewed in the last `CHANGE_LIST_IDLE_MS` of cluster time.

        A frozen shard keeps its change list.
        """
        for number, change_list in sorted(self.change_lists.items()):
            if number in self._shards.serving and change_list.renewed_ms + CHANGE_LIST_IDLE_MS < cluster_time_ms:
                self._drop(view, self._shards.here[number])

    def discard(self, view: Overlay, numbers: Collection[int]) -> None:
        """Forget the change lists of these shards, which a configuration discards with their data."""
        for number in [number for number in self.change_lists if number in numbers]:
            self._forget(view, self._shards.here[number])

    def on_destinations_lost(self, view: Overlay, gids: Collection[int], kept: Collection[int], revision: int) -> None:
        """Thaw or delete the shards that are frozen for groups that were declared lost.

        This group serves those in `kept` again, and their next write gets a higher revision than `revision`. The others
        are deleted, because the lost group had received them and handed them off to another group.
        """
        for number, change_list in sorted(self.change_lists.items()):
            if change_list.to_gid not in gids or number in self._shards.serving:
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

    def start_change_list(self, view: Overlay, command: ExportList, index: int, cluster_time_ms: int) -> Result:
        """Return [0, list ID]. A repeated request of the same attempt renews the list, and gets the same ID."""
        number, to_gid, config_num, attempt = command.shard, command.to_gid, command.config_num, command.attempt
        refusal = self.refusal(number, to_gid, config_num)
        if refusal is not None:
            return refusal
        shard = self._shards.serving[number]
        change_list = self.change_lists.get(number)
        if change_list is not None and change_list.is_for(to_gid, config_num) and attempt <= change_list.attempt:
            if attempt < change_list.attempt:
                return [LIST_LOST, change_list.attempt]
            self._save(view, shard, change_list._replace(renewed_ms=cluster_time_ms))
            return [OK, change_list.list_id]
        if change_list is not None:
            self._drop(view, shard)
        self._by_prefix[shard.prefix] = shard
        self._save(view, shard, ChangeList(to_gid, config_num, attempt, index, 0, 0, cluster_time_ms))
        return [OK, index]

    def freeze(self, view: Overlay, command: FreezeShard) -> Result:
        """Execute a handoff request, and return [0], also for a duplicate.

        The request is rejected if the change list on which the destination's copy is based is lost.
        """
        number, to_gid, config_num = command.shard, command.to_gid, command.config_num
        change_list = self.change_lists.get(number)
        frozen = change_list is not None and number not in self._shards.serving
        if not (frozen and change_list is not None and change_list.is_for(to_gid, config_num)):
            refusal = self.refusal(number, to_gid, config_num)
            if refusal is not None:
                return refusal
        claim = to_gid, config_num, command.attempt, command.list_id
        if change_list is None or change_list.claim() != claim or command.base_index < command.list_id:
            return [LIST_LOST, command.attempt if change_list is None else change_list.attempt]
        if not frozen:
            shard = self._shards.here[number]
            self._shards.change(view, shard, ShardEvent.FROZEN)
            self._shards.history.left(number, shard.incarnation.config_num, config_num, to_gid)
        return [OK]

    def release(self, view: Overlay, command: ExportRelease) -> Result:
        """Return [0, whether the shard was still here].

        A release succeeds even if the shard is gone, because the destination sends it only once it has the shard.
        """
        number, to_gid, config_num = command.shard, command.to_gid, command.config_num
        change_list = self.change_lists.get(number)
        if change_list is None or number in self._shards.serving or not change_list.is_for(to_gid, config_num):
            return [OK, False]
        shard = self._shards.here[number]
        self._forget(view, shard)
        self._shards.leave(view, shard, ShardEvent.RELEASED)
        return [OK, True]

    def refusal(self, number: int, to_gid: int, config_num: int) -> Result | None:
        """Return why the shard can't migrate to group `to_gid`, now or ever; None if it can.

        `config_num` is the configuration that assigned the shard to that group. Even a stale replica may answer.
        Superseded and NotHolder are permanent: a group that has handed a shard off never gets it back in the same
        configuration.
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
            return [NOT_HOLDER, self.change_lists[number].to_gid]
        return None

    # ---- reads

    def pull(self, engine: StorageEngine, number: int, claim: Claim, cursor: bytes) -> Page:
        """Return the next page of the shard's rows for the destination.

        Rows are ordered by suffix, and the page begins after the suffix `cursor`. Raise ListLost unless the shard's
        change list is exactly the one that `claim` identifies.
        """
        shard = self._claimed_shard(number, claim)
        rows: list[Row] = []
        size_bytes = 0
        for begin, end in _pulled_ranges(shard, cursor):
            stop = engine.reach(begin, end, PAGE_EXAMINED_MAX).stop
            for key, row in engine.scan(begin, end if stop is None else stop + b"\x00"):
                if len(rows) >= PAGE_ROWS_MAX or size_bytes >= PAGE_BYTES_MAX:
                    last_suffix, _ = rows[-1]
                    return rows, last_suffix
                rows.append((key[SHARD_PREFIX_BYTES:], row))
                size_bytes += len(key) - SHARD_PREFIX_BYTES + len(row)
            if stop is not None:
                return rows, stop[SHARD_PREFIX_BYTES:]
        return rows, None

    def changes(self, engine: StorageEngine, number: int, claim: Claim, since: int, cursor: bytes) -> Page:
        """Return a page of the current rows of the keys that changed after entry `since`; None for a deleted row.

        The destination requests these after it has copied the whole shard. `claim`, `cursor` and ListLost are as in
        `pull`.
        """
        shard = self._claimed_shard(number, claim)
        rows: list[Row] = []
        size_bytes = 0
        last_suffix = cursor
        for examined, (suffix, is_wanted) in enumerate(self._listed(engine, shard, since, cursor)):
            if examined >= PAGE_EXAMINED_MAX or len(rows) >= PAGE_ROWS_MAX or size_bytes >= PAGE_BYTES_MAX:
                return rows, last_suffix
            last_suffix = suffix
            if is_wanted:
                row = engine.get(shard.prefix + suffix)
                rows.append((suffix, row))
                size_bytes += len(suffix) + len(row or b"")
        return rows, None

    def plan_page(self, number: int, since: int, cursor: bytes) -> ReadPlan:
        """Predict the reads of `changes`, or of `pull` if `since` is 0."""
        plan, shard = ReadPlan((), VALUE, PAGE_BYTES_MAX), self._shards.here.get(number)
        if shard is not None and since:
            plan.steps.append(partial(self._add_changed, plan, shard, since, cursor))
        elif shard is not None:
            plan.scans.append(ScanHint(_pulled_ranges(shard, cursor), PAGE_ROWS_MAX, PAGE_BYTES_MAX))
        return plan

    def _add_changed(self, plan: ReadPlan, shard: Shard, since: int, cursor: bytes, rows: RowSource) -> None:
        if shard.number in self.change_lists:
            listed = islice(self._listed(rows, shard, since, cursor), PAGE_ROWS_MAX)
            plan.rows.extend([shard.prefix + suffix for suffix, is_wanted in listed if is_wanted])

    def _listed(self, engine: RowSource, shard: Shard, since: int, cursor: bytes) -> Iterator[tuple[bytes, bool]]:
        """Yield change list keys above `cursor`, ascending, and whether each changed after entry `since`.

        Those that didn't may be left out.
        """
        recent = self._recent.get(shard.number)
        if recent is not None and since >= recent.floor:
            for suffix in recent.after(since, cursor):
                yield suffix, True
            return
        list_prefix = shard.prefix + KIND_CHANGE_LIST + pack_u64(self.change_lists[shard.number].list_id)
        start = list_prefix + cursor + b"\x00" if cursor else list_prefix
        for key, changed_at in engine.scan(start, prefix_end(list_prefix)):
            yield key[SHARD_PREFIX_BYTES + 1 + _ID_BYTES :], unpack_u64(changed_at) > since

    def changed_rows(
        self, engine: StorageEngine, number: int, claim: Claim, since: int, cursor: bytes
    ) -> tuple[Page, list[int] | None]:
        """Return a page of `changes`, and for a frozen shard its `counters` followed by cluster time in ms."""
        page, counters = self.changes(engine, number, claim, since, cursor), self.counters(number)
        return page, None if counters is None else [*counters, self._shards.cluster_time_ms]

    def counters(self, number: int) -> list[Any] | None:
        """Return the counters that migrate with a frozen shard: [revision, last-delete revision, minimum timestamp].

        Return None if the shard isn't frozen, because they may still change.
        """
        shard = self._shards.here.get(number)
        if shard is None or shard.state != ShardState.EXPORTING:
            return None
        return [shard.revision, shard.last_delete_revision, shard.min_timestamp_ms]

    def changed_bytes(self, number: int) -> int:
        """Return a counter of the bytes that were written to a shard with a change list."""
        recent = self._recent.get(number)
        return 0 if recent is None else recent.changed_bytes

    def clock_ms(self, number: int) -> int:
        """Return the time, in ms, at which a frozen shard's clock has stopped. The shard's keys expire by this clock.

        It is 0 if no key in the shard expires, or if the shard isn't frozen.
        """
        shard = self._shards.here.get(number)
        return 0 if shard is None or shard.state != ShardState.EXPORTING else shard.clock_ms

    # ---- helpers

    def _claimed_shard(self, number: int, claim: Claim) -> Shard:
        change_list = self.change_lists.get(number)
        if change_list is None or change_list.claim() != claim:
            _, _, attempt, _ = claim
            raise errors.ListLost(attempt if change_list is None else change_list.attempt)
        return self._shards.here[number]

    def _forget(self, view: Overlay, shard: Shard) -> None:
        """Forget the shard's change list. Its keys are rows of the shard, and remain until the shard is deleted."""
        del self.change_lists[shard.number]
        del self._by_prefix[shard.prefix]
        self._recent.pop(shard.number, None)
        view.delete(export_key(shard.number))

    def _save(self, view: Overlay, shard: Shard, change_list: ChangeList) -> None:
        self.change_lists[shard.number] = change_list
        view.put(export_key(shard.number), pack_export(change_list))

    def _drop(self, view: Overlay, shard: Shard) -> None:
        """Delete the shard's change list with its keys, and stop recording changes."""
        self._forget(view, shard)
        lists = shard.prefix + KIND_CHANGE_LIST
        view.delete_range(lists, prefix_end(lists))


def _pulled_ranges(shard: Shard, cursor: bytes) -> list[tuple[bytes, bytes]]:
    """Return the ranges of a shard's rows after the suffix `cursor`, without its change list."""
    lists = shard.prefix + KIND_CHANGE_LIST
    start = shard.prefix + cursor + b"\x00" if cursor else shard.prefix
    ranges = [(start, lists), (max(start, prefix_end(lists)), prefix_end(shard.prefix))]
    return [(begin, end) for begin, end in ranges if begin < end]
