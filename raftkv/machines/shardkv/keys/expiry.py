"""The expiry index, which tells `Purge` when to check each expiring key. Only `Keyspace` changes it.

Expiry times refer only to the shard's clock (see `Shards`), which the timestamps of log entries advance. Once a key has
expired, every read finds it absent, whether or not its row has been purged. This happens in the same applied state on
every replica.

Each expiring key has an index row with the time of its next check, which is no later than its expiry. Writes never
remove index rows, so a plain write costs nothing extra. A key whose expiry is extended repeatedly has only one row.
`Purge` deletes the due keys that have expired, and schedules another check for the others.

The index also schedules the end of receipts and reply rows (`receipts.py`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftkv.machines.rows import expiry_key, prefix_end, split_expiry_key

if TYPE_CHECKING:
    from raftkv.machines.shardkv.shards import Shard, Shards
    from raftkv.storage.engine import Overlay

HELD_MS: Final = 1_000
"""When `Purge` finds an expired key that a prepared transaction holds, it checks the key again after this time."""


class ExpiryIndex:
    """The scheduled checks of the keys that expire, in the shards of one group."""

    def __init__(self, shards: Shards) -> None:
        self._shards = shards
        self._changes = 0

    @property
    def changes(self) -> int:
        """A counter that advances whenever `next_due` may return another time, also because a shard has arrived."""
        return self._changes + self._shards.changes

    def next_due(self) -> int | None:
        """Return when the next check is due, in ms of group time; None if no key expires."""
        shards = self._shards
        return min((at_ms - shards.serving[number].clock_ms for number, (at_ms, _) in shards.due.items()), default=None)

    def due_shards(self, time_ms: int) -> list[int]:
        """Return the shards with checks that are due by group time `time_ms`, the longest overdue first."""
        shards = self._shards
        due = [(at_ms - shards.serving[number].clock_ms, number) for number, (at_ms, _) in shards.due.items()]
        return [number for at_ms, number in sorted(due) if at_ms <= time_ms]

    def schedule(self, view: Overlay, shard: Shard, at_ms: int, key: bytes, row: bytes = b"") -> None:
        """Schedule a check of the key at `at_ms` of the shard's clock. The shard must be served here."""
        view.put(expiry_key(shard.expiry_prefix, at_ms, key), row)
        due = self._shards.due
        if shard.number not in due or (at_ms, key) < due[shard.number]:
            due[shard.number] = (at_ms, key)
            self._changes += 1

    def schedule_row(self, view: Overlay, shard: Shard, at_ms: int, suffix: bytes) -> None:
        """Like `schedule`, for the row whose engine key is the shard's prefix followed by `suffix`."""
        self.schedule(view, shard, at_ms, suffix, b"\x01")

    def take_due(self, view: Overlay, shard: Shard, rows_max: int) -> list[tuple[bytes, bytes, bool]]:
        """Return up to `rows_max` due checks as (index row's key, key or suffix, whether it is a suffix).

        The caller must delete these index rows.
        """
        due, clock_ms = self._shards.due, self._shards.clock_ms(shard)
        checks: list[tuple[bytes, bytes, bool]] = []
        if shard.number not in due:
            return checks
        # Start at the due key itself, not at its millisecond: the engine is slow to skip the deleted rows before it.
        start = expiry_key(shard.expiry_prefix, *due.pop(shard.number))
        for index_key, row in view.scan(start, prefix_end(shard.expiry_prefix)):
            at_ms, key = split_expiry_key(index_key)
            if at_ms > clock_ms or len(checks) == rows_max:
                due[shard.number] = (at_ms, key)
                break
            checks.append((index_key, key, row != b""))
        self._changes += 1
        return checks
