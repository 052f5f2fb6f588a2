"""The core's public interface: group time, the state that the runtime reads, and edge cases."""

from __future__ import annotations

import pytest

from raftkv.raft.actions import (
    Commit,
    HardState,
    Persist,
    ReadFailed,
    ReadReady,
    Send,
    SnapshotChunkReceived,
    SnapshotComplete,
    SnapshotReleased,
    TransferEnded,
)
from raftkv.raft.changes import Remove
from raftkv.raft.config import RaftConfig
from raftkv.raft.entry import Entry, EntryKind
from raftkv.raft.errors import Busy, ChangeRefused, NotLeader, RaftRefusal, SafetyViolation, Transferring
from raftkv.raft.membership import Membership
from raftkv.raft.messages import (
    AppendEntries,
    AppendReply,
    InstallSnapshot,
    ReadIndexReply,
    ReadIndexRequest,
    SnapshotReply,
    VoteReply,
)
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
)

# ---- group time


def test_group_time_continues_from_the_last_entry_on_the_leaders_clock() -> None:
    last = Entry.make(1, 1, EntryKind.TICK, 5_000_000, b"")
    raft = follower(log=(last,))
    now_ms = leader(raft)
    taken_over_ms = raft.state.replication.base_ms
    assert raft.timestamp_ms >= 5_000_000
    entry = raft.propose(b"x", now_ms + 700)
    assert entry.timestamp_ms == 5_000_000 + now_ms + 700 - taken_over_ms
    assert raft.timestamp_now(now_ms + 900) == 5_000_000 + now_ms + 900 - taken_over_ms
    assert raft.propose(b"y", now_ms).timestamp_ms >= entry.timestamp_ms, "never backwards"


def test_group_time_on_a_follower_is_the_last_entrys_timestamp() -> None:
    raft = follower(log=(Entry.make(1, 1, EntryKind.TICK, 77, b""),))
    assert raft.timestamp_now(10_000) == 77


def test_group_time_continues_from_an_installed_snapshot() -> None:
    raft = follower(term=1)
    raft.step(InstallSnapshot(1, 2, b"id", 5, 1, Membership((1, 2, 3)), 1, 0, b"x", 2363233923), 0)
    drain(raft)
    raft.snapshot_stored(b"id", 1, 0)
    drain(raft)
    raft.snapshot_installed(b"id", 0, timestamp_ms=123_456)
    drain(raft)
    leader(raft, matched=False)
    assert raft.entries_from(6, 1)[0].timestamp_ms >= 123_456


def test_propose_keeps_the_entry_kind_and_memo() -> None:
    raft = follower()
    leader(raft)
    memo = object()
    assert raft.propose(b"", 0, kind=EntryKind.TICK).kind == EntryKind.TICK
    entry = raft.propose(b"data", 0, memo=memo)
    drain(raft)
    ack(raft, 2, entry.index)
    (commit,) = of(drain(raft), Commit)
    assert commit.entries[-1].memo is memo, "the leader's runtime finds what it had decoded"
    with pytest.raises(AssertionError):
        raft.propose(b"", 0, kind=EntryKind.MEMBERSHIP)


# ---- read-only state


def test_properties_report_the_restored_state() -> None:
    raft = follower(2, log=(1, 1, 2), start=(4, 1), applied=5, term=3, vote=1)
    assert (raft.replica, raft.role, raft.term, raft.vote, raft.leader) == (2, "follower", 3, 1, None)
    assert raft.hard_state == HardState(3, 1)
    assert (raft.start_index, raft.start_term, raft.first_index) == (4, 1, 5)
    assert (raft.last_index, raft.last_term, raft.commit_index, raft.applied_index) == (7, 2, 5, 5)
    assert raft.log_bytes == sum(entry.size_bytes for entry in raft.entries_from(5, 1 << 20))
    assert (raft.uncommitted_bytes, raft.transferring, raft.peer_progress()) == (0, None, {})
    assert raft.snapshot_pins() == 8 and not raft.has_committed_in_term


def test_peer_progress_reports_every_other_member() -> None:
    raft = follower(learners=(4,))
    now_ms = leader(raft, matched=False)
    ack(raft, 2, 1, now_ms + 5)
    progress = raft.peer_progress()
    assert set(progress) == {2, 3, 4}
    assert progress[2] == (1, 2, "replicate", now_ms + 5)
    assert progress[3][:3] == (0, 1, "probe")
    assert raft.has_committed_in_term


