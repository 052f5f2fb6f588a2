"""Counts the keys and bytes of one shard in short steps, and finds its largest keys and hash tag, in bounded memory.

No iterator outlives a step, so the result is not a snapshot: each key counts as it was when the scan passed it.
The bytes include the shard's journals, because they migrate with it.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftkv.machines.collections.editor import generation_of
from raftkv.machines.rows import KIND_PAGE, owner_id, prefix_end
from raftkv.machines.shardkv.keys.keyspace import SKIPS_MAX, key_of, row_range
from raftkv.machines.slots import hash_tag
from raftkv.protocol.replies.inspection import LARGEST_KEYS, SizeReply
from raftkv.storage.engine import ScanHint
from raftkv.storage.read_plan import ReadPlan

if TYPE_CHECKING:
    from raftkv.machines.shardkv.keys.keyspace import Keyspace
    from raftkv.machines.shardkv.shards import Shard
    from raftkv.storage.engine import RowSource

STEP_BYTES: Final = 1 << 20
ROW_COST_BYTES: Final = 1 << 10
SKIP_COST_BYTES: Final = STEP_BYTES // SKIPS_MAX
SEEK_COST_BYTES: Final = 32 << 10
"""A step ends after STEP_BYTES, which take a few milliseconds. Rows, deleted rows and seeks count as so many bytes."""
TAGS_KEPT: Final = 256
"""A tag's size is underestimated by at most this fraction (1/256) of its shard."""


@dataclass(slots=True)
class _Tag:
    first_key: bytes
    is_exact: bool
    is_visible: bool = True
    keys: int = 0
    size_bytes: int = 0
    discount_bytes: int = 0


@dataclass(slots=True)
class _Collection:
    """A collection whose pages are being counted. Those in [start, end) remain."""

    key: bytes
    size_bytes: int
    start: bytes
    end: bytes


class Census:
    """One scan of a shard. `may_see` says whether the result may name a key."""

    def __init__(self, shard: Shard, keyspace: Keyspace, may_see: Callable[[bytes], bool]) -> None:
        self.shard = shard
        self._keyspace = keyspace
        self._may_see = may_see
        self._start: bytes | None = b""
        """The key at which the scan continues; None at its end."""
        self._collection: _Collection | None = None
        self._budget_bytes = 0
        self._keys = 0
        self._size_bytes = sum(rule.size_bytes for rule in shard.rules)
        self._largest: list[tuple[int, bytes]] = []
        """A min-heap of (bytes, key)."""
        self._tags: dict[bytes, _Tag] = {}
        self._has_dropped_tags = False

    @property
    def is_done(self) -> bool:
        return self._start is None

    @property
    def needs_rest(self) -> bool:
        return self._budget_bytes <= 0

    def plan_step(self) -> ReadPlan:
        plan, collection = ReadPlan(), self._collection
        values = row_range(self.shard, b"", self._start or b"", None)
        ranges = [values] if collection is None else [(collection.start, collection.end), values]
        plan.scans.append(ScanHint(ranges, STEP_BYTES // ROW_COST_BYTES, STEP_BYTES))
        return plan

    def step(self, engine: RowSource, is_cold: bool = False) -> None:
        """Scan until a step's budget is spent. If `is_cold`, return early for the next plan."""
        if self.needs_rest:
            self._budget_bytes = STEP_BYTES
        while self._budget_bytes > 0 and self._start is not None:
            if self._collection is None:
                self._scan_values(engine, self._start)
                if is_cold:  # only the next plan has a collection's pages
                    break
            else:
                self._scan_pages(engine, self._collection)

    def reply(self) -> SizeReply:
        reply = SizeReply(done=self.is_done, keys=self._keys, size_bytes=self._size_bytes, tag=None, largest=[])
        if self.is_done:
            largest = sorted(self._largest, reverse=True)
            reply["largest"] = [(key if self._may_see(key) else None, size_bytes) for size_bytes, key in largest]
            if self._tags:
                name = max(self._tags, key=lambda each: self._tags[each].size_bytes)
                tag = self._tags[name]
                is_visible = tag.is_visible and self._may_see(tag.first_key)  # a permission may have been revoked since
                reply["tag"] = name if is_visible else None, tag.keys, tag.size_bytes, tag.is_exact
        return reply

    def _charge_seek(self, skips: int) -> None:
        self._budget_bytes -= SEEK_COST_BYTES + skips * SKIP_COST_BYTES

    def _scan_values(self, engine: RowSource, start: bytes) -> None:
        shard, keyspace = self.shard, self._keyspace
        stop, skips = keyspace.reach(engine, shard, b"", start, None, SKIPS_MAX // 2)
        self._charge_seek(skips)
        for row_key, row in keyspace.rows(engine, shard, b"", start, stop):
            key = key_of(shard, row_key)
            self._budget_bytes -= ROW_COST_BYTES + len(key) + len(row)
            if keyspace.is_live(shard, row):
                found = keyspace.decode(shard, key, row)
                value = found.value or b""
                if found.kind and generation_of(value):
                    pages = shard.prefix + KIND_PAGE + owner_id(key, generation_of(value))
                    self._collection = _Collection(key, len(key) + len(value), pages, prefix_end(pages))
                else:
                    self._count(key, len(key) + len(value))
            if self._budget_bytes <= 0 or self._collection is not None:
                self._start = key + b"\0"
                return
        self._start = stop

    def _scan_pages(self, engine: RowSource, collection: _Collection) -> None:
        reached, skips = engine.reach(collection.start, collection.end, SKIPS_MAX // 2)
        self._charge_seek(skips)
        stop = reached or collection.end
        for row_key, page in engine.scan(collection.start, stop):
            collection.size_bytes += len(page)
            self._budget_bytes -= ROW_COST_BYTES + len(page)
            if self._budget_bytes <= 0:
                collection.start = row_key + b"\0"
                return
        collection.start = stop
        if stop == collection.end:
            self._count(collection.key, collection.size_bytes)
            self._collection = None

    def _count(self, key: bytes, size_bytes: int) -> None:
        self._keys += 1
        self._size_bytes += size_bytes
        if len(self._largest) < LARGEST_KEYS:
            heapq.heappush(self._largest, (size_bytes, key))
        else:
            heapq.heappushpop(self._largest, (size_bytes, key))
        name = hash_tag(key)
        if len(name) == len(key):
            return
        tag = self._tags.get(name)
        if tag is None:
            if len(self._tags) == 2 * TAGS_KEPT:
                self._drop_small_tags()
            tag = self._tags[name] = _Tag(key, not self._has_dropped_tags)
        tag.keys += 1
        tag.size_bytes += size_bytes
        tag.is_visible = tag.is_visible and self._may_see(key)

    def _drop_small_tags(self) -> None:
        """Misra and Gries' frequent-items summary, with weights. The discount lets a scattered tag outgrow old ones."""
        tags = self._tags
        names = sorted(tags, key=lambda name: tags[name].discount_bytes - tags[name].size_bytes)
        first_dropped = tags[names[TAGS_KEPT]]
        self._tags = {name: tags[name] for name in names[:TAGS_KEPT]}
        for tag in self._tags.values():
            tag.discount_bytes += first_dropped.size_bytes - first_dropped.discount_bytes
        self._has_dropped_tags = True
