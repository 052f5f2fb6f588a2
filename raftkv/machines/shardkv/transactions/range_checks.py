"""Validates the ranges that a transaction has scanned (docs/decisions/0031-ranges.md). This module must never write.

The keys that a scan found are in the transaction's read set, which covers their updates, deletion and expiry. Only
inserts remain. A logged commit finds them by counting again, which is deterministic. A transaction that writes nothing
isn't logged and takes no locks, so it must also detect an inserted key that was deleted. It searches the history.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftkv.machines.key_ranges import KeyRange
from raftkv.machines.shardkv.changes.history import KEY, KIND, LEFT, POSITION, SHARD, UNKNOWN
from raftkv.machines.shardkv.keys.keyspace import key_of
from raftkv.machines.shardkv.keys.ranges import prepared_writes
from raftkv.protocol.errors import Conflict, Locked
from raftkv.protocol.parts import Part
from raftkv.protocol.requests.reads import CheckRange

if TYPE_CHECKING:
    from raftkv.machines.shardkv.keys.keyspace import Keyspace
    from raftkv.machines.shardkv.placement import Placement
    from raftkv.machines.shardkv.shards import Shard, Shards
    from raftkv.storage.engine import Overlay

EXPIRED_ROWS_MAX: Final = 1_000
"""A command that would have to skip more expired keys fails with a conflict. They are purged soon."""
RECORDS_MAX: Final = 10_000
"""If the group has had more changes since a scan, they aren't searched, and count as a conflict."""


class RangeChecks:
    def __init__(self, shards: Shards, placement: Placement, keyspace: Keyspace) -> None:
        self._shards = shards
        self._placement = placement
        self._keyspace = keyspace

    # ---- for commits and votes

    def conflicts(self, view: Overlay, txid: bytes, parts: list[Part]) -> list[bytes]:
        """Return a key that invalidates one of the parts' ranges, or else its prefix; nothing if all are valid."""
        expired_left = EXPIRED_ROWS_MAX
        for part in parts:
            if not part.ranges:
                continue
            shard = self._shards.serving[part.shard]
            locked = self._locked_keys(shard, txid)
            read = {key for key, _ in part.reads}
            for prefix, low, high, count in part.ranges:
                keys = KeyRange(prefix, low, high)
                conflict = keys.first_of(locked)
                if conflict is None:
                    conflict, expired_left = self._recount(view, shard, txid, keys, count, read, expired_left)
                if conflict is not None:
                    return [conflict]
        return []

    def _locked_keys(self, shard: Shard, txid: bytes) -> list[bytes]:
        """Return the keys that other transactions are about to write, ascending. They may have no rows yet."""
        locks, now_ms = shard.locks, self._shards.cluster_time_ms
        written = [key for key, writer in locks.writers.items() if writer != txid]
        return sorted(written + [key for key in locks.explicit if locks.of_explicit(key, now_ms, txid) is not None])

    def _recount(
        self, view: Overlay, shard: Shard, txid: bytes, keys: KeyRange, count: int, read: set[bytes], expired_left: int
    ) -> tuple[bytes | None, int]:
        """Return the conflict unless the range has `count` live keys, and what remains of `expired_left`.

        An inserted key may be in the read set, because the transaction got it after the scan. So the count decides.
        """
        culprit = keys.prefix
        for row_key, row in self._keyspace.rows(view, shard, keys.prefix, keys.low, keys.high):
            key = key_of(shard, row_key)
            if self._keyspace.is_live(shard, row):
                count -= 1
                culprit = culprit if key in read else key
            elif self._is_expiry_in_doubt(shard, key, txid):
                return key, expired_left
            else:
                expired_left -= 1
            if count < 0 or expired_left < 0:
                return culprit, expired_left
        return (culprit if count else None), expired_left

    def _is_expiry_in_doubt(self, shard: Shard, key: bytes, txid: bytes) -> bool:
        """Whether a prepared transaction may have read the key's value, and so has to precede the expiry."""
        return shard.locks.of_prepared(key, txid) is not None

    # ---- for CHECK_RANGE

    def check(self, request: CheckRange) -> list[int]:
        """Return the shards that aren't served here. Raise Conflict if the range may have changed in another one.

        Raise WrongGroup unless the first shard is served here, or Locked.
        """
        self._placement.served(request.shard)
        serving = self._shards.serving
        served = [serving[number] for number in request.shards if number in serving]
        gid, read_in, position = request.origin
        # A position means nothing in another group's log, or in that of a lost group's successor.
        if gid != self._shards.gid or any(shard.incarnation.config_num > read_in for shard in served):
            raise Conflict([request.prefix])
        keys = KeyRange(request.prefix, request.low, request.high)
        changed = self._changed_key(keys, set(request.shards), position)
        if changed is not None:
            raise Conflict([changed])
        for shard in served:
            for key in prepared_writes(shard, keys.prefix, keys.low, keys.high):
                raise Locked(shard.locks.writers[key])
        return [number for number in request.shards if number not in serving]

    def _changed_key(self, keys: KeyRange, shards: set[int], position: int) -> bytes | None:
        """Return a key that has changed since `position`, the prefix if that is unknown, or None."""
        history, records_left = self._shards.history, RECORDS_MAX
        if history.floor == UNKNOWN or position < history.floor:
            return keys.prefix
        while records := history.since(position):
            records_left -= len(records)
            if records_left < 0:
                return keys.prefix
            for record in records:
                if record[SHARD] in shards and (record[KIND] >= LEFT or keys.holds(record[KEY])):
                    key: bytes = record[KEY]
                    return keys.prefix if record[KIND] >= LEFT else key
            position = records[-1][POSITION] + 1
        return None
