"""Replicas whose logs are doubtful, or whose files are damaged."""

from functools import partial
from itertools import combinations

import pytest

from raftkv.raft.actions import DoubtEnded, PeerRegressed
from raftkv.raft.core import Raft
from raftkv.raft.messages import LogEndReply, LogEndRequest, TimeoutNow, VoteReply
from raftkv.raft.quorum import VoteResult, quorum_size, vote_result
from tests.raft.solo import (
    ELECTION_MS_MAX,
    ack,
    append,
    candidate,
    drain,
    entries,
    follower,
    leader,
    of,
    reject,
    sent,
    sync,
    time_out,
    vote_request,
)

doubtful = partial(follower, make=partial(Raft, is_doubtful=True))


@pytest.mark.parametrize("size", [2, 3, 4, 5])
def test_every_winner_has_the_vote_of_a_replica_that_kept_the_entry(size):
    voters = range(size)
    subsets = [set(each) for count in range(size + 1) for each in combinations(voters, count)]
    for damaged in subsets:
        winners = [
            each for each in subsets if vote_result(voters, dict.fromkeys(each, True), damaged) is VoteResult.WON
        ]
        assert set(voters) in winners
        for acknowledged in combinations(voters, quorum_size(size)):
            if kept := set(acknowledged) - damaged:
                assert all(winner & kept for winner in winners)


@pytest.mark.parametrize("own", [True, False], ids=["candidate", "voter"])
def test_a_majority_with_a_doubtful_replica_waits_for_the_last_vote(own):
    raft = doubtful() if own else follower()
    now_ms = time_out(raft)
    for pre, waiting in ((True, "precandidate"), (False, "candidate")):
        drain(raft)
        raft.step(VoteReply(1, 2, True, pre, doubtful=not own), now_ms)
        assert raft.role == waiting
        raft.step(VoteReply(1, 3, True, pre, doubtful=True), now_ms)
    assert raft.role == "leader"
    assert len(of(drain(raft), DoubtEnded)) == own


def test_a_doubtful_single_voter_leads():
    raft = doubtful(voters=(1,))
    candidate(raft)
    assert of(drain(raft), DoubtEnded) and raft.role == "leader"


@pytest.mark.parametrize("pre", [True, False])
def test_a_doubtful_replica_marks_its_vote(pre):
    raft = doubtful()
    raft.step(vote_request(1, 2, (0, 0), pre=pre), 0)
    assert sent(drain(raft), VoteReply) == [VoteReply(1, 1, True, pre, doubtful=True)]


def test_doubt_ends_when_an_entry_of_a_later_term_is_durable():
    raft = doubtful(log=[1, 1])
    raft.step(append(2, 2, (2, 1), commit=2), 0)  # the new leader doesn't know yet that entry 3 is committed
    raft.step(append(2, 2, (2, 1), entries(1, first=3), commit=3), 0)
    actions = drain(raft)
    assert not of(actions, DoubtEnded) and not sent(actions, LogEndRequest)
    raft.step(append(2, 2, (3, 1), entries(2, first=4), commit=3), 0)
    actions = raft.take_actions()
    assert not of(actions, DoubtEnded)
    assert of(sync(raft, actions), DoubtEnded) == [DoubtEnded()]


def test_doubt_ends_in_the_same_term_when_the_leaders_last_entry_is_durable():
    raft = doubtful(log=[1, 1])
    raft.step(append(1, 2, (2, 1), commit=2), 0)
    (request,) = sent(actions := drain(raft), LogEndRequest, 2)
    raft.step(LogEndReply(1, 2, request.context, 4), 0)
    raft.step(append(1, 2, (2, 1), entries(1, first=3), commit=3), 0)
    actions += drain(raft)
    raft.step(append(1, 2, (3, 1), entries(1, first=4), commit=3), 0)
    unsynced = raft.take_actions()
    assert not of(actions + unsynced, DoubtEnded)
    assert of(sync(raft, unsynced), DoubtEnded) == [DoubtEnded()]


def test_log_end_reply_from_before_the_restart_is_ignored():
    earlier, raft = doubtful(log=[1, 1], seed=1), doubtful(log=[1, 1], seed=2)
    earlier.step(append(1, 2, (2, 1), commit=2), 0)
    (request,) = sent(drain(earlier), LogEndRequest)
    raft.step(LogEndReply(1, 2, request.context, 2), 0)
    assert not of(drain(raft), DoubtEnded)


def test_lost_log_end_request_is_repeated_once_per_heartbeat_interval():
    raft = doubtful(log=[1, 1])
    interval_ms, asked_ms = raft.state.config.heartbeat_ms, []
    for now_ms in range(2 * interval_ms + 1):
        raft.step(append(1, 2, (2, 1), commit=2), now_ms)
        asked_ms += [now_ms for _ in sent(drain(raft), LogEndRequest)]
    assert asked_ms == [0, interval_ms, 2 * interval_ms]


def test_only_a_leader_reports_its_log_end_and_includes_uncommitted_entries():
    raft = follower(log=[1, 1])
    raft.step(LogEndRequest(1, 2, 7), 0)
    assert not sent(drain(raft), LogEndReply)
    now_ms = leader(raft)
    entry = raft.propose(b"write", now_ms)
    raft.step(LogEndRequest(raft.term, 2, 7), now_ms)
    assert sent(drain(raft), LogEndReply, 2) == [LogEndReply(raft.term, 1, 7, entry.index)]


def test_follower_that_reverts_to_a_longer_stale_log_has_regressed():
    raft = follower(log=[1, 3])
    leader(raft)
    now_ms = time_out(raft)
    drain(raft)
    reject(raft, 2, prev=3, hint=(3, 2), last=9, now_ms=now_ms)
    assert of(drain(raft), PeerRegressed) == [PeerRegressed(2, 3, 2)]


def heartbeats(raft, count, responding):
    """Return the actions of so many heartbeats, which only one follower answers."""
    actions = []
    for _ in range(count):
        ack(raft, responding, raft.last_index, time_out(raft))
        actions += drain(raft)
    return actions


@pytest.mark.parametrize("responding", [2, 3])
def test_a_damaged_leader_transfers_to_a_voter_that_responds(responding):
    raft = follower()
    leader(raft)
    assert not sent(heartbeats(raft, 10, responding), TimeoutNow)
    raft.set_damaged(True)
    assert sent(heartbeats(raft, 1, responding), TimeoutNow, responding)


def test_failed_transfers_of_a_damaged_leader_back_off():
    raft = follower()
    leader(raft)
    raft.set_damaged(True)
    blocked = len(sent(heartbeats(raft, 1000, 2), TimeoutNow))  # one for each heartbeat during a transfer
    assert raft.role == "leader" and 10 < blocked < 100


def test_a_damaged_replica_campaigns_last_and_leads_if_it_must():
    raft = follower(voters=(1,), learners=(2,))
    raft.set_damaged(True)
    assert leader(raft) > ELECTION_MS_MAX
    assert not sent(heartbeats(raft, 30, 2), TimeoutNow)
