"""Random worlds of clients, coordinators and groups: transactions are right, and a rule that is off is noticed."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial

import pytest

from raftkv.machines.coordinator import TxnState
from tests.machines import transaction_ablations as rules
from tests.machines.transaction_leader import Ballot, Leader, Open
from tests.machines.transaction_world import RULES, Rule, Txn, World, run_world
from tests.seeds import some

Ablation = Callable[[pytest.MonkeyPatch], None]

LOGGED_HITS = {"logged COMMITTED", "fence True", "fence False", "moved with prepared", "settled after a loss True"}
VOTES_HITS = {
    "acknowledged votes outlived their coordinators",
    "backup counted votes",
    "deposed leader concluded",
    "fence waited",
    "probe False",
    "probe True",
    "probe met forgotten",
    "vote was sealed",
    "votes timed out",
}
HITS = {"logged": LOGGED_HITS, "votes": VOTES_HITS, "upgrade": {"upgraded with prepared", "votes True"}}


@pytest.mark.long
@pytest.mark.parametrize("rule", RULES)
def test_worlds(rule: Rule) -> None:
    for seed in range(4):
        run_world(seed, rule)


@pytest.mark.long
@pytest.mark.parametrize("rule", RULES)
def test_worlds_reach_what_they_are_meant_to_reach(rule: Rule) -> None:
    hits: Counter[str] = Counter()
    for seed in range(4, 40):
        hits += run_world(seed, rule).hits
    assert HITS[rule] - set(hits) == set()


@pytest.mark.release
@pytest.mark.parametrize("block", some(range(20)))
def test_many_worlds(block: int) -> None:
    for seed in range(1_000 + 30 * block, 1_000 + 30 * (block + 1)):
        for rule in RULES:
            run_world(seed, rule)


# ---- rules that are switched off


def abort_answered_without_logging_it(patch: pytest.MonkeyPatch) -> None:
    """A group that asks about a transaction without a record, or without a decision, is told that it is aborted."""

    def doubt(self: Leader, txid: bytes, shards: list[int]) -> None:
        record = self.record(txid)
        self.tell(Open(txid, shards), record is not None and record.state == TxnState.COMMITTED, lambda _: None)

    patch.setattr(Leader, "doubt", doubt)


def path_changed_on_retry(patch: pytest.MonkeyPatch) -> None:
    """A repeated commit goes to the group or to the coordinators, as it comes; with no look at what is recorded."""

    def send_commit(self: World, txn: Txn) -> None:
        if txn.one_group and self.rng.random() < 0.5:
            self.send(partial(self.commit_at_group, txn))
        else:
            self.send(partial(self.leader.commit, txn.txid, txn.parts()))

    patch.setattr(World, "send_commit", send_commit)


def abort_reported_before_a_tombstone(patch: pytest.MonkeyPatch) -> None:
    """After a timeout the client is told at once, and only then are the shards probed."""

    def time_out(self: Ballot) -> None:
        self.leader.report(self.txn.txid, False)
        self.probe()

    patch.setattr(Ballot, "time_out", time_out)


def doubt_about_a_vote(patch: pytest.MonkeyPatch) -> None:
    """A group asks about a vote as about a PREPARE, so the coordinators log an abort for want of a record."""

    def ask_about(self: World, leader: Leader, txid: bytes, shard: int) -> None:
        ask(self, leader, txid, shard)
        self.send(partial(leader.doubt, txid, [shard]))

    ask = World.ask_about
    patch.setattr(World, "ask_about", ask_about)


ABLATIONS: list[tuple[Ablation, Rule, int]] = [
    (rules.reads_not_rechecked, "logged", 6),
    (rules.no_tombstone, "logged", 3),
    (rules.no_outcome_of_one_group, "logged", 0),
    (rules.locks_stay_behind, "logged", 8),
    (rules.decision_acknowledged_without_the_shard, "logged", 2),
    (rules.prepared_holder_wounded, "logged", 3),
    (rules.new_leader_aborts_fences, "logged", 155),
    (rules.lock_released_before_the_decision, "logged", 3),
    (abort_answered_without_logging_it, "logged", 2),
    (path_changed_on_retry, "logged", 8),
    (rules.no_without_a_tombstone, "votes", 0),
    (rules.outcome_swept_before_the_safe_point, "votes", 16),
    (rules.safe_point_ignores_votes, "votes", 16),
    (rules.probe_does_not_seal, "votes", 254),
    (rules.repeated_vote_does_not_seal, "votes", 57),
    (rules.barrier_does_not_seal, "votes", 8),
    (rules.arrival_does_not_seal, "votes", 90),
    (rules.client_abort_accepted_on_a_vote, "votes", 0),
    (rules.backup_ignores_votes, "votes", 6),
    (abort_reported_before_a_tombstone, "votes", 3),
    (doubt_about_a_vote, "votes", 9),
]
"""Each with the first seed that catches it. After a change to the world the search goes on from there."""


@pytest.mark.long
@pytest.mark.parametrize(("ablation", "rule", "first_seed"), ABLATIONS, ids=[row[0].__name__ for row in ABLATIONS])
def test_is_noticed_when_switched_off(
    ablation: Ablation, rule: Rule, first_seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    ablation(monkeypatch)
    with pytest.raises(AssertionError, match="seed") as caught:
        for seed in range(first_seed, first_seed + 1_000):
            run_world(seed, rule)
    print(str(caught.value)[:200])
