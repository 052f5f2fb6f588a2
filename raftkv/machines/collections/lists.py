"""Lists: a tree whose entries are the elements, in the order of their positions."""

from __future__ import annotations

from typing import Any

from raftkv.machines.collections import operations as op
from raftkv.machines.collections.operations import Operation
from raftkv.machines.collections.pages import ELEMENT_WORK_BYTES, Pages
from raftkv.machines.collections.tree import Tree, ranks
from raftkv.machines.collections.trimming import trim


def apply_to_list(tree: Tree, pages: Pages, operation: Operation) -> Any:
    number: int = operation[op.NUMBER]
    if number == op.LIST_PUSH:
        return _push(tree, operation)
    if number == op.LIST_POP or number == op.LIST_TAKE:
        if not tree.count:
            return None
        _, flags, count_or_receipt = operation
        return pop_entries(tree, flags, count_or_receipt if number == op.LIST_POP else 1)
    if number == op.LIST_SET:
        _, index, element = operation
        return _set(tree, index, element)
    if number == op.LIST_INSERT:
        _, is_after, pivot, element = operation
        return _insert(tree, pages, bool(is_after), pivot, element)
    if number == op.LIST_REMOVE:
        _, count, element = operation
        return _remove(tree, pages, count, element)
    if number == op.LIST_FIND:
        _, element, rank, count, compared_max = operation
        skipped = max(0, abs(rank) - 1)
        return _find(tree, pages, element, rank < 0, count and skipped + count, compared_max)[skipped:]
    _, first, last = operation
    start, end = ranks(first, last, tree.count)
    if number == op.LIST_RANGE:
        return tree.slice(start, end)
    trim(tree, pages, start, end)
    return 0


def _push(tree: Tree, operation: Operation) -> int:
    flags: int = operation[op.FLAGS]
    if tree.count or not flags & op.ONLY_OLD:
        for at in range(2, len(operation)):
            tree.seek(0 if flags & op.LEFT else tree.count)
            tree.insert(operation[at])
    return 0 if flags & op.QUIET else tree.count


def pop_entries(tree: Tree, flags: int, count: int) -> list[bytes]:
    """Remove up to `count` entries at one end, and return them, the outermost first."""
    count = min(count, tree.count)
    start = 0 if flags & op.LEFT else tree.count - count
    entries = tree.slice(start, start + count)
    tree.remove_slice(start, start + count)
    if not flags & op.LEFT:
        entries.reverse()
    return entries


def _set(tree: Tree, index: int, element: bytes) -> Any:
    if not tree.count:
        return op.NO_SUCH_KEY
    if not -tree.count <= index < tree.count:
        return op.OUT_OF_RANGE
    tree.seek(index % tree.count)
    tree.replace(element)
    return 0


def _insert(tree: Tree, pages: Pages, is_after: bool, pivot: bytes, element: bytes) -> int:
    found = _find(tree, pages, pivot, False, 1, 0)
    if not found:
        return -1 if tree.count else 0
    tree.seek(found[0] + is_after)
    tree.insert(element)
    return tree.count


def _remove(tree: Tree, pages: Pages, count: int, element: bytes) -> int:
    found = _find(tree, pages, element, count < 0, abs(count), 0)
    for index in sorted(found, reverse=True):
        tree.remove_slice(index, index + 1)
    return len(found)


def _find(tree: Tree, pages: Pages, element: bytes, is_reversed: bool, count: int, compared_max: int) -> list[int]:
    """Return the indexes of the first `count` matches among the first `compared_max` elements; 0 is no limit."""
    found: list[int] = []
    end = min(compared_max or tree.count, tree.count)
    compared = 0
    while compared < end:
        rank = tree.count - 1 - compared if is_reversed else compared
        entries, at = tree.leaf_at(rank)
        length = min(at + 1 if is_reversed else len(entries) - at, end - compared)
        compared += length
        pages.budget.spend(ELEMENT_WORK_BYTES + 2 * length)  # a page is paid for once, however often it is searched
        for step in range(length if element in entries else 0):
            offset = -step if is_reversed else step
            if entries[at + offset] == element:
                pages.budget.spend(ELEMENT_WORK_BYTES)
                found.append(rank + offset)
                if len(found) == count:
                    return found
    return found
