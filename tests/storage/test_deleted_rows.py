"""Which ranges are compacted for deleted rows, and how much memory the notes take."""

from __future__ import annotations

import pytest

from raftkv.storage import deleted_rows
from raftkv.storage.deleted_rows import DeletedRows, Table

MB = 1_000_000


def test_only_the_part_of_a_table_with_deletions_is_compacted() -> None:
    rows = DeletedRows()
    for key in (b"c", b"e", b"x"):
        rows.note(key, 10 * MB)
    assert rows.take_ranges([Table(b"a", b"m", 64 * MB), Table(b"n", b"z", 64 * MB)], 1000 * MB).ranges == [
        (b"c", b"e\0")
    ]


def test_a_small_table_over_all_keys_does_not_have_everything_rewritten() -> None:
    rows = DeletedRows()
    rows.note(b"a", MB)
    rows.note(b"z", MB)
    assert (
        rows.take_ranges(
            [Table(b"a", b"z", 1000), Table(b"a", b"m", 64 * MB), Table(b"n", b"z", 64 * MB)], 1000 * MB
        ).ranges
        == []
    )


def test_deletions_add_up_over_time() -> None:
    rows, tables = DeletedRows(), [Table(b"a", b"z", 10 * MB)]
    found = []
    for key in (b"b", b"c", b"d", b"e"):
        rows.note(key, MB)
        found.append(rows.take_ranges(tables, 1000 * MB).ranges)
    assert found == [[], [], [(b"b", b"d\0")], []]


def test_the_oldest_notes_are_dropped_at_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deleted_rows, "MEMORY_BYTES_MAX", 10_000)
    rows = DeletedRows()
    for number in range(1000):
        rows.note(b"%03d" % number, MB)
    [(start, end)] = rows.take_ranges([Table(b"0", b"a", MB)], 1000 * MB).ranges
    assert (start > b"900", end) == (True, b"999\0")


def test_a_large_database_needs_room_for_one_range_and_its_upper_levels_only() -> None:
    tables = [Table(b"%03d" % n, b"%03d~" % n, 64 * MB, 6) for n in range(500)] + [Table(b"300", b"400", 100 * MB, 5)]
    rows = DeletedRows()
    rows.note(b"007a", 64 * MB)
    assert rows.take_ranges(tables, 149 * MB) == ([], 150 * MB)
    assert rows.take_ranges(tables, 150 * MB) == ([(b"007a", b"007a\0")], 0)


@pytest.mark.parametrize(("free_mb", "is_compacted"), [(5000, False), (400, True), (310, True), (290, False)])
def test_a_tenth_is_worth_compacting_only_on_a_short_disk_that_has_room(free_mb: int, is_compacted: bool) -> None:
    rows = DeletedRows()
    rows.note(b"c", 30 * MB)
    assert bool(rows.take_ranges([Table(b"a", b"z", 300 * MB, 6)], free_mb * MB).ranges) == is_compacted


def test_tables_inside_dead_ranges_need_no_room() -> None:
    tables = [Table(b"%d" % n, b"%d~" % n, 64 * MB, 6) for n in range(10)] + [Table(b"0", b"9~", 2 * MB, 5)]
    assert deleted_rows.room_for_dead(tables, [(b"1a", b"7")], (b"1a", b"7")) == 1.5 * 66 * MB
