"""Finding the cut of a time, and the full backup and increments that restore it."""

from __future__ import annotations

import asyncio
import random
from datetime import datetime

import pytest

from raftkv.backup.catalog import Catalog
from raftkv.backup.continuous.chains import Chain
from raftkv.backup.continuous.points import Period, find_periods, find_point, tied_to
from raftkv.backup.continuous.replay import Progress
from raftkv.backup.continuous.shelves import name_of
from raftkv.backup.errors import BackupError, IncrementDamaged
from tests.backup.continuous.stored import CHAIN, NEW, OLD, MemoryShelf, at, backup, catalog_of, finish, increment

WEEK_S = 604_800


def found(shelf: MemoryShelf, catalog: Catalog, seconds: float | None, resumed: bytes = b"") -> object:
    """Return the number of the full backup, and those of the first and the last increment."""
    point = finish(find_point(shelf, catalog, None if seconds is None else at(seconds), resumed.__eq__))
    return point and (point.base.number, point.numbers[0], point.numbers[-1])


def test_a_time_selects_the_last_backup_and_the_last_cut_by_then() -> None:
    shelf = MemoryShelf().add(range(1, 21)).add([7, 8], last_cut=6).add([20], last_cut=19)
    catalog = catalog_of(backup(1, 2.5), backup(2, 12.5))
    expected = {
        2.999: None, 3: (1, 3, 3), 5.999: (1, 3, 5), 8.5: (1, 3, 6), 9: (1, 3, 9), 12.4: (1, 3, 12), 12.5: None,
        13: (2, 13, 13), 99: (2, 13, 19), None: (2, 13, 19),
    }  # fmt: skip
    assert {seconds: found(shelf, catalog, seconds) for seconds in expected} == expected
    with pytest.raises(BackupError, match="has no backup as old as that"):
        found(shelf, catalog, 2)


def test_a_backup_is_used_alone_if_no_later_cut_belongs_to_it() -> None:
    shelf = MemoryShelf().add(range(1, 10))
    for latest in (backup(2, 30), backup(2, 5.5, b""), backup(2, 9.5)._replace(made_ms=at(4))):
        assert found(shelf, catalog_of(backup(1, 1), latest), None) is None


def test_a_backup_that_is_dated_too_late_does_not_hide_the_changes_after_it() -> None:
    shelf = MemoryShelf().add(range(1, 10))
    assert found(shelf, catalog_of(backup(1, 2.5)._replace(made_ms=at(3600))), None) == (1, 3, 9)
    assert found(shelf, catalog_of(backup(1, 9)._replace(made_ms=at(9.5))), None) is None


def test_a_new_chain_counts_from_its_first_backup() -> None:
    shelf = MemoryShelf().add(range(1, 6)).add(range(8, 15), NEW)
    assert found(shelf, catalog_of(backup(1, 1.5)), None) == (1, 2, 5)
    catalog = catalog_of(backup(1, 1.5), backup(2, 3.5), backup(3, 7, b""), backup(4, 10.5, NEW))
    assert [found(shelf, catalog, seconds) for seconds in (6, 10, 12)] == [(2, 4, 5), None, (4, 11, 12)]
    assert finish(find_periods(shelf, catalog)) == [Period(CHAIN, at(1.5), at(5), 5), Period(NEW, at(10.5), at(14), 7)]


@pytest.mark.parametrize(("numbers", "missing"), [(range(5, 10), 4), ([], 1)])
def test_lost_first_increments_are_an_error_unless_the_manifest_was_renamed(numbers: range, missing: int) -> None:
    shelf, base = MemoryShelf().add(numbers), backup(1, 1.5)
    for seconds in (3, None):
        with pytest.raises(IncrementDamaged, match=f"{name_of(CHAIN, missing)} is missing"):
            found(shelf, catalog_of(base), seconds)
        assert found(shelf, catalog_of(kept=base), seconds) is None
    with pytest.raises(IncrementDamaged, match="is missing"):
        finish(find_periods(shelf, catalog_of(base)))
    assert finish(find_periods(shelf, catalog_of(kept=base))) == []
    assert found(shelf.add(range(1, 10)), catalog_of(kept=base), None) == (1, 2, 9)


