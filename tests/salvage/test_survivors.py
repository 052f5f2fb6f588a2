"""Which directory of a group is selected, what its replay yields, and when it counts as a majority."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from raftkv.backup.clocks import floor_of
from raftkv.backup.errors import BackupError
from raftkv.machines.revisions import revision_after
from raftkv.raft.entry import EntryKind
from raftkv.raft.membership import FIRST_GIVEN
from raftkv.raft.write_barrier import WriteBarrier
from raftkv.salvage.findings import Findings
from raftkv.storage.errors import EngineFailed
from raftkv.storage.memory import MemoryEngine
from tests import wire as op
from tests.machines.support import Client
from tests.salvage.directories import (
    LOST_MS,
    A,
    B,
    Directories,
    Log,
    config,
    controllers,
    holders,
    join,
    lossy,
    pairs,
    put,
    raised,
    salvage,
)

NEW = FIRST_GIVEN
FLOOR_MS = 1 << 40


def serving(cluster_version: int = 2) -> Log:
    return Log(1, cluster_version=cluster_version).then(config(1, 1, 1), put(A, b"1"))


def members(log: Log, voters: tuple[int, ...], learners: tuple[int, ...] = ()) -> tuple[EntryKind, bytes]:
    stores = tuple((number, log.store_id(number)) for number in sorted(voters + learners))
    membership = replace(log.members, voters=voters, learners=learners, stores=stores, given=NEW)
    return EntryKind.MEMBERSHIP, membership.encode()


def voters(findings: Findings) -> tuple[int, int, bool]:
    (survivor,) = findings.survivors
    return survivor.voters_read, survivor.voters, findings.is_complete


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("compacted", [False, True])
def test_the_last_term_counts_before_the_last_index(order: int, compacted: bool) -> None:
    log, directories = serving(), Directories()
    logs = [log.then(*[put(A, b"overwritten")] * 5), log.in_term(2).then(put(A, b"2"))]
    for number, each in enumerate([*logs, logs[1].then(put(B, b"tail"))]):
        directories.add(each, [number], compacted=compacted and number > 0)
    directories.paths = directories.paths[::order]
    findings = directories.salvage()
    assert (pairs(findings), findings.keys, findings.problems) == ({A: b"2", B: b"tail"}, [1, 1], {})
    assert voters(findings) == (3, 3, True)


@pytest.mark.parametrize(("others", "expected"), [([0], (1, 3, False)), ([0, 1], (2, 3, True))])
def test_a_learner_may_be_the_survivor_but_is_no_voter(others: list[int], expected: tuple[int, int, bool]) -> None:
    log, directories = serving(), Directories()
    log = log.then(members(log, (0, 1, 2), (NEW,)))
    directories.add(log, others)
    directories.add(log.then(put(A, b"2")), [NEW])
    findings = directories.salvage()
    assert (pairs(findings), voters(findings)) == ({A: b"2"}, expected)


def test_copies_of_one_directory_are_one_voter() -> None:
    directories = Directories()
    directories.add(serving(), [0, 0])
    assert voters(directories.salvage()) == (1, 3, False)


def test_a_wiped_directory_is_not_the_voter_that_it_replaces() -> None:
    log, directories = serving(), Directories()
    directories.add(log, [0])
    directories.add(log, [1], store_id=b"w" * 16)
    assert voters(directories.salvage()) == (1, 3, False)


@pytest.mark.parametrize(
    ("last", "numbers", "expected"),
    [
        ((0, 1, 2, NEW), [0, 1], (2, 4, False)),
        ((0, 1, 2, NEW), [0, 1, NEW], (3, 4, True)),
        ((0, 1, NEW), [0, 2], (1, 3, False)),
        ((0, 1), [2], (0, 2, False)),
        ((0, 1), [2, 0, 1], (2, 2, True)),
    ],
)
def test_the_last_membership_in_the_log_counts_even_if_it_removes_the_survivor(
    last: tuple[int, ...], numbers: list[int], expected: tuple[int, int, bool]
) -> None:
    log, directories = serving(), Directories()
    directories.add(log.then(members(log, last), put(A, b"2")), numbers[:1])
    for number in numbers[1:]:
        directories.add(log, [number])
    findings = directories.salvage()
    assert (pairs(findings), voters(findings)) == ({A: b"2"}, expected)


def test_a_voter_with_a_damaged_log_may_have_had_more() -> None:
    directories = Directories()
    _, damaged = directories.add(serving(), compacted=True)
    directories.disk.remove_tree(f"{damaged}/wal")
    findings = directories.salvage()
    assert (pairs(findings), voters(findings)) == ({A: b"1"}, (1, 3, False))
    assert list(findings.problems) == [damaged]


@pytest.mark.parametrize(("numbers", "expected"), [([0, 1], (1, 3, False)), ([1, 2], (2, 3, True)), ([], None)])
def test_an_unreadable_shard_is_taken_from_the_next_directory(
    numbers: list[int], expected: tuple[int, int, bool] | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An older copy of the damaged directory doesn't stand in for it as a voter."""
    log, directories, scan = serving(), Directories(), MemoryEngine.scan
    (damaged,) = directories.add(log.then(put(B, b"unreadable")), [0], compacted=True)
    directories.add(log, numbers)

    def failing(engine: MemoryEngine, start: bytes, end: bytes) -> Any:
        for key, row in scan(engine, start, end):
            if row.endswith(b"unreadable"):
                raise EngineFailed("engine", "block checksum mismatch")
            yield key, row

    monkeypatch.setattr(MemoryEngine, "scan", failing)
    findings = directories.salvage()
    assert pairs(findings) == {A: b"1"} and "shard 1 can't be read" in findings.problems[damaged]
    if expected is None:
        assert holders(findings) == [("stale", 1), ("missing", 0)]
    else:
        assert voters(findings) == expected


