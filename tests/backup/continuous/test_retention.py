"""Which backups and increments the follower keeps."""

from __future__ import annotations

import pytest

from raftkv.backup.catalog import Catalog
from raftkv.backup.continuous import retention
from raftkv.backup.continuous.points import find_point
from raftkv.backup.continuous.retention import backups_for_follower, backups_to_keep, prune_increments
from tests.backup.continuous.stored import CHAIN, NEW, OLD, MemoryShelf, at, backup, catalog_of, finish, positions_at


def prune(shelf: MemoryShelf, catalog: Catalog, current: bytes = CHAIN) -> int:
    return finish(prune_increments(shelf, catalog, current))


@pytest.mark.parametrize(
    ("seconds", "kept"),
    [
        ([100], [100]),
        ([10, 20, 30, 40, 50], [30, 40, 50]),
        ([10, 20, 31, 40, 50], [20, 31, 40, 50]),
        ([10, 20, 30, 46, 47, 48, 49, 50], [30, 46, 47, 48, 49, 50]),
        ([10, 20, 900], [20, 900]),
    ],
)
def test_the_kept_backups_cover_the_period_however_many_there_are(seconds: list[int], kept: list[int]) -> None:
    *earlier, new = (backup(number, each) for number, each in enumerate(seconds, 1))
    for catalog in (catalog_of(*earlier), catalog_of(*earlier, new, renamed=backup(99, 45))):
        assert seconds[-backups_to_keep(catalog, new, 20_000) :] == kept


@pytest.mark.parametrize("jump", [{"made_ms": at(10**6)}, {"cluster_time_ms": 10**9}])
def test_a_jump_of_one_clock_deletes_no_backup(jump: dict[str, int]) -> None:
    assert backups_to_keep(catalog_of(backup(1, 10), backup(2, 11)), backup(3, 12)._replace(**jump), 20_000) == 3


@pytest.mark.parametrize(
    ("keeps_s", "now_s", "needed"),
    [([20], 45, 4), ([90, 6], 45, 3), ([0, 20], 45, 4), ([20, 0], 45, 0), ([20], 59, 3), ([20], 60, 0), ([], 45, 0)],
)
def test_a_manual_backup_keeps_the_last_followers_period(keeps_s: list[int], now_s: int, needed: int) -> None:
    shelf = MemoryShelf()
    for number, keep_s in enumerate(keeps_s, 41 - len(keeps_s)):
        shelf.add([number], keep_ms=1000 * keep_s, cluster_time_ms=1000 * number)
    catalog = catalog_of(*(backup(number, 10 * number) for number in range(1, 5)))
    assert finish(backups_for_follower(shelf, catalog, backup(5, now_s, chain=b""))) == needed


def test_every_time_since_the_oldest_numbered_backup_stays_restorable(monkeypatch: pytest.MonkeyPatch) -> None:
    def points() -> list[object]:
        found = [finish(find_point(shelf, catalog, at(half / 2))) for half in range(41, 90)]
        return [each and (each.base, each.numbers) for each in found]

    monkeypatch.setattr(retention, "DELETES_AT_ONCE", 4)
    shelf = MemoryShelf().add(range(1, 41))
    catalog = catalog_of(backup(2, 20.5), backup(3, 30.5), renamed=backup(1, 1.5))
    before = points()
    assert (prune(shelf, catalog), prune(shelf, catalog), shelf.of()) == (14, 0, list(range(15, 41)))
    assert points() == before and before[-1] == (backup(3, 30.5), range(31, 41))
    assert finish(find_point(shelf, catalog, at(17))) is None, "the renamed backup is restored alone"


def test_positions_protect_the_increments_of_a_backup_whose_date_is_too_late() -> None:
    shelf = MemoryShelf().add(range(1, 41))
    prune(shelf, catalog_of(backup(1, 10.5)._replace(made_ms=at(1000))))
    assert shelf.of() == list(range(11, 41))


def test_users_that_changed_after_the_backup_are_kept_although_no_key_did() -> None:
    idle = {"starts": positions_at(5), "positions": positions_at(5)}
    shelf = MemoryShelf().add(range(1, 6)).add(range(6, 21), **idle).add(range(21, 41), **idle, users_at=21)
    prune(shelf, catalog_of(backup(1, 5)._replace(made_ms=at(20))))
    assert shelf.of() == list(range(15, 41))


def test_a_chain_with_a_backup_keeps_its_last_increment() -> None:
    shelf = MemoryShelf().add(range(1, 10))
    prune(shelf, catalog_of(backup(1, 100)), NEW)
    assert shelf.of() == [9]


def test_a_chain_without_a_backup_goes_as_a_whole_once_it_is_older_than_all_backups() -> None:
    shelf = MemoryShelf().add(range(1, 10), OLD).add(range(10, 20)).add(range(1, 4), NEW)
    assert prune(shelf, catalog_of(backup(1, 12, b""))) == 0
    assert prune(shelf, catalog_of(backup(1, 100, b""), renamed=backup(2, 1, OLD))) == 9
    assert finish(shelf.chains()) == [CHAIN, NEW]


def test_nothing_is_deleted_without_a_backup_or_while_a_manifest_is_unreadable() -> None:
    shelf, late = MemoryShelf().add(range(1, 10), OLD).add(range(10, 41)), backup(2, 30)
    damaged = Catalog("place", {"backup-000001.json": b"{", late.file_name: late.encode()})
    assert [prune(shelf, catalog) for catalog in (damaged, catalog_of(), catalog_of(renamed=late))] == [0, 0, 0]
    assert len(shelf.files) == 40
