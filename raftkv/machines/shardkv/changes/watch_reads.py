"""Computes the reply to a watcher's poll from a group's history and applied state. This module must never write.

A reply never splits the changes of one revision of a shard, and never skips a matching change. If the history can't
guarantee that, the reply is GONE or RESET. `protocol/requests/watches.py` has the formats.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, final

from raftkv.machines.shard_states import ShardState
from raftkv.machines.shardkv.changes.history import (
    ARRIVED,
    CLEARED,
    DISCARDED,
    KEY,
    KIND,
    LEFT,
    POSITION,
    RESTORED,
    REVISION,
    SHARD,
    TTL_OR_GID,
    VALUE,
    Record,
)
from raftkv.machines.shardkv.keys.keyspace import SKIPS_MAX
from raftkv.protocol.limits import WATCH_REPLY_BYTES_MAX
from raftkv.protocol.replies.watches import CURRENT, GONE, PARTIAL, PUT, RESET, RESUMES, TTL, PollQuery
from raftkv.protocol.requests.reads import KEYS_ONLY

if TYPE_CHECKING:
    from raftkv.machines.shardkv.keys.keyspace import Keyspace
    from raftkv.machines.shardkv.shards import Shards
    from raftkv.storage.engine import StorageEngine

EXAMINED_MAX: Final = 4_096
LISTED_MAX: Final = 1_000
"""How many records one poll examines, and how many pairs it lists. Each takes about 2 ms."""
LISTED_COST: Final = EXAMINED_MAX // LISTED_MAX
REASONS: Final = {
    CLEARED: "a range of keys was flushed",
    DISCARDED: "the data of a shard was discarded",
    RESTORED: "a backup was restored",
}


@final
class Batch:
    """The fields of a reply.

    `position` is 0 if no record was examined. `cost` is the work that it took, in records. `is_due` says that the
    reply must not wait, even if it is empty. `is_complete` says that a read barrier can confirm it.
    """

    __slots__ = (
        "arrived", "changes", "cost", "is_complete", "is_due", "left", "left_bits", "pages", "position", "reason",
        "size_bytes", "status",
    )  # fmt: skip

    def __init__(self) -> None:
        self.status = CURRENT
        self.reason = ""
        self.position = 0
        self.changes: list[Record] = []
        self.left: list[list[int]] = []
        self.left_bits = 0
        self.arrived: list[list[int]] = []
        self.pages: list[list[Any]] = []
        self.size_bytes = 0
        self.cost = 0
        self.is_due = False
        self.is_complete = False

    def end_with(self, status: int, reason: str = "") -> None:
        """End at `position`. What has been collected is delivered first, and the next poll gets `status`."""
        self.is_due = True
        self.status, self.reason = (PARTIAL, "") if self.changes or self.left else (status, reason)


class WatchReads:
    """Answers the polls of one replica."""

    def __init__(self, shards: Shards, keyspace: Keyspace) -> None:
        self._shards = shards
        self._history = shards.history
        self._keyspace = keyspace

    def read(self, engine: StorageEngine, poll: PollQuery, skip_to: int, end: int, is_fresh: bool) -> Batch:
        """Return the reply to a poll. `engine` must hold the state at position `end`.

        The caller knows that nothing before `skip_to` concerns the poll. `is_fresh` says that a read barrier has
        passed since the client learned what the poll claims. Otherwise this replica may merely be behind.
        """
        batch = Batch()
        if not poll.shards:
            self._find_arrivals(batch, poll, is_fresh)
            return batch
        first = last = poll.position
        for position in poll.offsets.values():
            first, last = min(first, position), max(last, position)
        first = max(first, skip_to)
        if last > end:
            if is_fresh:
                batch.end_with(GONE)
        elif first < self._history.floor or not self._is_same_log(poll):
            batch.end_with(GONE)
        else:  # only now may a reply raise the cursor's `config_num`, on which `_is_same_log` relies
            self._find_arrivals(batch, poll, is_fresh)
            if not batch.is_due and self._collect(batch, poll, first, end):
                batch.position = end
                if poll.unlisted and not batch.left:
                    self._list(batch, engine, poll)
                batch.is_complete = not poll.awaited and (not poll.unlisted or len(batch.pages) > 0)
        return batch

    def _find_arrivals(self, batch: Batch, poll: PollQuery, is_fresh: bool) -> None:
        """Report the awaited shards that have arrived, or GONE if an arrival is no longer known.

        A source freezes a shard only after the destination has logged its import, which then ends with the arrival.
        """
        for number, config_num in poll.awaited:
            position = self._history.moves.get((ARRIVED, number, config_num))
            shard = self._shards.here.get(number)
            if position is not None:
                batch.arrived.append([number, position])
                batch.is_due = True
            elif shard is not None and shard.incarnation.config_num == config_num:
                if shard.state != ShardState.IMPORTING:
                    batch.end_with(GONE)
            elif is_fresh:
                batch.end_with(GONE)

    def _is_same_log(self, poll: PollQuery) -> bool:
        """Whether the position is from this group, and not from a lost one that had the same gid and log indexes.

        The successor of a lost group got all its shards by configurations that the poll can't know.
        """
        number = (len(poll.shards) - 1) * 8 + poll.shards[-1].bit_length() - 1
        shard = self._shards.here.get(number)
        if shard is not None and shard.incarnation.config_num <= poll.config_num:
            return True
        for kind, moved, config_num in self._history.moves:
            if kind != ARRIVED and moved == number and config_num <= poll.config_num:
                return True
        return False

    def _collect(self, batch: Batch, poll: PollQuery, position: int, end: int) -> bool:
        """Add the records from `position` on. Return False if the reply ends before `end`."""
        while position < end:
            records = self._history.since(position)
            if not records:
                break
            for record in records:
                position = record[POSITION]
                batch.cost += 1
                is_full = batch.cost > EXAMINED_MAX or batch.size_bytes > WATCH_REPLY_BYTES_MAX
                if is_full and not _continues(batch, record):
                    batch.end_with(PARTIAL)
                elif record[KIND] >= LEFT:
                    self._add_marker(batch, poll, record)
                elif poll.filter.matches(record[KEY]) and _follows(poll, record):
                    self._add_change(batch, poll, record)
                if batch.status != CURRENT:
                    batch.position = batch.position or position
                    return False
            position += 1
        return True

    def _add_change(self, batch: Batch, poll: PollQuery, record: Record) -> None:
        if batch.left:
            batch.end_with(PARTIAL)
            return
        value = record[VALUE]
        if poll.filter.flags & KEYS_ONLY and (record[KIND] == PUT or record[KIND] == TTL):
            value = None
        elif type(value) is int:
            value = self._history.large_value(record[POSITION])
            if value is None:
                while _continues(batch, record):
                    batch.position = batch.changes.pop()[POSITION]
                batch.end_with(GONE)
                return
        batch.changes.append(record if value is record[VALUE] else (*record[:VALUE], value, record[TTL_OR_GID]))
        batch.size_bytes += len(record[KEY]) + (0 if value is None else len(value))
        batch.is_due = True

    def _add_marker(self, batch: Batch, poll: PollQuery, record: Record) -> None:
        _, shard, config_num, kind, prefix, spared, gid = record
        if kind == ARRIVED:
            batch.is_due = True  # the client may have replaced this poll by one that awaits the shard
        elif not _follows(poll, record):
            return
        elif kind != LEFT:
            if kind != CLEARED or poll.filter.overlaps(prefix, spared):
                batch.end_with(RESET, REASONS[kind])
        elif batch.left_bits >> shard & 1:
            batch.end_with(PARTIAL)
        else:
            batch.left.append([shard, config_num, gid])
            batch.left_bits |= 1 << shard
            batch.is_due = True

    def _list(self, batch: Batch, engine: StorageEngine, poll: PollQuery) -> None:
        pairs_left, skips_left, prefix = LISTED_MAX, SKIPS_MAX, poll.filter.prefix
        for number, after_key in poll.unlisted:
            shard = self._shards.serving.get(number)
            if shard is None or not poll.follows(number):
                continue
            pairs: list[list[Any]] = []
            more: bool | bytes = False
            low = b"" if after_key is None else after_key + b"\x00"
            high = prefix + b"\x00" if poll.filter.is_exact else None
            if poll.filter.flags & RESUMES:
                stop, skips = self._keyspace.reach(engine, shard, prefix, low, high, skips_left)
                skips_left -= skips
                batch.cost += skips * EXAMINED_MAX // SKIPS_MAX
                if stop is not None:
                    more, high = stop, stop + b"\x00"
            for key, value, version, kind in self._keyspace.stored(engine, shard, prefix, low, high):
                if pairs and (pairs_left <= 0 or batch.size_bytes > WATCH_REPLY_BYTES_MAX):
                    more = True
                    break
                pairs.append([key, None if poll.filter.flags & KEYS_ONLY else value, version])
                if kind:
                    pairs[-1].append(kind)
                pairs_left -= 1
                batch.size_bytes += len(key) + len(value)
            batch.pages.append([number, pairs, more])
            batch.cost += LISTED_COST * (1 + len(pairs))
            batch.is_due = True
            if pairs_left <= 0 or skips_left <= 0 or batch.size_bytes > WATCH_REPLY_BYTES_MAX:
                break


def _follows(poll: PollQuery, record: Record) -> bool:
    shard: int = record[SHARD]
    position: int = record[POSITION]
    return poll.follows(shard) and position >= poll.offsets.get(shard, poll.position)


def _continues(batch: Batch, record: Record) -> bool:
    """Whether the record has the same shard and revision as the last change in the reply."""
    if not batch.changes or record[KIND] >= LEFT:
        return False
    last = batch.changes[-1]
    return bool(last[SHARD] == record[SHARD] and last[REVISION] == record[REVISION])