def test_outgoing_snapshot_pins_the_entries_after_it() -> None:
    raft = follower(start=(5, 1))
    leader(raft, matched=False)
    ack(raft, 3, raft.last_index)
    reject(raft, 2, 5, (0, 0), 0)
    drain(raft)
    for _ in range(3):
        raft.propose(b"x", 0)
    drain(raft)
    ack(raft, 3, raft.last_index)
    raft.snapshot_offered(2, b"id", 6, raft.term, raft.membership, 9, 0)
    assert raft.snapshot_pins() == 7


def test_request_errors_are_refusals_and_safety_violations_are_not() -> None:
    assert str(NotLeader(None)) == "no leader is known" and "3" in str(NotLeader(3))
    for refusal in (NotLeader(1), Busy(5), Transferring(2), ChangeRefused("no")):
        assert isinstance(refusal, RaftRefusal)
    assert not issubclass(SafetyViolation, RaftRefusal)


# ---- edge cases


def test_second_leader_in_a_term_raises_safety_violation() -> None:
    raft = follower()
    leader(raft)
    with pytest.raises(SafetyViolation):
        raft.step(append(raft.term, 2, (0, 0)), 0)


def test_replies_from_non_members_and_from_itself_are_ignored() -> None:
    raft = follower()
    leader(raft)
    before = raft.peer_progress()
    raft.step(AppendReply(raft.term, 9, True, 1, 1, 0, 1, 0, 1), 0)
    raft.step(AppendReply(raft.term, 1, True, 1, 1, 0, 1, 0, 1), 0)
    raft.step(SnapshotReply(raft.term, 9, b"id", 0, True, False, 1), 0)
    raft.step(ReadIndexReply(raft.term, 2, 123, 1), 0)
    raft.peer_unreachable(9)
    raft.peer_reachable(9)
    assert drain(raft) == [] and raft.peer_progress() == before


def test_vote_is_granted_to_a_candidate_outside_the_known_membership() -> None:
    raft = follower()
    from tests.raft.solo import vote_request

    raft.step(vote_request(3, 9, (0, 0)), 0)
    assert [reply.granted for reply in sent(drain(raft), VoteReply)] == [True]


def test_appends_of_one_iteration_share_one_acknowledgement() -> None:
    raft = follower(term=1)
    raft.step(append(1, 2, (0, 0)), 0)
    drain(raft)
    for index in range(10):
        raft.step(append(1, 2, (index, 1 if index else 0), entries(1, first=index + 1)), 0)
    actions = drain(raft)
    (persist,) = of(actions, Persist)
    assert len(persist.entries) == 10
    (reply,) = sent(actions, AppendReply)
    assert reply.match_index == 10


def test_new_round_is_echoed_before_the_fsync() -> None:
    raft = follower(term=1)
    raft.step(append(1, 2, (0, 0), entries(1), round_number=7), 0)
    actions = raft.take_actions()
    (persist,) = of(actions, Persist)
    early, late = [a for a in of(actions, Send) if isinstance(a.message, AppendReply)]
    assert isinstance(early.message, AppendReply) and isinstance(late.message, AppendReply)
    assert (early.after, early.message.match_index, early.message.round) == (0, 0, 7)
    assert (late.after, late.message.match_index) == (persist.seq, 1)


def test_persisted_covers_earlier_writes_and_ignores_repeats() -> None:
    raft = follower(voters=(1,))
    leader(raft)
    seqs = []
    for _ in range(3):
        raft.propose(b"x", 0)
        seqs += [persist.seq for persist in of(raft.take_actions(), Persist)]
    raft.persisted(seqs[2])
    raft.persisted(seqs[0])
    assert raft.commit_index == raft.last_index
    with pytest.raises(AssertionError):
        raft.persisted(seqs[2] + 1)


def test_applied_may_repeat_but_not_exceed_the_commit_index() -> None:
    raft = follower(voters=(1,))
    leader(raft)
    raft.applied(1)
    with pytest.raises(AssertionError):
        raft.applied(2)


def test_single_voter_confirms_a_read_immediately() -> None:
    raft = follower(voters=(1,))
    leader(raft)
    read = raft.read(0)
    assert of(drain(raft), ReadReady) == [ReadReady(read, read, 1)]


def test_queued_read_fails_when_the_follower_loses_its_leader() -> None:
    raft = follower()
    raft.step(append(1, 2, (0, 0)), 0)
    drain(raft)
    read = raft.read(0, forward=True)
    raft.tick(2000)
    assert of(drain(raft), ReadFailed) == [ReadFailed(read, read)]


