"""Sorted sets: a table of each member's score, and a tree whose entries are the packed score and the member."""

from __future__ import annotations

import math
from typing import Any, Final

from raftkv.machines.collections import operations as op
from raftkv.machines.collections.lists import pop_entries
from raftkv.machines.collections.operations import Operation, pack_score, unpack_score
from raftkv.machines.collections.pages import ELEMENT_WORK_BYTES, Pages
from raftkv.machines.collections.tables import Table
from raftkv.machines.collections.tree import Tree, ranks
from raftkv.machines.collections.trimming import rebuild
from raftkv.protocol.errors import BadRequest

_SCORE: Final = 8


def apply_to_sorted_set(table: Table, tree: Tree, pages: Pages, operation: Operation) -> Any:
    number: int = operation[op.NUMBER]
    if number == op.SORTED_ADD:
        return _add(table, tree, operation)
    if number == op.SORTED_REMOVE:
        return sum([_remove(table, tree, member) for member in operation[1:]])
    if number == op.SORTED_SCORES:
        scores = [table.get(member) for member in operation[1:]]
        return [None if score is None else unpack_score(score) for score in scores]
    if number == op.SORTED_RANK:
        _, ranked, is_reversed = operation
        return _rank(table, tree, ranked, bool(is_reversed))
    if number == op.SORTED_POP or number == op.SORTED_TAKE:
        _, flags, count_or_receipt = operation
        entries = pop_entries(tree, flags, count_or_receipt if number == op.SORTED_POP else 1)
        _forget(table, entries)
        return _members_and_scores(entries)
    if number == op.SORTED_SCAN:
        if table.tree is None:
            return [0, _members_and_scores(tree.slice(0, tree.count))]
        _, cursor, count = operation
        next_cursor, items = table.scan(cursor, count)
        return [next_cursor, _with_scores(items)]
    if number == op.SORTED_SAMPLE:
        _, seed, count = operation
        return _with_scores(table.sample(seed, count))
    _, by, low, high = operation[:4]
    start, end = _range(tree, by, low, high)
    if number == op.SORTED_RANGE:
        _, _, _, _, is_reversed, offset, count = operation
        if by == op.BY_RANK and is_reversed:
            start, end = tree.count - end, tree.count - start
        return _page(tree, start, end, bool(is_reversed), offset, count)
    if number == op.SORTED_REMOVE_RANGE:
        _remove_range(table, tree, pages, start, end)
    return end - start


def _remove_range(table: Table, tree: Tree, pages: Pages, start: int, end: int) -> None:
    kept = rebuild(tree, pages, start, end, False, ELEMENT_WORK_BYTES)
    if kept is not None:
        table.refill([(entry[_SCORE:], entry[:_SCORE]) for entry in kept])
        return
    # Cluster version 2 counts the removed members as a reply.
    _forget(table, tree.slice(start, end, not pages.can_rebuild))
    tree.remove_slice(start, end)


def _add(table: Table, tree: Tree, operation: Operation) -> Any:
    flags: int = operation[op.FLAGS]
    count = 0
    for at in range(2, 4 if flags & op.INCREMENT else len(operation), 2):
        score: float = operation[at]
        member: bytes = operation[at + 1]
        before = table.get(member)
        is_skipped = bool(flags & (op.ONLY_OLD if before is None else op.ONLY_NEW))
        if before is not None and not is_skipped and flags & (op.INCREMENT | op.ONLY_GREATER | op.ONLY_LESS):
            old = unpack_score(before)
            if flags & op.INCREMENT:
                score += old
            if math.isnan(score):
                return op.NOT_A_NUMBER
            is_skipped = bool((flags & op.ONLY_GREATER and score <= old) or (flags & op.ONLY_LESS and score >= old))
        packed = pack_score(score)
        if not is_skipped and packed != before:
            if before is not None:
                tree.find(before + member)
                tree.remove()
            table.put(member, packed)
            tree.find(packed + member)
            tree.insert(packed + member)
            count += before is None or bool(flags & op.COUNT_CHANGED)
        if flags & op.INCREMENT:
            return None if is_skipped else unpack_score(packed)
    return count


def _remove(table: Table, tree: Tree, member: bytes) -> bool:
    score = table.remove(member)
    if score is not None:
        tree.find(score + member)
        tree.remove()
    return score is not None


def _forget(table: Table, entries: list[bytes]) -> None:
    for entry in entries:
        table.remove(entry[_SCORE:])


def _rank(table: Table, tree: Tree, member: bytes, is_reversed: bool) -> int | None:
    score = table.get(member)
    if score is None:
        return None
    rank = tree.rank_of(score + member)
    return tree.count - 1 - rank if is_reversed else rank


def _range(tree: Tree, by: int, low: Any, high: Any) -> tuple[int, int]:
    """Return the slice of the entries in a range. As in Redis, BY_LEX presumes that all members have the same score."""
    if (type(low) is int) != (by == op.BY_RANK) or (type(high) is int) != (by == op.BY_RANK):
        raise BadRequest("a bound of the range has the wrong type")
    if by == op.BY_RANK:
        return ranks(low, high, tree.count)
    prefix = b""
    if by == op.BY_LEX and tree.count:
        entries, _ = tree.leaf_at(0)
        prefix = entries[0][:_SCORE]
    start = tree.count if low is None else tree.rank_of(prefix + low)
    return start, max(start, tree.count if high is None else tree.rank_of(prefix + high))


def _page(tree: Tree, start: int, end: int, is_reversed: bool, offset: int, count: int) -> list[Any]:
    length = end - start - offset if offset >= 0 else 0
    length = length if count < 0 else min(length, count)
    first = end - offset - length if is_reversed else start + offset
    entries = tree.slice(first, first + length)
    if is_reversed:
        entries.reverse()
    return _members_and_scores(entries)


def _members_and_scores(entries: list[bytes]) -> list[Any]:
    items: list[Any] = []
    for entry in entries:
        items += [entry[_SCORE:], unpack_score(entry[:_SCORE])]
    return items


def _with_scores(items: list[Any]) -> list[Any]:
    for at in range(1, len(items), 2):
        items[at] = unpack_score(items[at])
    return items
