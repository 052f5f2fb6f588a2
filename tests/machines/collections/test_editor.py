"""Every type beside a plain Python model, and the costs and limits of operations."""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from typing import Any

import pytest

from raftkv.machines.collections import operations as op
from raftkv.machines.collections.copying import Chunks, operations_adding
from raftkv.machines.collections.editor import ABSENT, Editor
from raftkv.machines.collections.operations import Operation, score_bound
from raftkv.machines.collections.pages import ELEMENT_WORK_BYTES, Budget
from raftkv.protocol.errors import TooLarge
from raftkv.protocol.limits import VALUE_BYTES_MAX
from tests.machines.collections.shapes import SHAPES, adding
from tests.machines.collections.stored import FIRST_ID, LAST_ID, READ_ALL, Stored, pairs

SCORES = [-math.inf, -1.5, 0.0, 0.0, 0.0, 5e-324, 1.0, 2.0, 1e300, math.inf]
Step = tuple[Operation, Any]


def sliced(items: list[Any], start: int, stop: int) -> list[Any]:
    return items[start : stop + 1 or None]


class Model:
    """`step` changes the model, and returns the operation that does the same, with its reply."""

    kind: int

    def __init__(self, rng: random.Random, shape: Callable[[int], bytes]) -> None:
        self.rng, self.shape = rng, shape
        self.items: list[Any] = []

    def element(self) -> bytes:
        return self.shape(self.rng.randrange(600))

    def elements(self) -> list[bytes]:
        return [self.element() for _ in range(self.rng.choice([1, 1, 5, 60]))]

    def rank(self) -> int:
        return self.rng.randint(-len(self.items) - 2, len(self.items) + 2)

    def step(self, grows: bool) -> Step:
        raise NotImplementedError

    def check(self, items: list[Any]) -> None:
        assert items == self.items


class ListModel(Model):
    kind = op.LIST

    def step(self, grows: bool) -> Step:
        rng, items, element = self.rng, self.items, self.element()
        left, count = rng.randrange(2), rng.choice([0, 1, 3, 40])
        known = rng.choice(items) if items else element
        places = [at for at, item in enumerate(items) if item == known]
        choice = rng.choice(["push", "insert", "set", "range", "find"] if grows else ["pop", "remove", "trim"])
        if choice == "push" or not items:
            new = self.elements()
            self.items = new[::-1] + items if left else items + new
            return [op.LIST_PUSH, left, *new], len(self.items)
        if choice == "insert":
            items.insert(places[0] + left, element)
            return [op.LIST_INSERT, left, known, element], len(items)
        if choice == "set":
            if not -len(items) <= (rank := self.rank()) < len(items):
                return [op.LIST_SET, rank, element], op.OUT_OF_RANGE
            items[rank] = element
            return [op.LIST_SET, rank, element], 0
        if choice == "range":
            start, stop = self.rank(), self.rank()
            return [op.LIST_RANGE, start, stop], sliced(items, start, stop)
        places = (places if left else places[::-1])[: count or None]
        if choice == "find":
            return [op.LIST_FIND, known, 1 if left else -1, count, 0], places
        if choice == "remove":
            self.items = [item for at, item in enumerate(items) if at not in places]
            return [op.LIST_REMOVE, count if left else -count, known], len(places)
        if choice == "trim":
            self.items = sliced(items, left, -1 - count)
            return [op.LIST_TRIM, left, -1 - count], 0
        return [op.LIST_POP, left, count], [items.pop(0 if left else -1) for _ in range(min(count, len(items)))]


class HashModel(Model):
    kind = op.HASH

    def step(self, grows: bool) -> Step:
        table, fields = dict(self.items), self.elements()
        if self.rng.random() < 0.2:
            return [op.HASH_GET, *fields], [table.get(field) for field in fields]
        before, only_new = len(table), self.rng.randrange(2)
        if grows:
            operation: Operation = [op.HASH_PUT, only_new]
            for field in fields:
                operation += [field, self.element()]
                table[field] = table.get(field, operation[-1]) if only_new else operation[-1]
        else:
            fields += self.rng.sample(list(table), min(len(table), len(fields)))
            operation = [op.HASH_REMOVE, *fields]
            table = {field: value for field, value in table.items() if field not in fields}
        self.items = sorted(table.items())
        return operation, abs(len(table) - before)

    def check(self, items: list[Any]) -> None:
        assert sorted(pairs(items)) == self.items


class SetModel(Model):
    kind = op.SET

    def step(self, grows: bool) -> Step:
        before, members = set(self.items), self.elements()
        if self.rng.random() < 0.2:
            return [op.SET_HAS, *members], [int(member in before) for member in members]
        if not grows:
            members += self.rng.sample(self.items, min(len(before), len(members)))
        self.items = sorted(before | set(members) if grows else before - set(members))
        return [op.SET_ADD if grows else op.SET_REMOVE, *members], abs(len(self.items) - len(before))

    def check(self, items: list[Any]) -> None:
        assert sorted(items) == self.items


