"""Turns rows of a shard into `Changes`: those that its trail names, or for a restore all of them.

The rows must come from one state, such as a snapshot's. Locks and expiry are ignored. Pages that belong to no
collection in that state are left out, because a restore drops a generation when its value row is replaced.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final, final

from msgspec.msgpack import encode

from raftkv.machines.rows import (
    KIND_OWNER,
    KIND_PAGE,
    KIND_RECEIPT,
    KIND_VALUE,
    SHARD_PREFIX_BYTES,
    from_bytes,
    prefix_end,
    split_page_suffix,
)
from raftkv.machines.shardkv.changes.trails import CLEARED, LENGTH_BYTES, position_of, rows_after
from raftkv.machines.users import table_number
from raftkv.protocol.errors import BadRequest
from raftkv.protocol.replies.trails import Changes, Pages

if TYPE_CHECKING:
    from raftkv.machines.shardkv.keys.collection_rows import CollectionRows
    from raftkv.machines.shardkv.shards import Shard, Shards
    from raftkv.protocol.requests.reads import ReadTrails
    from raftkv.storage.engine import RowSource

REPLY_BYTES_MAX: Final = 512 * 1024
"""A reply ends with the row that reaches this size."""


@final
class Collector:
    """Collects rows of one shard in `changes`. `size_bytes` is their size."""

    def __init__(self, collections: CollectionRows, rows: RowSource, shard: Shard) -> None:
        self._collections = collections
        self._rows = rows
        self._shard = shard
        self._keys: dict[bytes, bytes | None] = {}
        """The key of each owner ID that was looked up; None for an orphan."""
        self.changes = Changes()
        self.size_bytes = 0

    def add(self, suffix: bytes, row: bytes | None) -> None:
        """Add a value, a page or a receipt. `suffix` is the row's key after the shard's prefix."""
        self.size_bytes += len(suffix) + (0 if row is None else len(row))
        if suffix.startswith(KIND_VALUE):
            self.changes.values[suffix[1:]] = row
        elif suffix.startswith(KIND_RECEIPT):
            self.changes.receipts[suffix[1:]] = row
        else:
            owner, generation, number = split_page_suffix(suffix)
            if owner not in self._keys:
                key = self._keys[owner] = self._collections.key_of(self._rows, self._shard, owner)
                if key is not None:
                    self.changes.pages[key] = Pages(generation, {})
            if (key := self._keys[owner]) is not None:
                self.changes.pages[key].rows[number] = row
                self.size_bytes += len(key)  # a restore sends the key with each page

    def add_cleared(self, item: bytes) -> None:
        start = len(CLEARED) + LENGTH_BYTES
        middle = start + from_bytes(item[len(CLEARED) : start])
        self.changes.cleared.append((item[start:middle], item[middle:] or None))


def items_from(rows: RowSource, shard: Shard, position: int) -> Iterator[bytes]:
    """Yield the items of the shard's trail from `position` on; none unless an item begins there."""
    for row_key, row in rows.scan(*rows_after(shard, position)):
        at, skipped = 0, position - (position_of(row_key) - len(row))
        while at < len(row):
            start = at + LENGTH_BYTES
            end = start + (row[at] << 8 | row[at + 1])
            if at >= skipped:
                yield row[start:end]
            elif end > skipped:
                return
            at = end


def read_trails(shards: Shards, collections: CollectionRows, rows: RowSource, request: ReadTrails) -> list[Any]:
    """Return a `TrailPages` in wire form. A row that the page names several times is read once."""
    pages: list[list[Any]] = []
    broken: list[int] = []
    rules: set[tuple[bytes, int]] = set()
    trail_bytes_left, bytes_left = request.trail_bytes_max, REPLY_BYTES_MAX
    for number, position in request.positions:
        shard = shards.serving.get(number)
        if shard is None or not shard.trail.continues(request.chain, position):
            broken.append(number)
            continue
        rules.update([(rule.prefix, rule.keep_ms) for rule in shard.rules])
        encoded = b""
        if position < shard.trail.end and trail_bytes_left > 0 and bytes_left > 0:
            collector, seen = Collector(collections, rows, shard), set[bytes]()
            for item in items_from(rows, shard, position):
                if item.startswith(CLEARED):
                    collector.add_cleared(item)
                elif item not in seen:
                    seen.add(item)
                    collector.add(item, rows.get(shard.prefix + item))
                position += LENGTH_BYTES + len(item)
                trail_bytes_left -= LENGTH_BYTES + len(item)
                if trail_bytes_left <= 0 or collector.size_bytes >= bytes_left:
                    break
            if not seen and not collector.changes.cleared:
                raise BadRequest(f"no item of the trail of shard {number} begins at position {position}")
            bytes_left -= collector.size_bytes
            encoded = encode(collector.changes)
        pages.append([number, position, shard.trail.end, max(0, shards.clock_ms(shard)), encoded])
    return [pages, broken, table_number(rows), sorted(rules)]


def named_rows(rows: RowSource, shard: Shard, position: int, trail_bytes_max: int) -> list[bytes]:
    """Return the engine keys of the rows that so many bytes of the trail name, and of their pages' owner rows."""
    keys: dict[bytes, None] = {}
    for item in items_from(rows, shard, position):
        if not item.startswith(CLEARED):
            keys[shard.prefix + item] = None
        if item.startswith(KIND_PAGE):
            owner, _, _ = split_page_suffix(item)
            keys[shard.prefix + KIND_OWNER + owner] = None
        trail_bytes_max -= LENGTH_BYTES + len(item)
        if trail_bytes_max <= 0:
            break
    return list(keys)


def all_rows(
    collections: CollectionRows, rows: RowSource, shard: Shard, after: bytes, rows_max: int, bytes_max: int
) -> Iterator[tuple[Changes, bytes]]:
    """Yield the shard's rows above the suffix `after` in parts, each with the suffix of its last row."""
    collector, count, last = Collector(collections, rows, shard), 0, b""
    for kind in (KIND_VALUE, KIND_RECEIPT, KIND_PAGE):
        start, end = shard.prefix + max(kind, after + b"\0"), prefix_end(shard.prefix + kind)
        for row_key, row in rows.scan(min(start, end), end):
            count, last = count + 1, row_key[SHARD_PREFIX_BYTES:]
            collector.add(last, row)
            if count == rows_max or collector.size_bytes >= bytes_max:
                yield collector.changes, last
                collector, count = Collector(collections, rows, shard), 0
    if count:
        yield collector.changes, last