def test_a_resumed_restore_keeps_its_backup_and_may_go_on_to_a_later_cut() -> None:
    shelf, first, second = MemoryShelf().add(range(1, 10)), backup(1, 1.5), backup(2, 12.5)
    point = finish(find_point(shelf, catalog_of(first), None))
    catalog = catalog_of(first, second)
    assert found(shelf, catalog, None, point.id) == (1, 2, 9)
    shelf.add(range(10, 16))
    assert [found(shelf, catalog, None, id) for id in (point.id, second.id, b"")] == [(1, 2, 15), None, (2, 13, 15)]
    assert Progress(3, done=4, begun=9).remaining(point) == range(5, 10)
    with pytest.raises(BackupError, match="has already applied changes up to 2027-01-15T08:00:10Z"):
        Progress(3, done=4, begun=10, begun_ms=at(10)).remaining(point)


def test_a_backup_is_tied_only_to_a_chain_at_its_place() -> None:
    shelf = MemoryShelf().add([1])
    assert [finish(tied_to(shelf, backup(1, 2, chain))) for chain in (CHAIN, OLD)] == [backup(1, 2), backup(1, 2, b"")]


def restored_cut(shelf: MemoryShelf, catalog: Catalog, at_ms: int) -> int | None:
    point = finish(find_point(shelf, catalog, at_ms))
    if point is not None:
        asyncio.run(point.chain.verify(point.numbers, lambda _: None))
    return point and point.cut.number


@pytest.mark.parametrize("seed", range(30))
def test_damage_never_changes_the_cut_silently_and_the_advice_works(seed: int) -> None:
    rng, shelf, cuts = random.Random(seed), MemoryShelf(), []
    for number in range(1, 31):
        cuts += [number] * (number == 1 or rng.random() < 0.7)
        shelf.add([number], last_cut=cuts[-1])
    for number in (damaged := rng.sample(range(1, 30), rng.randrange(5))):
        content = shelf.files.pop((CHAIN, number))
        shelf.files |= rng.choice([{}, {(CHAIN, number): content[:30]}, {(CHAIN, number): content[:-1]}])
    catalog = catalog_of(backup(1, 0.5), backup(2, 15.5))
    for seconds in rng.sample(range(1, 32), 8):
        at_ms, named = at(seconds + 0.2), []
        while at_ms:  # the advice may lead to another, earlier damage
            try:
                cut = restored_cut(shelf, catalog, at_ms)
            except IncrementDamaged as damage:
                assert int(damage.where[-12:]) in set(damaged) - set(named)
                named.append(int(damage.where[-12:]))
                _, _, advice = str(damage).partition("--at ")
                at_ms = advice and round(1000 * datetime.fromisoformat(advice).timestamp())
            else:
                first = 16 if at_ms >= at(15.5) else 1
                assert cut == max((each for each in cuts if first <= each and at(each) <= at_ms), default=None)
                break


def test_a_hole_before_the_backup_does_not_matter() -> None:
    whole, catalog = MemoryShelf().add(range(1, 41)), catalog_of(backup(1, 30.5))
    for low in range(2, 31):
        for high in range(low, 31):
            shelf = MemoryShelf()
            shelf.files = {name: content for name, content in whole.files.items() if not low <= name[1] <= high}
            assert [found(shelf, catalog, seconds) for seconds in (31.5, None)] == [(1, 31, 31), (1, 31, 40)], (
                low,
                high,
            )


class Week(MemoryShelf):
    """A week's increments except those in the `hole`. They are made when they are read."""

    def __init__(self, hole: range) -> None:
        self.hole, self.reads = hole, 0

    async def numbers(self, chain: bytes) -> range:
        return range(1, WEEK_S + 1)

    async def read(self, chain: bytes, number: int, start: int, length: int) -> bytes | None:
        self.reads += 1
        return None if number in self.hole else increment(number)[start : start + length]


@pytest.mark.parametrize(("hole", "reads_max"), [(range(0), 2 * 20 + 1), (range(100, 500_000), 20 * 20)])
def test_a_search_among_a_week_reads_a_logarithmic_number_of_headers(hole: range, reads_max: int) -> None:
    for second in (518_401, 555_555, WEEK_S):
        shelf = Week(hole)
        assert found(shelf, catalog_of(backup(7, 518_400.5)), second + 0.5) == (7, 518_401, second)
        assert shelf.reads <= reads_max


def test_a_header_of_many_shards_is_read_whole() -> None:
    positions = [1 << 40] * 1024
    shelf = MemoryShelf().add([1], starts=positions, positions=positions, clocks_ms=positions)
    assert finish(Chain(shelf, CHAIN, range(1, 2)).header(1)).positions == positions
