"""Hashes and sets. A `Table` maps members to values, which are empty in a set.

A small table is a map in the value row, and keeps the order of insertion. A larger one is a tree whose entries are the
member's CRC-32, its length, the member and the value. The CRC makes separators short, and is the cursor of a scan.
"""

from __future__ import annotations

from typing import Any, Final, final
from zlib import crc32

from raftkv.machines import floats
from raftkv.machines.collections import operations as op
from raftkv.machines.collections.operations import Operation
from raftkv.machines.collections.pages import ELEMENT_WORK_BYTES, Pages, empty_node, node_from_wire
from raftkv.machines.collections.tree import Tree
from raftkv.machines.counters import incremented
from raftkv.protocol.errors import BadCounter
from raftkv.protocol.runtime.long_work import note_work

# These bounds are part of the state machine, so a change needs a new version (docs/internals/cluster-versions.md).
SMALL_MEMBERS_MAX: Final = 128
SMALL_BYTES_MAX: Final = 4 * 1024

_HEAD: Final = 7
_CRC: Final = 4
_CURSOR_END: Final = 1 << 32
_U64: Final = (1 << 64) - 1


@final
class Table:
    __slots__ = ("_pages", "_small", "_small_bytes", "tree")

    def __init__(self, pages: Pages, wire: list[Any] | None) -> None:
        self._pages = pages
        self._small: dict[bytes, bytes] = {}
        self._small_bytes = 0
        self.tree: Tree | None = None
        if wire is not None and len(wire) == 2:
            self._small, self._small_bytes = wire
        elif wire is not None:
            self.tree = Tree(pages, node_from_wire(wire), True)

    def to_wire(self) -> list[Any]:
        return [self._small, self._small_bytes] if self.tree is None else self.tree.root.to_wire()

    @property
    def count(self) -> int:
        return len(self._small) if self.tree is None else self.tree.count

    def get(self, member: bytes) -> bytes | None:
        if self.tree is None:
            return self._small.get(member)
        key = _key_of(member)
        entry = self.tree.find(key)
        if entry is None or not entry.startswith(key):
            return None
        if len(entry) > SMALL_BYTES_MAX:
            self._pages.budget.spend(len(entry) // 128)  # the page is paid for once, but each call copies the value
        return entry[len(key) :]

    def put(self, member: bytes, value: bytes, only_new: bool = False) -> bool:
        """Return whether the member is new."""
        if self.tree is None:
            return self._put_small(member, value, only_new)
        key = _key_of(member)
        entry = self.tree.find(key)
        if entry is None or not entry.startswith(key):
            self.tree.insert(key + value)
            return True
        if not only_new:
            self.tree.replace(key + value)
        return False

    def _put_small(self, member: bytes, value: bytes, only_new: bool) -> bool:
        before = self._small.get(member)
        if before is not None and only_new:
            return False
        self._pages.changes += 1
        self._small[member] = value
        self._small_bytes += len(value) + (len(member) if before is None else -len(before))
        if len(self._small) > SMALL_MEMBERS_MAX or self._small_bytes > SMALL_BYTES_MAX:
            self.tree = Tree(self._pages, empty_node(), True)
            for each, its_value in self._small.items():
                self.put(each, its_value)
            self._small = {}
        return before is None

    def remove(self, member: bytes) -> bytes | None:
        """Return the value that the member had."""
        value = self.get(member)
        if value is not None and self.tree is not None:
            self.tree.remove()
        elif value is not None:
            self._pages.changes += 1
            del self._small[member]
            self._small_bytes -= len(member) + len(value)
        return value

    def refill(self, pairs: list[tuple[bytes, bytes]]) -> None:
        """Replace all members and values, after `Pages.restart`."""
        self._small, self._small_bytes = {}, 0
        self.tree = Tree(self._pages, empty_node(), True)
        entries: list[bytes] = []
        for member, value in pairs:
            note_work(len(member))
            entries.append(_key_of(member) + value)
        self.tree.refill(sorted(entries))

    def slice(self, start: int, end: int) -> list[Any]:
        """Return [member, value, …] of the members with these ranks."""
        items: list[Any] = []
        if self.tree is None:
            for member in list(self._small)[start:end]:
                self._pages.budget.send(member + self._small[member])
                items += [member, self._small[member]]
        else:
            for entry in self.tree.slice(start, end):
                at = _HEAD + int.from_bytes(entry[_CRC:_HEAD])
                items += [entry[_HEAD:at], entry[at:]]
        return items

    def scan(self, cursor: int, count: int) -> tuple[int, list[Any]]:
        """Return the next cursor, and about `count` members whose CRC is at least `cursor`; of a small table all."""
        tree = self.tree
        if tree is None:
            return 0, self.slice(0, self.count)
        start = tree.rank_of(cursor.to_bytes(_CRC)) if cursor < _CURSOR_END else tree.count
        if start + max(count, 1) < tree.count:
            entries, at = tree.leaf_at(start + max(count, 1) - 1)
            cursor = int.from_bytes(entries[at][:_CRC]) + 1
            if cursor < _CURSOR_END:
                return cursor, self.slice(start, tree.rank_of(cursor.to_bytes(_CRC)))
        return 0, self.slice(start, tree.count)

    def sample(self, seed: int, count: int) -> list[Any]:
        """Return `count` distinct members at random, as `slice` does. With a negative `count` they may repeat."""
        total = self.count
        if count >= total or not total:
            return self.slice(0, total)
        items: list[Any] = []
        swapped: dict[int, int] = {}  # a Fisher-Yates shuffle that is only begun
        for at in range(abs(count)):
            drawn = _random(seed, at)
            rank = drawn % total
            if count > 0:
                picked = at + drawn % (total - at)
                rank = swapped.get(picked, picked)
                swapped[picked] = swapped.get(at, at)
            items += self.slice(rank, rank + 1)
        return items


def _key_of(member: bytes) -> bytes:
    return (crc32(member) << 24 | len(member)).to_bytes(_HEAD) + member


def _random(seed: int, index: int) -> int:
    """Return an output of the SplitMix64 generator, which unlike Python's own is the same in every release."""
    mixed = (seed + (index + 1) * 0x9E3779B97F4A7C15) & _U64
    mixed = ((mixed ^ mixed >> 30) * 0xBF58476D1CE4E5B9) & _U64
    mixed = ((mixed ^ mixed >> 27) * 0x94D049BB133111EB) & _U64
    return mixed ^ mixed >> 31


def apply_to_table(table: Table, pages: Pages, operation: Operation) -> Any:
    """Execute an operation on a hash or a set."""
    number: int = operation[op.NUMBER]
    count = 0
    if number == op.HASH_PUT:
        only_new = bool(operation[op.FLAGS])
        for at in range(2, len(operation), 2):
            count += table.put(operation[at], operation[at + 1], only_new)
        return count
    if number == op.SET_ADD:
        for member in operation[1:]:
            count += table.put(member, b"", True)
        return count
    if number in (op.HASH_REMOVE, op.SET_REMOVE):
        for member in operation[1:]:
            count += table.remove(member) is not None
        return count
    if number == op.HASH_GET:
        return [_sent(pages, table.get(field)) for field in operation[1:]]
    if number in (op.HASH_HAS, op.SET_HAS):
        return [int(table.get(member) is not None) for member in operation[1:]]
    if number == op.HASH_INCR:
        _, name, by = operation
        return _increment(table, name, by)
    if number == op.HASH_INCR_FLOAT:
        _, name, by = operation
        return _increment_float(table, pages, name, by)
    step = 2 if op.OPERATIONS[number].kind == op.SET else 1
    if number in (op.HASH_ALL, op.SET_ALL):
        return table.slice(0, table.count)[::step]
    if number in (op.HASH_SCAN, op.SET_SCAN):
        _, cursor, wanted = operation
        next_cursor, items = table.scan(cursor, wanted)
        return [next_cursor, items[::step]]
    _, seed, wanted = operation
    items = table.sample(seed, wanted)[::step]
    if number == op.SET_POP:
        for member in items:
            table.remove(member)
    return items


def _sent(pages: Pages, value: bytes | None) -> bytes | None:
    if value is not None:
        pages.budget.send(value)
    return value


def _increment(table: Table, field: bytes, by: int) -> Any:
    try:
        total = incremented(table.get(field), by)
    except BadCounter as error:
        return op.OVERFLOW if error.overflows else op.NOT_AN_INTEGER
    table.put(field, b"%d" % total)
    return total


def _increment_float(table: Table, pages: Pages, field: bytes, by: bytes) -> Any:
    value = table.get(field)
    before = b"0" if value is None else value
    pages.budget.spend(ELEMENT_WORK_BYTES * (floats.digits_of(before) + floats.digits_of(by)))
    try:
        total = floats.added(before, by)
    except ValueError:
        return op.NOT_A_FLOAT
    if total is None:
        return op.NOT_FINITE
    table.put(field, total)
    return total
