"""The commands of cluster version 2 at one group: votes, probes and aborts, what seals a vote, and the safe point."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from raftkv.machines.results import ABORTED, BAD_REQUEST, CONFLICT, EXPIRED, OK, WRONG_GROUP
from raftkv.machines.revisions import ABSENT_MARK
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.shardkv.transactions.locks import Outcome
from raftkv.machines.shardkv.transactions.participants import (
    COMMITTED,
    FORGOTTEN,
    NO,
    NOT_HERE,
    OUTCOME_LIFETIME_MS,
    VOTED,
    YES,
)
from raftkv.protocol.cluster_versions import VOTES_VERSION
from raftkv.protocol.errors import Locked
from raftkv.raft.entry import EntryKind
from tests.machines.shardkv.participant_rig import NOW_MS, ONE, S1, S2, SHARDS, TWO, A, B, part, prepare, value
from tests.machines.support import Replica, addresses_of, cluster_time_command, kv_replica, outcome_in
from tests.wire import TXN_ABORT, TXN_COMMIT, TXN_DECIDE, TXN_PROBE, TXN_RESOLVE, TXN_SWEEP, TXN_VOTE

Group = Replica[KvMachine]

ELSEWHERE = min(set(range(SHARDS)) - {S1, S2})
VOTERS = [S1, S2, ELSEWHERE]
FIRST, SECOND = part(ONE, b"a", ABSENT_MARK), part(TWO, b"b")
LATER_MS = NOW_MS + 2 * OUTCOME_LIFETIME_MS


@pytest.fixture
def group() -> Group:
    owners = tuple(2 if shard == ELSEWHERE else 1 for shard in range(SHARDS))
    replica = kv_replica(config=ShardMap(1, owners, {gid: tuple(addresses_of(gid)) for gid in (1, 2)}))
    replica.machine.set_cluster_version(VOTES_VERSION)
    replica.run_one(cluster_time_command(NOW_MS))
    return replica


def vote(*parts: list[Any], gid: int = 7, term: int = 1) -> list[Any]:
    return [TXN_VOTE, A, gid, term, VOTERS, list(parts)]


def probe(*shards: int, gid: int = 7, term: int = 1) -> list[Any]:
    return [TXN_PROBE, A, gid, term, list(shards)]


def states(group: Group, command: list[Any]) -> list[int]:
    ok, found = group.run_one(command)
    assert ok == OK
    return [state for _, state, _ in found]


def restart(group: Group) -> None:
    group.machine = KvMachine(1)
    group.machine.load(group.engine)
    group.machine.set_cluster_version(VOTES_VERSION)


# ---- votes


def test_a_yes_locks_the_keys_until_the_commit(group: Group) -> None:
    assert group.run(vote(FIRST), vote(FIRST)) == [[OK, YES]] * 2
    restart(group)
    assert group.machine.participants.voters(S1, A) == VOTERS
    with pytest.raises(Locked):
        value(group, ONE)
    assert states(group, [TXN_DECIDE, A, True, [S1]]) == [YES]
    assert value(group, ONE) == (b"a", 1)
    assert outcome_in(group, S1, A) == Outcome(True, 1, NOW_MS, by_votes=True)
    assert group.run_one(vote(FIRST)) == [OK, COMMITTED]
    assert states(group, probe(S1)) == states(group, [TXN_ABORT, A, [S1]]) == [YES]


def test_a_late_decision_gets_a_later_revision_but_allows_no_stale_read(group: Group) -> None:
    neighbour = b"{%s}2" % ONE
    group.run(vote(FIRST), [TXN_COMMIT, B, [part(neighbour, b"b")]])
    assert value(group, neighbour) == (b"b", 1)
    with pytest.raises(Locked):
        value(group, ONE)
    group.run_one([TXN_DECIDE, A, True, [S1]])
    assert value(group, ONE) == (b"a", 2)


def test_a_no_leaves_a_tombstone_in_each_shard(group: Group) -> None:
    group.run_one(prepare(B, FIRST))
    assert group.run_one(vote(FIRST, SECOND)) == [CONFLICT, [ONE]]
    group.run_one([TXN_DECIDE, B, False, [S1]])
    assert [result[0] for result in group.run(vote(FIRST), vote(SECOND))] == [ABORTED] * 2


def test_a_vote_of_a_replaced_leader_leaves_a_tombstone(group: Group) -> None:
    group.run_one([TXN_RESOLVE, 7, 2])
    assert group.run_one(vote(FIRST))[0] == ABORTED
    assert group.run_one(vote(FIRST, term=2))[0] == ABORTED


def test_a_replaced_leader_cannot_turn_a_yes_into_a_no(group: Group) -> None:
    group.run_one(vote(FIRST))
    assert group.run_one([TXN_RESOLVE, 7, 2]) == [OK, [], [[A, VOTERS]]]
    assert group.run_one(vote(FIRST)) == [OK, YES]


@pytest.mark.parametrize(
    ("command", "code"),
    [
        (vote(SECOND, [ELSEWHERE, [], []]), WRONG_GROUP),
        (vote(part(ONE, b"other", 0), SECOND), BAD_REQUEST),
        ([TXN_VOTE, A, 7, 1, [S1, S2], [FIRST]], BAD_REQUEST),
        (prepare(A, FIRST), BAD_REQUEST),
        ([TXN_COMMIT, A, [FIRST]], BAD_REQUEST),
    ],
)
def test_refusals_other_than_a_no_vote_change_nothing(group: Group, command: list[Any], code: int) -> None:
    group.run_one(vote(FIRST))
    rows = dict(group.engine.rows)
    assert group.run_one(command)[0] == code
    assert group.engine.rows == rows


def test_a_prepare_from_before_the_upgrade_does_not_count_as_a_vote(group: Group) -> None:
    group.run(prepare(A, FIRST), prepare(A, SECOND))
    assert group.run_one(vote(FIRST, term=2))[0] == ABORTED
    assert states(group, probe(S2, term=2)) == [NO]
    assert group.machine.participants.in_doubt() == []


# ---- probes, seals and aborts


def test_a_probe_withdraws_its_leaders_vote_and_forbids_missing_ones(group: Group) -> None:
    group.run_one(vote(FIRST))
    assert states(group, probe(*VOTERS)) == [NO, NO, NOT_HERE]
    assert value(group, ONE) == (None, ABSENT_MARK)
    assert [result[0] for result in group.run(vote(FIRST), vote(SECOND))] == [ABORTED] * 2


SEALS: dict[str, Callable[[Group], object]] = {
    "probe of another term": lambda group: group.run_one(probe(S1, term=2)),
    "probe of other coordinators": lambda group: group.run_one(probe(S1, gid=8)),
    "vote of another term": lambda group: group.run_one(vote(FIRST, term=2)),
    "write barrier": lambda group: group.apply(group.entry([], EntryKind.WRITE_BARRIER)),
}


@pytest.mark.parametrize("seal", SEALS)
def test_a_sealed_vote_cannot_be_withdrawn(group: Group, seal: str) -> None:
    group.run_one(vote(FIRST))
    SEALS[seal](group)
    restart(group)
    assert states(group, probe(S1)) == [VOTED]
    assert group.run_one(vote(FIRST)) == [OK, VOTED]
    assert group.run_one([TXN_RESOLVE, 7, 1]) == [OK, [], [[A, VOTERS]]]


def test_a_repeated_vote_is_a_yes_if_any_part_is_new(group: Group) -> None:
    group.run_one(vote(FIRST))
    assert group.run_one(vote(FIRST, SECOND, term=2)) == [OK, YES]
    assert states(group, probe(S1, S2, term=2)) == [VOTED, NO]


def test_only_txn_abort_aborts_a_sealed_vote(group: Group) -> None:
    group.run_one(vote(FIRST))
    assert states(group, [TXN_DECIDE, A, False, [S1]]) == [VOTED]
    assert states(group, probe(S1, term=2)) == [VOTED]
    assert states(group, [TXN_DECIDE, A, False, [S1, S2]]) == [VOTED, NO]
    assert states(group, [TXN_ABORT, A, VOTERS]) == [NO, NO, NOT_HERE]
    assert value(group, ONE) == (None, ABSENT_MARK)


# ---- old transactions


def test_an_old_unknown_txid_gets_neither_a_vote_nor_a_tombstone(group: Group) -> None:
    group.run(vote(FIRST), cluster_time_command(LATER_MS))
    rows = dict(group.engine.rows)
    assert group.run_one(vote(FIRST)) == [OK, YES]
    assert [result[0] for result in group.run(vote(SECOND), vote(FIRST, SECOND))] == [EXPIRED] * 2
    for command in (probe(S2), [TXN_ABORT, A, [S2]], [TXN_DECIDE, A, False, [S2]]):
        assert states(group, command) == [FORGOTTEN]
    assert group.engine.rows == rows


def test_a_floor_is_the_oldest_vote_or_the_horizon(group: Group) -> None:
    group.run(vote(FIRST), cluster_time_command(LATER_MS))
    assert states(group, [TXN_SWEEP, 0, VOTERS]) == [NOW_MS, LATER_MS - OUTCOME_LIFETIME_MS, NOT_HERE]


def test_a_commit_by_votes_is_kept_until_the_safe_point_has_passed_it(group: Group) -> None:
    group.run(vote(FIRST), [TXN_DECIDE, A, True, [S1]], [TXN_COMMIT, B, [SECOND]], cluster_time_command(LATER_MS))
    assert outcome_in(group, S2, B) is None
    group.run_one([TXN_SWEEP, NOW_MS, []])
    assert states(group, probe(S1)) == [YES]
    group.run_one([TXN_SWEEP, NOW_MS + 1, []])
    assert states(group, probe(S1)) == [FORGOTTEN]


def test_the_safe_point_is_durable_and_never_falls_or_shortens_the_lifetime(group: Group) -> None:
    group.run(vote(FIRST), [TXN_DECIDE, A, True, [S1]], [TXN_SWEEP, NOW_MS + 1, []], [TXN_SWEEP, 0, []])
    assert states(group, probe(S1)) == [YES]
    restart(group)
    group.run_one(cluster_time_command(LATER_MS))
    assert states(group, probe(S1)) == [FORGOTTEN]
