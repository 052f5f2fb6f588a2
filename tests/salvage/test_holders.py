"""Which copy of a shard is taken, and whether it is called complete. Shard 1 is the one that migrates."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.backup.errors import BackupError
from raftkv.backup.manifest import Salvaged
from raftkv.machines.rows import KIND_VALUE
from tests import wire as op
from tests.machines.support import Client
from tests.salvage.directories import (
    LOST_MS,
    A,
    B,
    Log,
    config,
    controllers,
    holders,
    join,
    lossy,
    pairs,
    put,
    salvage,
)

FIRST, MOVED = config(1, 1, 1), config(2, 1, 2)
GIVEN_UP = config(2, 0, 0, given_up_ms=LOST_MS)


def freeze(log: Log, to_gid: int, num: int) -> Log:
    list_id = len(log.entries) + 1
    return log.then([op.EXPORT_LIST, 1, to_gid, num, 1], [op.EXPORT_ASK, 1, to_gid, num, 1, list_id, list_id])


def importing(num: int, source_gid: int) -> list[Any]:
    rows = [[KIND_VALUE + B, bytes(9) + b"imported"]]
    return [[op.IMPORT_START, 1, num, 1, source_gid, 9], [op.IMPORT_CHUNK, 1, num, 1, 9, 0, rows, None, 9]]


def install(num: int) -> list[Any]:
    return [[op.IMPORT_ASK, 1, num, 1, 9], [op.IMPORT_INSTALL, 1, num, 1, 9, 2, [], 1, 0, 0, 0, 0]]


SERVING = Log(1).then(FIRST, put(B, b"source"), MOVED)
FROZEN = freeze(SERVING, 2, 2)
RELEASED = FROZEN.then([op.EXPORT_RELEASE, 1, 2, 2])
WAITING = Log(2).then(FIRST, MOVED)
IMPORTING = WAITING.then(*importing(2, 1))
INSTALLED = IMPORTING.then(*install(2), put(B, b"destination"))
HANDED_ON = freeze(INSTALLED.then(config(3, 1, 3)), 3, 3).then([op.EXPORT_RELEASE, 1, 3, 3])
THAWED = FROZEN.then(lossy(config(3, 1, 1), [2], kept=[[1, 1]]), put(B, b"thawed"))
LONG_TAIL = SERVING.then(config(3, 1, 1, also=[2]), *(put(B, b"uncommitted") for _ in range(5)))
CASES: dict[str, tuple[list[Log], list[Log], str, int, bytes | None]] = {
    "destination absent": ([SERVING], [], "complete", 1, b"source"),
    "copying": ([SERVING], [IMPORTING], "complete", 1, b"source"),
    "handoff": ([FROZEN, IMPORTING], [], "complete", 1, b"source"),
    "handoff, stale destination": ([FROZEN], [IMPORTING], "stale", 1, b"source"),
    "handoff, no destination": ([FROZEN], [], "stale", 1, b"source"),
    "handoff, handed on since": ([FROZEN, HANDED_ON], [], "stale", 1, b"source"),
    "installed": ([FROZEN, INSTALLED], [], "complete", 2, b"destination"),
    "served by both": ([INSTALLED], [SERVING], "complete", 2, b"destination"),
    "served by both, with a long tail": ([INSTALLED], [LONG_TAIL], "complete", 2, b"destination"),
    "installed, stale destination": ([FROZEN], [INSTALLED], "stale", 2, b"destination"),
    "served by neither": ([RELEASED], [WAITING], "missing", 0, None),
    "partly imported": ([RELEASED], [IMPORTING], "missing", 0, None),
}


@pytest.mark.parametrize("case", CASES)
def test_a_migrating_shard(case: str) -> None:
    logs, stale, condition, gid, value = CASES[case]
    findings = salvage(*logs, stale=stale)
    assert (holders(findings)[1], pairs(findings).get(B)) == ((condition, gid), value)
    assert bool(findings.holdings[1].reason) == (condition != "complete")
    assert findings.manifest.places[1] == gid and (condition == "complete" or not findings.is_complete)


@pytest.mark.parametrize("compacted", [False, True])
def test_a_thawed_shard_is_newer_than_the_copy_in_the_lost_group(compacted: bool) -> None:
    findings = salvage(THAWED, INSTALLED, compacted=compacted)
    assert (holders(findings), pairs(findings)) == ([("complete", 1)] * 2, {B: b"thawed"})


def test_the_copy_in_a_lost_group_is_not_complete_after_the_thawed_shard_has_moved_on() -> None:
    source = freeze(THAWED.then(config(4, 1, 3)), 3, 4).then([op.EXPORT_RELEASE, 1, 3, 4])
    assert holders(salvage(source, INSTALLED, compacted=True))[1] == ("stale", 2)


def test_a_group_that_has_not_heard_that_it_left_is_complete_if_it_was_not_thawed() -> None:
    source, left = FROZEN.then(config(3, 1, 1)), controllers(join(1), join(2), [op.LEAVE, [2]])
    assert holders(salvage(source, INSTALLED, stale=[left]))[1] == ("complete", 2)
    assert holders(salvage(source, INSTALLED.then([op.IMPORT_RELEASED, 1, 2])))[1] == ("complete", 2)


def test_a_shard_that_was_declared_lost_has_no_older_copy() -> None:
    first = config(1, 1, 2, also=[3])
    other = Log(1).then(first, lossy(config(2, 1, 3), [2], [1]))
    findings = salvage(other, Log(2).then(first, put(B, b"void")), compacted=True)
    assert (holders(findings)[1], findings.holdings[1].reason) == (("missing", 0), "no directory of group 3")


def test_leave_force_voids_all_earlier_copies() -> None:
    later = Log(2).then(FIRST, GIVEN_UP, config(3, 2, 3), put(A, b"new"))
    findings = salvage(later, Log(1).then(FIRST, put(A, b"void"), put(B, b"void")))
    assert (holders(findings), pairs(findings)) == ([("complete", 2), ("missing", 0)], {A: b"new"})


def test_only_the_controllers_know_that_no_group_has_joined_after_leave_force() -> None:
    group, emptied = Log(1).then(FIRST, put(A, b"void"), GIVEN_UP), controllers(join(1), [op.GIVE_UP, [1]])
    assert holders(salvage(group)) == holders(salvage(group, stale=[emptied])) == [("missing", 0)] * 2
    assert holders(salvage(group, emptied)) == [("complete", 0)] * 2


def test_a_shard_was_never_served_if_a_majority_of_its_first_owner_has_not_heard_of_it() -> None:
    one = Log(1).then(config(1, 1, 2))
    findings = salvage(one, Log(2))
    assert holders(findings) == [("complete", 1), ("complete", 0)] and findings.is_complete
    assert holders(salvage(one, stale=[Log(2)]))[1] == holders(salvage(one))[1] == ("missing", 0)


@pytest.mark.parametrize("taken", [[FIRST], [FIRST, GIVEN_UP]])
def test_unless_that_group_may_have_been_bootstrapped_again(taken: list[Any]) -> None:
    findings = salvage(Log(2).then(FIRST, GIVEN_UP, config(3, 2, 1)), Log(1).then(*taken))
    assert holders(findings) == [("complete", 2), ("missing", 0)]


def test_selected_shards_are_judged_alone() -> None:
    first = config(1, 1, 2)
    one, two = Log(1).then(first, put(A, b"1")), Log(2).then(first, put(B, b"2"))
    assert salvage(stale=[two]).manifest.salvage == Salvaged(stale=(1,), missing=(0,), omitted=())
    findings = salvage(two, stale=[one], shards=[1])
    assert (pairs(findings), findings.keys, findings.is_complete) == ({B: b"2"}, [0, 1], True)
    assert findings.manifest.salvage == Salvaged(stale=(), missing=(), omitted=(0,))
    assert [group.gid for group in findings.manifest.groups] == [2]
    with pytest.raises(BackupError, match="there is no shard 2: the cluster has shards 0-1"):
        salvage(two, shards=[1, 2])


def test_the_last_group_to_leave_is_not_called_lost():
    left = Log(1).then(FIRST, lossy(GIVEN_UP, [1]))
    with pytest.raises(BackupError, match="removed the last group from the cluster; this replica has deleted its data"):
        salvage(left)
    with pytest.raises(BackupError, match="declared group 1 lost; this replica has deleted its data"):
        salvage(Log(1).then(FIRST, lossy(config(2, 2, 2), [1], [0, 1])))


@pytest.mark.parametrize("compacted", [False, True])
def test_a_salvaged_backup_belongs_to_no_chain(compacted: bool) -> None:
    trails = [Client(9, timestamp_ms=LOST_MS).command(op.SET_TRAIL, bytes(16), 999, shard=shard) for shard in (0, 1)]
    findings = salvage(Log(1, cluster_version=6).then(FIRST, *trails, put(B, b"v")), compacted=compacted)
    assert (pairs(findings), findings.manifest.chain, findings.manifest.positions) == ({B: b"v"}, b"", ())