def flat(entries: list[tuple[float, bytes]]) -> list[Any]:
    return [item for score, member in entries for item in (member, score)]


class SortedModel(Model):
    kind = op.SORTED_SET

    def step(self, grows: bool) -> Step:
        rng, items = self.rng, self.items
        scores, side = {member: score for score, member in items}, rng.randrange(2)
        low, high, is_open = rng.choice(SCORES), rng.choice(SCORES), rng.random() < 0.5
        bounds = [op.BY_SCORE, score_bound(low, is_open), score_bound(high, True)]
        within = [item for item in items if (low < item[0] if is_open else low <= item[0]) and item[0] <= high]
        choice = rng.choice(["add", "add", "range", "rank"] if grows else ["pop", "remove", "cut"])
        if choice == "add" or not items:
            flag = rng.choice([0, 0, op.ONLY_NEW, op.ONLY_GREATER])
            operation: Operation = [op.SORTED_ADD, flag]
            for member in self.elements():
                operation += [score := rng.choice(SCORES), member]
                old = scores.get(member, score)
                scores[member] = {0: score, op.ONLY_NEW: old, op.ONLY_GREATER: max(old, score)}[flag]
            self.items = sorted((score, member) for member, score in scores.items())
            return operation, len(self.items) - len(items)
        if choice == "range":
            offset = rng.randrange(3)
            return [op.SORTED_RANGE, *bounds, side, offset, 20], flat((within[::-1] if side else within)[offset:][:20])
        if choice == "rank":
            at = rng.randrange(len(items))
            return [op.SORTED_RANK, items[at][1], side], len(items) - 1 - at if side else at
        if choice == "pop":
            return [op.SORTED_POP, side, 9], flat([items.pop(0 if side else -1) for _ in range(min(9, len(items)))])
        gone = within if choice == "cut" else rng.sample(items, min(len(items), 30))
        self.items = sorted(set(items) - set(gone))
        members = [member for _, member in gone]
        return [op.SORTED_REMOVE_RANGE, *bounds] if choice == "cut" else [op.SORTED_REMOVE, *members], len(gone)

    def check(self, items: list[Any]) -> None:
        assert items == flat(self.items)


class StreamModel(Model):
    kind = op.STREAM
    last = 0

    def step(self, grows: bool) -> Step:
        rng, items = self.rng, self.items
        first, last = (rng.randint(0, self.last).to_bytes(16) for _ in range(2))
        if rng.random() < 0.2:
            found, side = [item for item in items if first <= item[0] <= last], rng.randrange(2)
            return [op.STREAM_RANGE, first, last, side, 7], (found[::-1] if side else found)[:7]
        if grows:
            self.last += 1
            items.append([self.last.to_bytes(16), [self.element(), self.element()]])
            return [op.STREAM_ADD, op.NEXT_ID, first, -1, FIRST_ID, 0, *items[-1][1]], items[-1][0]
        if rng.random() < 0.5:
            self.items = [item for item in items if item[0] not in (first, last)]
            return [op.STREAM_REMOVE, first, last], len(items) - len(self.items)
        self.items = items[min(4, sum(item[0] <= first for item in items)) :]
        return [op.STREAM_TRIM, -1, (int.from_bytes(first) + 1).to_bytes(16), 4], len(items) - len(self.items)


MODELS = [ListModel, HashModel, SetModel, SortedModel, StreamModel]


@pytest.mark.long
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("model_class", MODELS)
def test_a_collection_behaves_as_its_model(model_class: type[Model], shape: str, seed: int = 1) -> None:
    rng = random.Random(seed)
    model, stored = model_class(rng, SHAPES[shape]), Stored()
    for command in range(160):
        growth = 0.9 if command % 80 < 45 else 0.1
        steps = [model.step(rng.random() < growth) for _ in range(rng.choice([1, 1, 4]))]
        assert stored.run(*[operation for operation, _ in steps]) == [reply for _, reply in steps]
        if command % 10 == 0:
            model.check(stored.contents(model.kind))
    model.check(stored.contents(model.kind))


def filled(kind: int, count: int) -> Stored:
    stored = Stored()
    stored.run(*adding(kind, [b"element-%08d" % number for number in range(count)]))
    return stored


REMOVING_FIRST: dict[int, Operation] = {
    op.HASH: [op.HASH_REMOVE, b"element-00000000"],
    op.SET: [op.SET_POP, 7, 1],
    op.LIST: [op.LIST_POP, op.LEFT, 1],
    op.SORTED_SET: [op.SORTED_POP, op.LEFT, 1],
    op.STREAM: [op.STREAM_TRIM, 0, FIRST_ID, 1],
}


@pytest.mark.long
@pytest.mark.parametrize("kind", READ_ALL)
def test_a_point_operation_uses_a_few_pages_of_many(kind: int) -> None:
    stored = filled(kind, 12_000)
    assert len(stored.pages) > 50
    for operation in [*adding(kind, [b"new"]), REMOVING_FIRST[kind]]:
        stored.run(operation)
        assert stored.written and len(stored.fetched | stored.written) <= 10
    stored.run([op.LENGTH, kind], [op.EXPIRE, 5], [op.DELETE])
    assert not stored.fetched and stored.kind == ABSENT