@pytest.mark.parametrize("is_released", [False, True])
def test_commands_behind_a_write_barrier_have_no_effect(is_released: bool) -> None:
    log = serving().then((EntryKind.WRITE_BARRIER, WriteBarrier(7, True).encode()), put(A, b"refused"))
    findings = salvage(log.then(*[(EntryKind.WRITE_BARRIER, WriteBarrier(7).encode()), put(B, b"2")] * is_released))
    assert pairs(findings) == ({A: b"1", B: b"2"} if is_released else {A: b"1"}) and findings.is_complete


def test_the_cluster_version_rises_within_the_tail() -> None:
    client = Client(0, shards=2)
    findings = salvage(serving(0).then(client.command(op.INCR, A, 10), raised(2), client.command(op.INCR, A, 100)))
    assert (pairs(findings), findings.manifest.cluster_version) == ({A: b"101"}, 2)


def restoring() -> Log:
    return Log(1).then(config(1, 1, 1), [op.RESTORE_CLOSE, 1, 1, FLOOR_MS], [op.RESTORE_FILL, 1, [[A, b"1", 0]]])


def test_a_partial_restore_is_no_copy() -> None:
    findings = salvage(restoring(), controllers(join(1), [op.RESTORE_BEGIN, bytes(16), FLOOR_MS]))
    assert (pairs(findings), holders(findings)) == ({}, [("missing", 0)] * 2)
    assert "being restored" in findings.holdings[0].reason
    assert floor_of(findings.manifest, 0) > FLOOR_MS, "the restore may have been completed in the lost tail"


def test_versions_exceed_those_of_a_restore_whose_cluster_time_is_not_logged_yet() -> None:
    findings = salvage(restoring().then([op.RESTORE_OPEN, 1, True]))
    assert pairs(findings) == {A: b"1"}
    assert revision_after(floor_of(findings.manifest, 0)) > findings.contents.shards[0][0].revision + (1 << 39)


def test_versions_exceed_those_of_a_lost_tail_of_any_length() -> None:
    year_ms, first = 365 * 86_400_000, config(1, 1, 2)
    manifest = salvage(stale=[Log(1).then(first, [op.MAP_TIME, 9_000]), Log(2).then(first, [op.MAP_TIME, 7])]).manifest
    assert manifest.cluster_time_ms == 9_000
    assert floor_of(manifest, manifest.made_ms + year_ms) > 9_000 + year_ms


@pytest.mark.long
@pytest.mark.parametrize("witness", ["controllers", "log", "engine", "engine, old log damaged"])
def test_directories_from_before_a_group_was_bootstrapped_again_are_skipped(witness: str) -> None:
    first, loss, rejoined = config(1, 1, 2), lossy(config(2, 1, 1), [2], [1]), config(3, 1, 2)
    directories, compacted = Directories(), witness != "log"
    old = directories.add(Log(2).in_term(9).then(first, put(B, b"old")), compacted=compacted)
    if witness.endswith("damaged"):
        for path in old:
            directories.disk.remove_tree(f"{path}/wal")
    directories.add(Log(1).then(first, loss, put(B, b"new"), rejoined), compacted=compacted)
    if witness == "controllers":
        directories.add(controllers(join(1, 2), [op.LOSE, "shardkv", [2], 1, [1], []]), [0])
    else:
        directories.add(Log(2).then(lossy(first, [2]), loss, rejoined), compacted=compacted)
    findings = directories.salvage()
    assert (pairs(findings), holders(findings)) == ({B: b"new"}, [("complete", 1)] * 2)
    assert list(findings.problems) == old and all(text.startswith("skipped") for text in findings.problems.values())
    assert not {each.candidate.source.path for each in findings.survivors} & set(old)


@pytest.mark.parametrize("has_controllers", [False, True])
def test_so_are_those_of_coordinators(has_controllers: bool) -> None:
    directories = Directories()
    old = directories.add(Log(1, "coordinator").in_term(9).then([op.MAP_TIME, LOST_MS - 1]))
    directories.add(serving())
    if has_controllers:
        directories.add(controllers([op.REGISTER, 1, ["h:1"]], [op.LOSE, "coordinator", [1], 0, [], []]), [0])
    else:
        directories.add(Log(1, "coordinator").then([op.MAP_TIME, LOST_MS]), compacted=True)
    assert list(directories.salvage().problems) == old


def test_directories_of_two_clusters_are_refused() -> None:
    directories = Directories()
    directories.add(serving(), [0])
    directories.add(serving(), [1], cluster_id=b"o" * 16)
    with pytest.raises(BackupError, match="salvage one cluster at a time"):
        directories.salvage()


@pytest.mark.parametrize("log", [Log(1), controllers(join(1)), Log(1, "coordinator")])
def test_directories_without_shards_are_refused(log: Log) -> None:
    with pytest.raises(BackupError, match="no usable directory holds shards"):
        salvage(log)
