"""Range removals that rebuild a collection give the same results as those in place, and never count more work."""

from __future__ import annotations

import copy
import random

import pytest

from raftkv.machines.collections import operations as op
from raftkv.machines.collections import trimming
from raftkv.machines.collections.operations import Operation
from raftkv.machines.results import TOO_LARGE
from raftkv.protocol.cluster_versions import REBUILD_VERSION
from raftkv.protocol.errors import TooLarge
from tests.machines.collections.group import KEY, Kv, write_of
from tests.machines.collections.shapes import SHAPES, adding
from tests.machines.collections.stored import FIRST_ID, READ_ALL, Stored

KINDS = [op.LIST, op.SORTED_SET, op.STREAM]


def keeping_last(kind: int, count: int) -> Operation:
    if kind == op.LIST:
        return [op.LIST_TRIM, -count, -1] if count else [op.LIST_TRIM, 1, 0]
    if kind == op.STREAM:
        return [op.STREAM_TRIM, count, FIRST_ID, 0]
    return [op.SORTED_REMOVE_RANGE, op.BY_RANK, 0, -count - 1]


def any_removal(rng: random.Random, kind: int) -> Operation:
    start, stop = rng.randint(0, 150), rng.choice([-1, rng.randint(-150, 150)])
    if kind == op.LIST:
        return [op.LIST_TRIM, start, stop]
    if kind == op.SORTED_SET:
        return [op.SORTED_REMOVE_RANGE, op.BY_RANK, rng.choice([0, start // 4]), stop]
    return rng.choice([keeping_last(kind, start // 2), [op.STREAM_ADD, op.NEXT_ID, FIRST_ID, 9, FIRST_ID, 0, b"", b""]])


@pytest.mark.long
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("kind", KINDS)
def test_rebuilding_matches_removal_in_place(kind: int, shape: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trimming, "REBUILD_WORK_BYTES", 0)
    rng, stored = random.Random(1), Stored(can_rebuild=True)
    for _ in range(25):
        stored.run(*adding(kind, [SHAPES[shape](rng.randrange(600)) for _ in range(250)]))
        additions = [*adding(kind, [b"a", SHAPES[shape](599)]), any_removal(rng, kind)]
        operations = [any_removal(rng, kind), *rng.choices(additions, k=rng.choice([0, 3]))]
        rng.shuffle(operations)
        in_place = copy.deepcopy(stored)
        in_place.can_rebuild = False
        assert stored.run(*operations) == in_place.run(*operations)
        assert len(operations) > 1 or stored.work_bytes <= in_place.work_bytes
        assert stored.contents(kind) == in_place.contents(kind)
        assert stored.one(op.STREAM_LAST_ID) == in_place.one(op.STREAM_LAST_ID)
    assert stored.rebuilds


def filled(kind: int, sizes: list[int]) -> Stored:
    stored = Stored(can_rebuild=True)
    for number, size_bytes in enumerate(sizes):
        stored.run(*adding(kind, [(b"%05d" % number).ljust(size_bytes)]))
    return stored


@pytest.mark.parametrize("kind", KINDS)
def test_large_survivors_are_not_copied(kind: int) -> None:
    stored = filled(kind, [600] * 400 + [1_000_000] * 9)
    stored.run(keeping_last(kind, 9))
    assert stored.one(op.LENGTH, kind) == 9 and not stored.rebuilds


@pytest.mark.long
def test_removal_is_refused_if_both_parts_are_too_large() -> None:
    stored = filled(op.LIST, [1_000_000] * 54)
    with pytest.raises(TooLarge):
        stored.run(keeping_last(op.LIST, 18))
    stored.run(keeping_last(op.LIST, 16))
    assert stored.rebuilds == 1


@pytest.mark.long
def test_members_removed_in_place_are_not_a_reply() -> None:
    stored = filled(op.SORTED_SET, [500_000] * 40)
    assert stored.run(keeping_last(op.SORTED_SET, 22)) == [18] and not stored.rebuilds
    stored.can_rebuild = False
    with pytest.raises(TooLarge, match="the reply"):
        stored.run(keeping_last(op.SORTED_SET, 4))


def with_backlog(kind: int, cluster_version: int) -> Kv:
    kv = Kv(cluster_version)
    for number in range(40):
        kv.operate(KEY, *adding(kind, [(b"%02d" % number).ljust(1_000_000 if number < 37 else 2_000)]))
    kv.operate(KEY, [op.EXPIRE, 100])
    return kv


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_backlog_is_refused_below_cluster_version_3(kind: int) -> None:
    kv = with_backlog(kind, REBUILD_VERSION - 1)
    assert kv.group.run_one(kv.command(KEY, keeping_last(kind, 3)))[0] == TOO_LARGE


@pytest.mark.long
@pytest.mark.parametrize("kept", [0, 3])
@pytest.mark.parametrize("kind", KINDS)
def test_prepared_removal_survives_a_migration_and_its_old_pages_are_reaped(kind: int, kept: int) -> None:
    kv = with_backlog(kind, REBUILD_VERSION)
    txid = kv.prepare(write_of(KEY, [keeping_last(kind, kept)], [0 if kind == op.LIST else 40 - kept]))
    kv.migrate()
    kv.decide(txid)
    assert len(kv.orphans()) == 1
    kv.reap_all()
    assert len(kv.query(KEY, READ_ALL[kind])) == kept * (2 if kind == op.SORTED_SET else 1)
    assert len(kv.rows(b"x")) == kept * (2 if kind == op.SORTED_SET else 1)
    assert kv.get().ttl_ms == (100 if kept or kind == op.STREAM else 0)