@pytest.mark.long
def test_a_queue_needs_no_more_pages_after_many_pops() -> None:
    stored = filled(op.LIST, 2_000)
    pages = len(stored.pages)
    for _ in range(100):
        stored.run(*adding(op.LIST, [b"x" * 16] * 500), [op.LIST_POP, op.LEFT, 500])
        assert len(stored.pages) <= pages + 4
    assert stored.one(op.LIST_POP, 0, 1_999) == [b"x" * 16] * 1_999
    assert stored.contents(op.LIST) == [b"x" * 16] and not stored.pages


@pytest.mark.long
def test_a_set_that_shrinks_gives_its_pages_back() -> None:
    stored = filled(op.SET, 5_000)
    pages, left = len(stored.pages), set(stored.contents(op.SET))
    for seed in range(49):
        popped = stored.one(op.SET_POP, seed, 100)
        assert len(set(popped) & left) == 100
        left -= set(popped)
    assert set(stored.contents(op.SET)) == left and len(stored.pages) <= pages // 5
    assert set(stored.one(op.SET_POP, 0, 100)) == left and stored.kind == ABSENT


@pytest.mark.parametrize("kind", READ_ALL)
def test_the_largest_elements_are_added_and_removed_one_by_one(kind: int) -> None:
    stored = Stored()
    elements = [(b"%02d" % number).rjust(VALUE_BYTES_MAX, b"p") for number in range(12)]
    for element in elements:
        stored.run(*adding(kind, [element]))
    assert stored.one(op.LENGTH, kind) == 12
    for element in elements:
        stored.run([op.HASH_REMOVE, element] if kind == op.HASH else REMOVING_FIRST[kind])
    assert stored.contents(kind) == [] and not stored.pages
    with pytest.raises(TooLarge):
        stored.run(*adding(kind, [elements[0] + b"!"]))


@pytest.mark.long
@pytest.mark.parametrize("shape", ["short", "equal CRCs"])
def test_a_scan_returns_each_lasting_member_once_amid_changes(shape: str) -> None:
    rng, stored = random.Random(1), Stored()
    members = [SHAPES[shape](number) if number % 3 == 0 else b"m%d" % number for number in range(3_000)]
    lasting, passing = members[:500], members[500:]
    stored.one(op.SET_ADD, *lasting)
    cursor, seen = stored.one(op.SET_SCAN, 0, 10)
    while cursor:
        stored.run([op.SET_ADD, *rng.sample(passing, 30)], [op.SET_REMOVE, *rng.sample(passing, 60)])
        cursor, some = stored.one(op.SET_SCAN, cursor, 10)
        seen += some
    assert set(seen) >= set(lasting) and len(set(seen)) == len(seen)


@pytest.mark.parametrize("kind", READ_ALL)
def test_a_copy_is_equal(kind: int) -> None:
    source, copy, chunks = filled(kind, 700), Stored(), Chunks(kind)
    if kind == op.STREAM:
        source.one(op.STREAM_SET_ID, 0, LAST_ID)
    while not chunks.is_done:
        copy.run(*operations_adding(kind, chunks.take(source.run(chunks.next_read(90))[0])))
    assert copy.contents(kind) == source.contents(kind)
    assert copy.one(op.STREAM_LAST_ID) == source.one(op.STREAM_LAST_ID)


@pytest.mark.long
def test_searching_the_same_pages_again_counts_as_work() -> None:
    stored = Stored()
    stored.one(op.LIST_PUSH, 0, *[b"x" * 5_000] * 500)
    assert stored.run(*[[op.LIST_REMOVE, 0, b"y"]] * 3) == [0, 0, 0]
    with pytest.raises(TooLarge):
        stored.run(*[[op.LIST_REMOVE, 0, b"y"]] * 1_024)


@pytest.mark.long
def test_copying_the_same_value_again_counts_as_work() -> None:
    stored = Stored()
    stored.one(op.HASH_PUT, 0, b"f", bytes(VALUE_BYTES_MAX))
    with pytest.raises(TooLarge):
        stored.run(*[[op.HASH_INCR, b"f", 1]] * 10_000)


def test_reads_and_writes_that_alternate_pay_for_a_page_once_each() -> None:
    stored, reads, writes = filled(op.HASH, 1_000), Budget(), Budget()
    editor = Editor(stored.kind, stored.value, lambda number, _: stored.pages[number])
    spent = []
    for _ in range(2):
        editor.apply([op.HASH_HAS, b"f"], reads)
        editor.apply([op.HASH_REMOVE, b"f"], writes)
        spent.append(reads.work_bytes + writes.work_bytes)
    assert spent[1] - spent[0] == 2 * ELEMENT_WORK_BYTES < spent[0]
