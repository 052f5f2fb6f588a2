"""Trails: while a continuous backup follows the cluster, each shard records the names of the rows that change.

A trail has no values, so recording needs no read. The follower later reads the named rows from a snapshot
(`trail_reads.py`). A *position* counts the bytes of a trail's items. For example:

    position 100   the follower has stored everything up to here
    position 104   after `put a 1`: the item "the value of a"
    position 108   after `put b 2`: the item "the value of b"
    position 112   after `delete a`: the item "the value of a"

A snapshot now gives "a is absent, b is 2, up to position 112". With the earlier increments, that is exactly the shard
in the snapshot. The follower stores it, and may then trim the trail up to 112.

The rules:

- Every entry that changes a value, a page or a receipt adds its items, or else ends the trail.
- A trail has all items from its *floor* to its end. Ending a trail moves the floor beyond the end, so that no reader
  can continue from an earlier position.
- A trail belongs to one *chain*. Chains begin in the order of their IDs, so a delayed command can't revive one.
- No result of another command depends on a trail, because salvage replays the log without them.

The rows, which migrate with the shard:

    w          the chain, the floor, and the size limit, which is 0 once the trail has ended
    w END      the items that end at this position: each is a u16 length and a row's key after the shard's prefix,
               or CLEARED, a u16 length, and the two bounds of a range of keys
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol, final

import msgpack

from raftkv.machines.commands.keys import SetTrail, TrimTrail
from raftkv.machines.results import OK, Result, bad_request
from raftkv.machines.rows import (
    KIND_PAGE,
    KIND_RECEIPT,
    KIND_TRAIL,
    KIND_VALUE,
    SHARD_PREFIX_BYTES,
    pack_u64,
    prefix_end,
    unpack_u64,
)
from raftkv.protocol.replies.trails import NO_CHAIN, chain_id

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, RowSource

# These are part of the state machine, so a change needs a new version (docs/internals/cluster-versions.md).
ROW_BYTES_MAX: Final = 8 * 1024
"""A row of items ends once it has this size, so that a reader that resumes within it reads little again."""
CLEARED: Final = b"-"
LENGTH_BYTES: Final = 2

_RECORDED_KINDS: Final = KIND_VALUE + KIND_PAGE + KIND_RECEIPT


@final
class Trail:
    """One shard's trail. It has ended if `bytes_max` is 0."""

    def __init__(self, chain: bytes = NO_CHAIN, floor: int = 0, bytes_max: int = 0, end: int = 0) -> None:
        self.chain = chain
        self.floor = floor
        self.bytes_max = bytes_max
        self.end = max(floor, end)

    def copy(self) -> Trail:
        return Trail(self.chain, self.floor, self.bytes_max, self.end)

    def continues(self, chain: bytes, position: int) -> bool:
        """Whether the trail has all changes since this position of this chain."""
        return self.bytes_max > 0 and chain == self.chain and self.floor <= position <= self.end


class Shard(Protocol):
    """What a trail needs of its shard (`../shards.py`)."""

    number: int
    prefix: bytes
    trail: Trail