def test_forwarded_read_times_out_if_its_index_is_not_applied() -> None:
    raft = follower()
    raft.step(append(1, 2, (0, 0)), 0)
    read = raft.read(0, forward=True)
    (request,) = sent(drain(raft), ReadIndexRequest)
    raft.step(ReadIndexReply(1, 2, request.context, 99), 0)
    assert raft.next_deadline_ms <= 1000
    for now_ms in (400, 800, 1000):
        raft.step(append(1, 2, (0, 0)), now_ms)
        raft.tick(now_ms)
    assert of(drain(raft), ReadFailed) == [ReadFailed(read, read)]


def test_transfer_to_a_replica_that_lost_its_log_is_refused() -> None:
    raft = follower()
    now_ms = leader(raft) + 100
    raft.tick(now_ms)
    drain(raft)
    reject(raft, 3, 1, (0, 0), 0, now_ms)
    with pytest.raises(ChangeRefused, match="lost part"):
        raft.transfer(3, now_ms)
    raft.transfer(None, now_ms)
    assert raft.transferring == 2


def test_transfer_ends_when_its_target_is_removed() -> None:
    raft = follower(voters=(1, 2, 3, 4))
    leader(raft)
    raft.state.transfer.target = 3  # as if the order of events had been the other way round
    raft.state.transfer.deadline_ms = 1 << 40
    entry = Entry.make(raft.term, raft.last_index + 1, EntryKind.MEMBERSHIP, 0, Membership((1, 2, 4)).encode())
    raft.state.log.append(entry)
    raft.state.changes.appended(entry)
    raft.state.replication.uncommitted_bytes += entry.size_bytes
    assert TransferEnded(3) in drain(raft)
    assert raft.transferring is None


def test_candidate_defers_snapshot_installation() -> None:
    raft = follower(term=1)
    raft.step(InstallSnapshot(1, 2, b"id", 5, 1, Membership((1, 2, 3)), 1, 0, b"x", 2363233923), 0)
    assert of(drain(raft), SnapshotChunkReceived)
    candidate(raft)
    drain(raft)
    raft.snapshot_stored(b"id", 1, 0)
    assert not of(drain(raft), SnapshotComplete) and not raft.state.installing
    raft.step(append(2, 3, (0, 0)), 0)
    assert of(drain(raft), SnapshotComplete), "once it follows again"


def test_new_leader_drops_its_incoming_snapshot() -> None:
    raft = follower(term=1)
    raft.step(InstallSnapshot(1, 2, b"id", 5, 1, Membership((1, 2, 3)), 2, 0, b"x", 2363233923), 0)
    drain(raft)
    leader(raft)
    raft.snapshot_stored(b"id", 1, 0)
    raft.snapshot_failed(b"id", 0)
    assert drain(raft) == [] and raft.state.snapshots.reception is None


def test_unrequested_snapshot_is_released() -> None:
    raft = follower()
    leader(raft)
    raft.snapshot_offered(2, b"id", 1, 1, raft.membership, 10, 0)
    raft.snapshot_chunk(2, b"id", 0, b"x", 0)
    raft.snapshot_unavailable(2, 0)
    assert drain(raft) == [SnapshotReleased(2, b"id")]


def test_an_empty_snapshot_is_one_empty_chunk() -> None:
    raft = follower(start=(5, 1))
    leader(raft, matched=False)
    reject(raft, 2, 5, (0, 0), 0)
    drain(raft)
    raft.snapshot_offered(2, b"id", 5, 1, raft.membership, 0, 0)
    (message,) = sent(drain(raft), InstallSnapshot)
    assert (message.offset, message.chunk, message.total_bytes) == (0, b"", 0)


def test_a_follower_catching_up_by_snapshot_can_complete_a_quorum() -> None:
    raft = follower(start=(5, 1))
    leader(raft, matched=False)
    reject(raft, 2, 5, (0, 0), 0)
    drain(raft)
    raft.snapshot_offered(2, b"id", 5, 1, raft.membership, 9, 0)
    drain(raft)
    raft.step(SnapshotReply(raft.term, 2, b"other", 0, True, False, 6), 0)
    assert raft.commit_index == 5, "another snapshot's answer"
    raft.step(SnapshotReply(raft.term, 2, b"id", 99, False, False, 0), 0)
    raft.step(SnapshotReply(raft.term, 2, b"id", 9, True, False, 6), 0)
    assert raft.commit_index == 6


