"""The verdict on a transaction that writes key A in group 1 and key B in group 2, and what a restore reads of it."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.machines.collections.editor import digest_of
from raftkv.machines.collections.operations import LIST_PUSH, encode_operations
from raftkv.machines.revisions import ABSENT_MARK
from raftkv.machines.txids import make_txid
from raftkv.salvage import findings as findings_module
from raftkv.salvage.findings import Findings
from raftkv.salvage.transactions import Transaction, Verdict
from tests import wire as op
from tests.machines.support import Client
from tests.salvage.directories import LOST_MS, A, B, Log, config, controllers, join, lossy, pairs, salvage
from tests.salvage.transaction_logs import LATER, TXID, group

BEGIN = [op.BEGIN, TXID, bytes(16), [0, 1]]
COMMIT, ABORT = [op.DECIDE, TXID, True], [op.DECIDE, TXID, False]
BOTH = {A, B}


def coordinators(*commands: Any) -> Log:
    return Log(1, "coordinator", cluster_version=1).then(*commands)


def examined(cluster_version: int, one: str, two: str | None, decisions: list[Any] | None, stale: str) -> Findings:
    """`stale` has 1, 2 or c for each group of which a single directory survives. None stands for no directory."""
    logs = {"1": group(0, cluster_version, one)}
    if two is not None:
        logs["2"] = group(1, cluster_version, two)
    if decisions is not None:
        logs["c"] = coordinators(*decisions)
    return salvage(*(log for name, log in logs.items() if name not in stale), stale=[logs[name] for name in stale])


def check(findings: Findings, verdict: str | None, keys: set[bytes], is_behind: bool) -> None:
    assert [each.verdict for each in findings.transactions] == ([] if verdict is None else [verdict])
    assert set(pairs(findings)) == keys
    assert findings.is_complete == (not is_behind and verdict not in ("in doubt", "partial"))


@pytest.mark.long
@pytest.mark.parametrize(
    ("one", "two", "stale", "verdict", "keys"),
    [
        ("yes", "yes", "", "committed", BOTH),
        ("yes", "yes", "12", "committed", BOTH),
        ("yes", "yes commit", "1", "committed", BOTH),
        ("yes commit", "yes commit", "12", None, BOTH),
        ("yes", "", "", "aborted", set()),
        ("yes", "", "1", "aborted", set()),
        ("yes", "abort", "", "aborted", set()),
        ("yes", "abort later", "1", "in doubt", set()),
        ("yes later", "later sweep", "", "aborted", set()),
        ("yes", "", "2", "in doubt", set()),
        ("yes", "abort", "2", "in doubt", set()),
        ("yes", None, "", "in doubt", set()),
        ("yes", "yes commit later", "1", "committed", BOTH),
        ("yes", "yes commit later sweep", "1", "in doubt", {B}),
        ("yes commit", "", "2", "partial", {A}),
        ("yes commit", "commit", "2", "partial", {A}),
        ("yes commit", None, "", "partial", {A}),
        ("yes commit", "yes commit later sweep", "2", None, BOTH),
    ],
)
def test_votes_decide_at_version_2(
    one: str, two: str | None, stale: str, verdict: str | None, keys: set[bytes]
) -> None:
    check(examined(2, one, two, None, stale), verdict, keys, bool(stale) or two is None)


@pytest.mark.parametrize(("other_voted", "verdict", "keys"), [(True, "committed", {A}), (False, "aborted", set())])
def test_vote_of_a_shard_with_only_a_range_counts(other_voted: bool, verdict: str, keys: set[bytes]) -> None:
    def vote(shard: int, writes: list[Any]) -> list[Any]:
        return [op.TXN_VOTE, TXID, 1, 1, [0, 1], [[shard, [], writes, [[b"", b"", None, 0]]]]]

    one = Log(1, cluster_version=3).then(config(1, 1, 2), vote(0, [[A, b"new"]]))
    two = Log(2, cluster_version=3).then(config(1, 1, 2), *[vote(1, [])] * other_voted)
    check(salvage(one, two), verdict, keys, False)


@pytest.mark.long
@pytest.mark.parametrize(
    ("one", "two", "decisions", "stale", "verdict", "keys"),
    [
        ("yes", "yes", [BEGIN, COMMIT], "", "committed", BOTH),
        ("yes", "yes", [BEGIN, COMMIT], "c", "committed", BOTH),
        ("yes", "yes commit", None, "", "committed", BOTH),
        ("yes", "yes", [BEGIN], "", "aborted", set()),
        ("yes", "yes", [], "", "aborted", set()),
        ("yes", "yes", [BEGIN, ABORT], "12", "aborted", set()),
        ("yes", "yes abort", None, "", "aborted", set()),
        ("yes", "yes", None, "", "in doubt", set()),
        ("yes", "yes", [BEGIN], "c", "in doubt", set()),
        ("yes", "yes", [BEGIN, [op.TAKE_OVER]], "c", "in doubt", set()),
        ("yes", "yes commit later", [BEGIN, COMMIT, [op.END, [TXID]], LATER], "1", "in doubt", {B}),
        ("yes", "", [BEGIN, COMMIT], "2", "partial", {A}),
        ("yes commit", "", [BEGIN, COMMIT], "2", "partial", {A}),
        ("yes commit", "", None, "2", "partial", {A}),
        ("yes", "yes abort", [BEGIN, COMMIT], "c", "partial", {A}),
    ],
)
def test_the_coordinators_decide_at_version_1(
    one: str, two: str, decisions: list[Any] | None, stale: str, verdict: str, keys: set[bytes]
) -> None:
    check(examined(1, one, two, decisions, stale), verdict, keys, bool(stale.strip("c")))


@pytest.mark.parametrize(("compacted", "absent", "keys"), [(False, [1], [A]), (True, [], [])])
def test_a_partial_transaction_is_described_as_far_as_logs_remain(
    compacted: bool, absent: list[int], keys: list[bytes]
) -> None:
    findings = salvage(group(0, 2, "yes commit"), compacted=compacted)
    assert findings.transactions == [Transaction(TXID, Verdict.PARTIAL, [0], absent, keys)]


def test_a_transaction_within_one_group_is_not_reported() -> None:
    check(salvage(group(0, 2, "").then([op.TXN_COMMIT, TXID, [[0, [], [[A, b"new"]]]]])), None, {A}, True)


def test_a_commit_in_one_group_is_partial_if_a_shard_has_moved_to_a_lost_group() -> None:
    commit = [op.TXN_COMMIT, TXID, [[0, [], [[A, b"new"]]], [1, [], [[B, b"new"]]]]]
    log = Log(1).then(config(1, 1, 1, also=[2]), commit, config(2, 1, 2), [op.EXPORT_LIST, 1, 2, 2, 1])
    list_id = len(log.entries)
    log = log.then([op.EXPORT_ASK, 1, 2, 2, 1, list_id, list_id], [op.EXPORT_RELEASE, 1, 2, 2])
    assert salvage(log).transactions == [Transaction(TXID, Verdict.PARTIAL, [0], [1], sorted(BOTH))]


def test_a_shard_that_was_declared_lost_may_have_voted() -> None:
    check(salvage(group(0, 2, "yes").then(lossy(config(2, 1, 1), [2], [1]))), "in doubt", set(), False)


def test_coordinators_that_were_declared_lost_may_have_committed() -> None:
    lost = controllers(join(1, 2), [op.REGISTER, 1, ["h:1"]], [op.LOSE, "coordinator", [1], 0, [], []])
    findings = salvage(group(0, 1, "yes"), group(1, 1, "yes"), coordinators([op.MAP_TIME, LOST_MS]), lost)
    check(findings, "in doubt", set(), False)


@pytest.mark.parametrize(("steps", "verdict", "keys"), [("yes", "in doubt", set()), ("yes commit", None, {A})])
def test_shards_that_are_not_selected_prove_nothing(steps: str, verdict: str | None, keys: set[bytes]) -> None:
    check(salvage(group(0, 2, steps), group(1, 2, ""), shards=[0]), verdict, keys, False)


@pytest.mark.parametrize("listed", [0, 2, 3])
def test_transactions_beyond_the_limit_are_counted(listed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(findings_module, "LISTED_MAX", listed)
    reads = [[op.TXN_VOTE, make_txid(ms, bytes(8)), 1, 1, [0, 1], [[0, [[A, ABSENT_MARK]], []]]] for ms in range(3)]
    findings = salvage(group(0, 2, "").then(*reads), shards=[0])
    assert (len(findings.transactions), findings.unlisted, findings.is_complete) == (listed, 3 - listed, False)


@pytest.mark.parametrize("compacted", [False, True])
@pytest.mark.parametrize(
    ("other", "stale", "verdict", "pushes"),
    [
        ("yes", False, "committed", 1),
        ("yes commit", True, "committed", 1),
        ("abort", False, "aborted", 0),
        ("", True, "in doubt", 0),
    ],
)
def test_prepared_operations_follow_the_verdict(
    other: str, stale: bool, verdict: str, pushes: int, compacted: bool
) -> None:
    jobs = [bytes([number]) * 600 for number in range(5)]
    filled = Client(1, shards=2, timestamp_ms=LOST_MS).command(
        op.OPERATE, A, encode_operations([[LIST_PUSH, 0, *jobs]])
    )
    write = [encode_operations([[LIST_PUSH, 0, b"new"]]), digest_of([6])]
    one = group(0, 2, "").then(filled, [op.TXN_VOTE, TXID, 1, 1, [0, 1], [[0, [], [[A, write]]]]])
    two = group(1, 2, other)
    findings = salvage(one, *[two] * (not stale), stale=[two] * stale, compacted=compacted)
    assert [(each.verdict, A in each.keys) for each in findings.transactions] == [(verdict, True)]
    assert findings.keys == [1, pushes]
    _, saved = next(findings.contents.pairs())
    assert [job for chunk in saved.chunks() for job in chunk] == jobs + [b"new"] * pushes