@final
class Trails:
    """The trails of one group's shards."""

    def __init__(self) -> None:
        self.is_enabled = True
        """Salvage turns this off before it loads the machine."""
        self._recording: dict[bytes, Shard] = {}
        """The shards whose trails haven't ended, by their prefixes."""

    def clear(self) -> None:
        self._recording.clear()

    def load_shard(self, rows: Overlay | RowSource, shard: Shard) -> None:
        """Load the trail of a shard that is completely here."""
        header = rows.get(shard.prefix + KIND_TRAIL) if self.is_enabled else None
        if header is None:
            return
        chain, floor, bytes_max = msgpack.unpackb(header)
        last = next(rows.scan_back(*rows_after(shard, floor)), None) if bytes_max else None
        shard.trail = Trail(chain, floor, bytes_max, 0 if last is None else position_of(last[0]))
        if bytes_max:
            self._recording[shard.prefix] = shard

    def forget(self, shard: Shard) -> None:
        self._recording.pop(shard.prefix, None)

    def positions(self) -> list[tuple[int, bytes, int]]:
        """Return (shard, chain, end) of the trails that haven't ended."""
        return sorted([(shard.number, shard.trail.chain, shard.trail.end) for shard in self._recording.values()])

    # ---- recording

    def record(self, view: Overlay) -> None:
        """Add the items of an entry. Call this at its end, but before the change lists note the new rows."""
        if not self._recording:
            return
        items: dict[bytes, list[bytes]] = {}
        for start, end in view.range_deletes:  # the entry's earlier changes in the range are gone from `view`
            prefix = start[:SHARD_PREFIX_BYTES]
            if prefix in self._recording and start.startswith(prefix + KIND_VALUE):
                items.setdefault(prefix, []).append(_cleared(prefix + KIND_VALUE, start, end))
        keys = [
            key for key in view.changes if len(key) > SHARD_PREFIX_BYTES and key[SHARD_PREFIX_BYTES] in _RECORDED_KINDS
        ]
        keys.sort()
        for key in keys:
            prefix = key[:SHARD_PREFIX_BYTES]
            if prefix in items:
                items[prefix].append(key[SHARD_PREFIX_BYTES:])
            elif prefix in self._recording:
                items[prefix] = [key[SHARD_PREFIX_BYTES:]]
        for prefix, of_shard in items.items():
            self._append(view, self._recording[prefix], of_shard)

    def _append(self, view: Overlay, shard: Shard, items: list[bytes]) -> None:
        trail = shard.trail
        pieces: list[bytes] = []
        size_bytes, items_left = 0, len(items)
        for item in items:
            pieces.append(_length_of(item))
            pieces.append(item)
            size_bytes += LENGTH_BYTES + len(item)
            items_left -= 1
            if size_bytes >= ROW_BYTES_MAX or not items_left:
                trail.end += size_bytes
                view.put(_row_key(shard, trail.end), b"".join(pieces))
                pieces, size_bytes = [], 0
        if trail.end - trail.floor > trail.bytes_max:
            self.end(view, shard)

    # ---- commands and events

    def set(self, view: Overlay, shard: Shard, command: SetTrail) -> Result:
        """Return [0, the floor], which is where a new trail begins."""
        if command.chain < shard.trail.chain:
            return bad_request(f"shard {shard.number} has been given a later chain, or was thawed after a loss")
        if command.chain > shard.trail.chain:
            self._restart(view, shard, command.chain, command.bytes_max)
        return [OK, shard.trail.floor]

    def trim(self, view: Overlay, shard: Shard, command: TrimTrail) -> Result:
        """Return [0, the floor]. A migration continues: its change list misses only rows that are below the floor."""
        if shard.trail.continues(command.chain, command.position):
            shard.trail.floor = command.position
            self._save(view, shard)
        return [OK, shard.trail.floor]

    def end(self, view: Overlay, shard: Shard) -> None:
        """End the shard's trail, if it has one, and delete its items."""
        if shard.trail.bytes_max:
            self._restart(view, shard, shard.trail.chain, 0)

    def thawed(self, view: Overlay, shard: Shard, cluster_time_ms: int) -> None:
        """End the trail of a shard that returns to an earlier state. A chain that the lost group knew can't begin."""
        self._restart(view, shard, max(shard.trail.chain, chain_id(cluster_time_ms + 1)), 0)

    def arrived(self, view: Overlay, shard: Shard) -> None:
        """Delete the items that the source trimmed after they had been copied."""
        if shard.trail.chain:
            self._save(view, shard)

    def _restart(self, view: Overlay, shard: Shard, chain: bytes, bytes_max: int) -> None:
        shard.trail = Trail(chain, shard.trail.end + 1, bytes_max)
        self._save(view, shard)
        if bytes_max and self.is_enabled:
            self._recording[shard.prefix] = shard
        else:
            self.forget(shard)

    def _save(self, view: Overlay, shard: Shard) -> None:
        """Store the header, and delete the items below the floor."""
        trail = shard.trail
        view.delete_range(_row_key(shard, 0), _row_key(shard, trail.floor + 1))
        view.put(shard.prefix + KIND_TRAIL, msgpack.packb([trail.chain, trail.floor, trail.bytes_max]))


def rows_after(shard: Shard, position: int) -> tuple[bytes, bytes]:
    """Return the engine's range of the rows that have the items from `position` on."""
    return _row_key(shard, position + 1), prefix_end(shard.prefix + KIND_TRAIL)


def position_of(row_key: bytes) -> int:
    """Return the position at which a row's items end."""
    return unpack_u64(row_key[SHARD_PREFIX_BYTES + len(KIND_TRAIL) :])


def _row_key(shard: Shard, end: int) -> bytes:
    return shard.prefix + KIND_TRAIL + pack_u64(end)


def _cleared(base: bytes, start: bytes, end: bytes) -> bytes:
    """Return the item of a range of value rows. An empty upper bound stands for none."""
    low, high = start[len(base) :], end[len(base) :] if end.startswith(base) else b""
    return CLEARED + _length_of(low) + low + high


def _length_of(item: bytes) -> bytes:
    return len(item).to_bytes(LENGTH_BYTES)