def test_removed_leader_steps_down_without_a_transfer_target() -> None:
    raft = follower(voters=(1, 2))
    leader(raft)
    entry = raft.propose_membership(Remove(1), 0)
    drain(raft)
    ack(raft, 2, entry.index)
    raft.state.election.counted[0].regressed = True
    raft.state.election.recount()
    actions = drain(raft)
    assert raft.role == "learner" and sent(actions, AppendEntries)


def test_hints_below_the_commit_index_are_raised_to_it() -> None:
    raft = follower(log=(1, 3, 3, 3), applied=3)
    raft.step(append(5, 2, (4, 2)), 0)
    (reply,) = sent(drain(raft), AppendReply)
    assert (reply.ok, reply.hint_index, reply.hint_term) == (False, 3, 3)


def test_earlier_now_ms_is_ignored() -> None:
    raft = follower(config=RaftConfig(1, pre_vote=False))
    raft.step(append(1, 2, (0, 0)), 5000)
    deadline_ms = raft.next_deadline_ms
    raft.tick(10)
    assert raft.role == "follower" and raft.next_deadline_ms == deadline_ms


def test_heartbeats_queue_no_extra_acknowledgements_behind_a_stalled_disk() -> None:
    raft = follower(term=1)
    raft.step(append(1, 2, (0, 0), entries(1)), 0)
    raft.take_actions()
    for round_number in range(2, 20):
        raft.step(append(1, 2, (1, 1), round_number=round_number), 0)
        (echo,) = raft.take_actions()
        assert isinstance(echo, Send) and isinstance(echo.message, AppendReply)
        assert (echo.after, echo.message.match_index, echo.message.round) == (0, 0, round_number)


def test_snapshot_installation_restarts_the_election_timer() -> None:
    raft = follower(term=1)
    raft.step(InstallSnapshot(1, 2, b"id", 5, 1, Membership((1, 2, 3)), 1, 0, b"x", 2363233923), 0)
    drain(raft)
    raft.snapshot_stored(b"id", 1, 0)
    drain(raft)
    raft.snapshot_installed(b"id", 60_000)
    raft.tick(60_000)
    assert raft.role == "follower" and raft.next_deadline_ms >= 60_500


# ---- stalled disks


def test_a_leader_steps_down_when_one_write_takes_longer_than_10_s() -> None:
    """Consecutive slow writes don't add up to the timeout."""
    raft = follower()
    now_ms = leader(raft)
    timeout_ms = raft.state.config.write_timeout_ms

    def wait(for_ms: int) -> None:
        """Heartbeats come and go meanwhile."""
        nonlocal now_ms
        for _ in range(for_ms // 100):
            now_ms += 100
            raft.tick(now_ms)
            raft.take_actions()
            for peer in (2, 3):
                if raft.role == "leader":
                    ack(raft, peer, raft.last_index, now_ms)

    wait(2 * timeout_ms)
    assert raft.role == "leader" and raft.write_age_ms == 0
    raft.propose(b"x", now_ms)
    (first,) = of(raft.take_actions(), Persist)
    raft.propose(b"y", now_ms)
    (second,) = of(raft.take_actions(), Persist)
    wait(timeout_ms - 1000)
    raft.persisted(first.seq)
    wait(timeout_ms - 1000)
    assert raft.role == "leader" and raft.write_age_ms == timeout_ms - 1000
    wait(1000)
    assert (raft.role, raft.leader) == ("follower", None)
    wait(timeout_ms)
    assert raft.role == "follower", "it doesn't campaign: no vote of its own could leave"
    raft.persisted(second.seq)
    wait(2 * ELECTION_MS_MAX)
    assert raft.role == "precandidate"


def test_leader_with_a_stalled_disk_stays_if_the_others_lack_a_quorum() -> None:
    for voters in ((1,), (1, 2, 3)):
        raft = follower(voters=voters)
        now_ms = candidate(raft) if len(voters) == 1 else leader(raft)
        drain(raft)
        raft.propose(b"x", now_ms)
        raft.take_actions()
        for _ in range(200):
            now_ms += 100
            raft.tick(now_ms)
            raft.take_actions()
            if len(voters) > 1:
                ack(raft, 2, raft.last_index, now_ms)
        assert raft.role == "leader" and raft.disk_hangs
