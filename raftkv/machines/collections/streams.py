"""Streams: a tree whose entries are an ID and the packed fields. The last ID is kept even if its entry is removed."""

from __future__ import annotations

from typing import Any, Final, final

import msgpack

from raftkv.machines.collections import operations as op
from raftkv.machines.collections.operations import Operation
from raftkv.machines.collections.pages import Pages
from raftkv.machines.collections.tree import Tree
from raftkv.machines.collections.trimming import trim

_ID: Final = 16
_TIME: Final = 8
_LAST_POSSIBLE: Final = b"\xff" * _ID


@final
class Stream:
    """`last_id` is None while the stream doesn't exist."""

    __slots__ = ("_pages", "_tree", "last_id")

    def __init__(self, pages: Pages, tree: Tree, last_id: bytes | None) -> None:
        self._pages = pages
        self._tree = tree
        self.last_id = last_id

    def apply(self, operation: Operation) -> Any:
        number: int = operation[op.NUMBER]
        if number == op.STREAM_ADD:
            return self._add(operation)
        if number == op.STREAM_RANGE:
            _, first, last, is_reversed, count = operation
            return self._range(first, last, bool(is_reversed), count)
        if number == op.STREAM_REMOVE:
            return sum([self._remove(entry_id) for entry_id in operation[1:]])
        if number == op.STREAM_TRIM:
            _, length_max, id_min, limit = operation
            return self._trim(length_max, id_min, limit)
        if number == op.STREAM_LAST_ID:
            return self.last_id
        _, flags, last_id = operation
        return self._set_id(flags, last_id)

    def _add(self, operation: Operation) -> Any:
        flags: int
        entry_id: bytes
        _, flags, entry_id, length_max, id_min, limit = operation[: op.STREAM_FIELDS]
        if self.last_id is None and flags & op.ONLY_OLD:
            return None
        last = self.last_id or bytes(_ID)
        if last == _LAST_POSSIBLE:
            return op.IDS_EXHAUSTED
        if entry_id <= last:
            following = (int.from_bytes(last) + 1).to_bytes(_ID)
            is_same_ms = entry_id[:_TIME] == last[:_TIME] == following[:_TIME]
            if not (flags & op.NEXT_ID or (flags & op.NEXT_SEQUENCE and is_same_ms)):
                return op.ID_TOO_SMALL
            entry_id = following
        self.last_id = entry_id
        self._tree.find(entry_id)
        self._tree.insert(entry_id + msgpack.packb(operation[op.STREAM_FIELDS :]))
        self._trim(length_max, id_min, limit)
        return entry_id

    def _range(self, first: bytes, last: bytes, is_reversed: bool, count: int) -> list[Any]:
        tree = self._tree
        start, end = tree.rank_of(first), tree.rank_of(last + b"\xff")  # no packed array begins with that byte
        if 0 <= count < end - start:
            start, end = (end - count, end) if is_reversed else (start, start + count)
        entries = tree.slice(start, end)
        if is_reversed:
            entries.reverse()
        return [[entry[:_ID], msgpack.unpackb(entry[_ID:])] for entry in entries]

    def _remove(self, entry_id: bytes) -> bool:
        entry = self._tree.find(entry_id)
        if entry is None or not entry.startswith(entry_id):
            return False
        self._tree.remove()
        return True

    def _trim(self, length_max: int, id_min: bytes, limit: int) -> int:
        tree = self._tree
        count = tree.rank_of(id_min) if any(id_min) else 0
        if length_max >= 0:
            count = max(count, tree.count - length_max)
        count = min(count, limit or count)
        trim(tree, self._pages, count, tree.count)
        return count

    def _set_id(self, flags: int, entry_id: bytes) -> Any:
        if self.last_id is None and flags & op.ONLY_OLD:
            return op.NO_SUCH_KEY
        if self._tree.rank_of(entry_id + b"\xff") < self._tree.count:
            return op.ID_BELOW_ENTRIES
        self._pages.changes += 1
        self.last_id = entry_id
        return 0
