"""Hard scenarios of snapshots: obsolete ones, conflicting tails, lost chunks, slow receivers."""

from __future__ import annotations

from zlib import crc32

import pytest

from raftkv.raft.actions import (
    Commit,
    EntriesWanted,
    Persist,
    Send,
    SnapshotChunkReceived,
    SnapshotChunkWanted,
    SnapshotComplete,
    SnapshotReleased,
    SnapshotWanted,
)
from raftkv.raft.config import RaftConfig
from raftkv.raft.core import Raft
from raftkv.raft.membership import Membership
from raftkv.raft.messages import AppendEntries, AppendReply, InstallSnapshot, SnapshotReply
from tests.raft.network import Cluster, Faults
from tests.raft.solo import ack, append, drain, entries, follower, leader, of, reject, sent, vote_request

MEMBERS = Membership((1, 2, 3))
SMALL = RaftConfig(1, snapshot_chunk_bytes=10, snapshot_inflight_chunks=2)
BODY = bytes(range(45))


def chunk(
    index: int,
    offset: int,
    *,
    index_term: int = 2,
    term: int = 3,
    snapshot_id: bytes = b"id",
    size: int = 10,
    crc: int | None = None,
    members: Membership = MEMBERS,
) -> InstallSnapshot:
    part = BODY[offset : offset + size]
    return InstallSnapshot(
        term, 2, snapshot_id, index, index_term, members, len(BODY), offset, part, crc32(part) if crc is None else crc
    )


def receive(raft: Raft, index: int, **labels: object) -> None:
    """All chunks, each stored at once."""
    for offset in range(0, len(BODY), 10):
        message = chunk(index, offset, **labels)  # type: ignore[arg-type]
        raft.step(message, 0)
        assert len(of(drain(raft), SnapshotChunkReceived)) == 1
        raft.snapshot_stored(message.snapshot_id, offset + len(message.chunk), 0)
        if offset + 10 < len(BODY):
            drain(raft)


def streaming(config: RaftConfig = SMALL) -> Raft:
    """A leader whose log starts at 5, and follower 2 that needs a snapshot, offered."""
    raft = follower(start=(5, 1), config=config)
    leader(raft, matched=False)
    ack(raft, 3, raft.last_index)
    reject(raft, 2, 5, (0, 0), 0)
    assert of(drain(raft), SnapshotWanted) == [SnapshotWanted(2)]
    raft.snapshot_offered(2, b"id", 6, raft.term, MEMBERS, len(BODY), 0)
    return raft


def answer(
    raft: Raft, next_offset: int, *, done: bool = False, failed: bool = False, match: int = 0, now_ms: int = 0
) -> None:
    raft.step(SnapshotReply(raft.term, 2, b"id", next_offset, done, failed, match), now_ms)


def wanted(raft: Raft) -> list[int]:
    return [action.offset for action in of(drain(raft), SnapshotChunkWanted)]


# ---- old snapshots, conflicting tails


def test_a_snapshot_older_than_the_commit_index_is_answered_with_it_and_ignored() -> None:
    raft = follower(log=(1, 2, 2, 2), applied=3)
    raft.step(chunk(2, 0), 0)
    actions = drain(raft)
    assert [(r.done, r.match_index) for r in sent(actions, SnapshotReply)] == [(True, 3)]
    assert not of(actions, SnapshotChunkReceived) and raft.last_index == 4


def test_reply_to_an_obsolete_snapshot_waits_for_the_fsync_of_its_entries() -> None:
    raft = follower(term=2)
    raft.step(append(2, 2, (0, 0), entries(1, 2, 2)), 0)
    raft.step(chunk(3, 0, term=2), 0)
    actions = raft.take_actions()
    (persist,) = of(actions, Persist)
    (reply,) = [a for a in of(actions, Send) if isinstance(a.message, SnapshotReply)]
    assert reply.after == persist.seq


def test_a_snapshot_replaces_a_conflicting_tail_as_a_whole() -> None:
    raft = follower(log=(1, 1, 1, 1, 1))
    receive(raft, 3)
    assert of(drain(raft), SnapshotComplete) == [SnapshotComplete(b"id", 3, 2, MEMBERS)]
    raft.snapshot_installed(b"id", 0)
    drain(raft)
    assert (raft.start_index, raft.start_term, raft.last_index, raft.applied_index) == (3, 2, 3, 3)
    raft.step(append(3, 2, (3, 2), entries(3, first=4)), 0)
    actions = drain(raft)
    assert [persist.entries for persist in of(actions, Persist)] == [entries(3, first=4)]


# ---- appends around an installation


def test_installation_freezes_the_log_and_the_commit_index() -> None:
    raft = follower(log=(1, 1), term=3)
    receive(raft, 5)
    assert of(drain(raft), SnapshotComplete)
    raft.step(append(3, 2, (2, 1), entries(3, first=3), commit=3), 0)
    actions = drain(raft)
    assert (raft.last_index, raft.commit_index) == (2, 0)
    assert not of(actions, Persist) and not of(actions, Commit)
    (reply,) = sent(actions, AppendReply)
    assert reply.match_index == 2, "it answers, and vouches for what it has"
    raft.snapshot_installed(b"id", 0)
    drain(raft)
    raft.step(append(3, 2, (2, 1), entries(3, 2, 2, 3, first=3), commit=6), 0)
    actions = drain(raft)
    assert [entry.index for commit in of(actions, Commit) for entry in commit.entries] == [6]


def test_no_term_or_vote_is_written_while_the_wal_is_swapped() -> None:
    raft = follower(log=(1, 1), term=3)
    receive(raft, 5)
    drain(raft)
    raft.step(vote_request(9, 3, (9, 9), transfer=True), 0)
    actions = raft.take_actions()
    assert raft.vote == 3 and not of(actions, Persist)
    (reply,) = of(actions, Send)
    assert reply.after > raft.state.next_seq - 1, "the vote waits for a Persist still to come"
    raft.snapshot_installed(b"id", 0)
    (persist,) = of(raft.take_actions(), Persist)
    assert persist.hard_state is not None and persist.hard_state.vote == 3 and persist.seq == reply.after


def test_a_late_append_below_the_snapshot_changes_nothing() -> None:
    raft = follower(start=(9, 2), term=3)
    raft.step(append(3, 2, (3, 1), entries(1, 1, first=4), commit=5), 0)
    actions = drain(raft)
    assert [(r.ok, r.match_index) for r in sent(actions, AppendReply)] == [(True, 9)]
    assert (raft.last_index, raft.commit_index) == (9, 9)


def test_appends_during_a_snapshot_can_make_it_obsolete() -> None:
    raft = follower(log=(1, 1), term=3)
    raft.step(chunk(4, 0), 0)
    drain(raft)
    raft.step(append(3, 2, (2, 1), entries(2, 2, 3, first=3), commit=5), 0)
    drain(raft)
    raft.snapshot_stored(b"id", 10, 0)
    actions = drain(raft)
    assert [(r.done, r.match_index) for r in sent(actions, SnapshotReply)] == [(True, 5)]
    assert raft.last_index == 5 and raft.state.snapshots.reception is None


@pytest.mark.parametrize("commit", [2, 4, 5])
def test_appends_in_the_iteration_of_the_last_chunk_make_a_snapshot_obsolete(commit: int) -> None:
    """The entries after the snapshot, which this iteration acknowledges, are kept."""
    raft = follower(log=(1, 1), term=3)
    raft.step(chunk(4, 0), 0)
    drain(raft)
    while raft.state.snapshots.reception is not None and raft.state.snapshots.reception.received < len(BODY):
        raft.snapshot_stored(b"id", raft.state.snapshots.reception.received, 0)
        drain(raft)
        raft.step(chunk(4, raft.state.snapshots.reception.received), 0)
        drain(raft)
    raft.snapshot_stored(b"id", len(BODY), 0)
    raft.step(append(3, 2, (2, 1), entries(2, 2, 3, first=3), commit=commit), 0)
    actions = drain(raft)
    assert not of(actions, SnapshotComplete)
    assert [(r.done, r.match_index) for r in sent(actions, SnapshotReply)] == [(True, max(4, commit))]
    assert raft.last_index == 5 and raft.commit_index == max(4, commit)


def test_a_replica_that_installs_a_snapshot_does_not_campaign() -> None:
    raft = follower(term=3)
    receive(raft, 5)
    drain(raft)
    for _ in range(5):
        raft.tick(raft.next_deadline_ms)
    assert raft.role == "follower"


# ---- how the leader goes back from a snapshot to appends


def test_replication_resumes_after_a_snapshot_of_the_whole_log() -> None:
    raft = streaming()
    answer(raft, 45, done=True, match=raft.last_index)
    actions = drain(raft)
    assert of(actions, SnapshotReleased) == [SnapshotReleased(2, b"id")]
    (probe,) = sent(actions, AppendEntries, 2)
    assert probe.prev_index == raft.last_index and probe.entries == ()
    ack(raft, 2, raft.last_index)
    assert raft.peer_progress()[2][2] == "replicate"


def test_heartbeat_reply_replaces_a_lost_snapshot_reply() -> None:
    raft = streaming()
    drain(raft)
    now_ms = raft.next_deadline_ms
    raft.tick(now_ms)
    (beat,) = sent(drain(raft), AppendEntries, 2)
    assert (beat.prev_index, beat.prev_term, beat.entries) == (5, 1, ()), "it asks at the log's start"
    ack(raft, 2, 6, now_ms)
    actions = drain(raft)
    assert of(actions, SnapshotReleased) == [SnapshotReleased(2, b"id")]
    assert raft.peer_progress()[2][:3] == (6, 7, "replicate"), "no stall until the next write"


def test_second_snapshot_is_requested_if_the_entries_after_the_first_are_gone() -> None:
    raft = streaming()
    for _ in range(5):
        raft.propose(b"x", 0)
    drain(raft)
    ack(raft, 3, raft.last_index)
    drain(raft)
    raft.compact(10)
    answer(raft, 45, done=True, match=6)
    actions = drain(raft)
    assert of(actions, SnapshotReleased) and of(actions, EntriesWanted) == [EntriesWanted(2, 7, 10)]
    raft.entries_unavailable(2, 7, 0)
    assert of(drain(raft), SnapshotWanted) == [SnapshotWanted(2)]


def test_outdated_snapshot_is_released_and_requested_again() -> None:
    raft = follower(start=(5, 1), config=SMALL)
    leader(raft, matched=False)
    reject(raft, 2, 5, (0, 0), 0)
    drain(raft)
    raft.snapshot_offered(2, b"old", 4, 1, MEMBERS, 9, 0)
    assert of(drain(raft), SnapshotReleased) == [SnapshotReleased(2, b"old")]
    raft.tick(raft.next_deadline_ms)
    raft.tick(raft.state.now_ms + 500)
    assert SnapshotWanted(2) in drain(raft)


# ---- chunks lost, duplicated, reordered; receivers that start over


def test_the_window_of_chunks_moves_with_the_followers_offset() -> None:
    raft = streaming()
    assert wanted(raft) == [0, 10]
    answer(raft, 10)
    assert wanted(raft) == [20]
    answer(raft, 30)
    assert wanted(raft) == [30, 40]
    answer(raft, 45)
    assert wanted(raft) == []


def test_repeated_offset_rewinds_the_stream_only_once() -> None:
    raft = streaming()
    drain(raft)
    answer(raft, 10)
    drain(raft)
    answer(raft, 10)
    assert wanted(raft) == [10, 20]
    answer(raft, 10)
    assert wanted(raft) == []


def test_unacknowledged_chunks_are_resent_after_a_timeout() -> None:
    raft = streaming()
    drain(raft)
    again: list[int] = []
    for step in range(1, 7):
        now_ms = raft.state.now_ms + 100
        ack(raft, 3, raft.last_index, now_ms)
        raft.tick(now_ms)
        again += wanted(raft)
        assert bool(again) is (step >= 5), (step, again)
    assert again == [0, 10]


def test_stream_rewinds_when_the_follower_starts_over() -> None:
    raft = streaming()
    drain(raft)
    answer(raft, 30)
    drain(raft)
    answer(raft, 0)
    assert wanted(raft) == [0, 10]


def test_a_snapshot_that_the_receiver_cannot_use_is_replaced_after_a_pause() -> None:
    raft = streaming()
    drain(raft)
    answer(raft, 0, failed=True)
    actions = drain(raft)
    assert of(actions, SnapshotReleased) == [SnapshotReleased(2, b"id")] and not of(actions, SnapshotWanted)
    now_ms = raft.state.now_ms + 500
    ack(raft, 3, raft.last_index, now_ms)
    raft.tick(now_ms)
    assert SnapshotWanted(2) in drain(raft)


def test_snapshot_with_an_unreadable_chunk_is_released() -> None:
    raft = streaming()
    drain(raft)
    raft.snapshot_unavailable(2, 0)
    assert of(drain(raft), SnapshotReleased) == [SnapshotReleased(2, b"id")]


def test_snapshot_for_an_unreachable_follower_is_released_after_a_timeout() -> None:
    raft = streaming()
    released: list[SnapshotReleased] = []
    for step in range(110):
        now_ms = raft.state.now_ms + 100
        ack(raft, 3, raft.last_index, now_ms)
        raft.tick(now_ms)
        released += of(drain(raft), SnapshotReleased)
        assert raft.role == "leader"
        if step == 90:
            assert not released
    assert released == [SnapshotReleased(2, b"id")]
    assert raft.snapshot_pins() == raft.last_index + 1 or raft.peer_progress()[3][0] < raft.last_index


@pytest.mark.parametrize("offset", [10, 20])
def test_out_of_order_chunk_is_rejected_with_the_expected_offset(offset: int) -> None:
    raft = follower(term=3)
    raft.step(chunk(5, offset), 0)
    actions = drain(raft)
    assert not of(actions, SnapshotChunkReceived)
    assert [r.next_offset for r in sent(actions, SnapshotReply)] == [0]


def test_duplicate_and_corrupt_chunks_are_not_stored() -> None:
    raft = follower(term=3)
    raft.step(chunk(5, 0, crc=1), 0)
    actions = drain(raft)
    assert not of(actions, SnapshotChunkReceived)
    assert [r.next_offset for r in sent(actions, SnapshotReply)] == [0]
    raft.step(chunk(5, 0), 0)
    raft.step(chunk(5, 0), 0)
    assert len(of(drain(raft), SnapshotChunkReceived)) == 1
    raft.snapshot_stored(b"id", 10, 0)
    drain(raft)
    raft.step(chunk(5, 0), 0)
    actions = drain(raft)
    assert not of(actions, SnapshotChunkReceived)
    assert [r.next_offset for r in sent(actions, SnapshotReply)] == [10], "it resumes where it was"


def test_pipelined_chunks_are_stored_and_acknowledged_in_order() -> None:
    raft = follower(term=3)
    for offset in (0, 10, 20):
        raft.step(chunk(5, offset), 0)
    assert [a.message.offset for a in of(drain(raft), SnapshotChunkReceived)] == [0, 10, 20]
    for end in (10, 20, 30):
        raft.snapshot_stored(b"id", end, 0)
        assert [r.next_offset for r in sent(drain(raft), SnapshotReply)] == [end]


def test_second_snapshot_replaces_the_first() -> None:
    raft = follower(term=3)
    raft.step(chunk(5, 0), 0)
    drain(raft)
    raft.step(chunk(7, 0, snapshot_id=b"new"), 0)
    assert len(of(drain(raft), SnapshotChunkReceived)) == 1
    raft.snapshot_stored(b"id", 10, 0)
    assert not sent(drain(raft), SnapshotReply), "news of the first one"
    raft.snapshot_stored(b"new", 10, 0)
    (reply,) = sent(drain(raft), SnapshotReply)
    assert (reply.snapshot_id, reply.next_offset) == (b"new", 10)


def test_chunk_writes_from_before_a_snapshot_restarted_are_ignored() -> None:
    raft = follower(start=(5, 1))
    for message in (chunk(20, 0), chunk(10, 0, snapshot_id=b"old"), chunk(20, 0), chunk(20, 10)):
        raft.step(message, 0)
    assert [one.message.offset for one in of(drain(raft), SnapshotChunkReceived)] == [0, 0, 0, 10]
    raft.snapshot_stored(b"id", 10, 0)  # the first chunk, which the old snapshot has replaced
    raft.snapshot_stored(b"old", 10, 0)
    reception = raft.state.snapshots.reception
    assert reception is not None and (reception.stored, reception.received, reception.storing) == (0, 20, 2)
    for end in (10, 20, 30, 40, len(BODY)):
        raft.snapshot_stored(b"id", end, 0)
        if end >= 20 and end < len(BODY):
            raft.step(chunk(20, end), 0)
    assert len(of(drain(raft), SnapshotComplete)) == 1
    assert not raft.state.snapshots.pending_writes


def test_a_failed_installation_leaves_log_and_state_as_they_were() -> None:
    raft = follower(log=(1, 1), term=3)
    receive(raft, 5)
    drain(raft)
    raft.snapshot_failed(b"id", 0)
    actions = drain(raft)
    assert [(r.failed, r.done) for r in sent(actions, SnapshotReply)] == [(True, False)]
    raft.step(append(3, 2, (2, 1), entries(3, first=3)), 0)
    assert raft.last_index == 3


def test_leader_polls_the_installation_with_an_empty_chunk() -> None:
    raft = streaming()
    drain(raft)
    answer(raft, 45)
    drain(raft)
    seen: list[InstallSnapshot] = []
    for _ in range(5):
        now_ms = raft.state.now_ms + 100
        ack(raft, 3, raft.last_index, now_ms)
        raft.tick(now_ms)
        seen += sent(drain(raft), InstallSnapshot, 2)
    assert [(message.offset, message.chunk) for message in seen] == [(45, b"")]
    late = follower(2, log=(1,), start=(9, 1), applied=9)
    late.step(seen[0], 0)
    assert [r.done for r in sent(drain(late), SnapshotReply)] == [True]


@pytest.mark.parametrize("seed", range(10))
def test_snapshot_completes_on_a_lossy_network(seed: int) -> None:
    def config(replica: int) -> RaftConfig:
        return RaftConfig(replica, snapshot_chunk_bytes=16, snapshot_inflight_chunks=4)

    faults = Faults(drop=0.2, duplicate=0.2, delay_ms_max=30)
    cluster = Cluster(3, seed, faults=faults, config=config)
    leader_id = cluster.elect()
    behind = next(replica for replica in cluster.servers if replica != leader_id)
    cluster.servers[behind].crash()
    for number in range(30):
        cluster.propose(b"%d" % number)
        cluster.run(60)
    cluster.run(3000)
    cluster.servers[cluster.elect()].flush_and_compact()
    cluster.servers[behind].boot()
    assert cluster.run(30_000, lambda: cluster.raft(behind).start_index > 0)


# ---- the leader meanwhile


def test_follower_behind_the_compacted_log_gets_a_snapshot() -> None:
    raft = follower()
    now_ms = leader(raft)
    for _ in range(5):
        raft.propose(b"x", now_ms)
    drain(raft)
    ack(raft, 2, raft.last_index, now_ms)
    drain(raft)
    assert raft.snapshot_pins() == 2, "a follower that answers is waited for"
    now_ms += 1001
    ack(raft, 2, raft.last_index, now_ms)
    raft.tick(now_ms)
    drain(raft)
    assert raft.snapshot_pins() == raft.last_index + 1, "one that does not is not"
    raft.compact(raft.commit_index)
    reject(raft, 3, 6, (1, 1), 1, now_ms)
    actions = drain(raft)
    assert of(actions, SnapshotWanted) == [SnapshotWanted(3)]
    assert raft.peer_progress()[3][2] == "snapshot"


def test_log_above_the_pin_limit_is_not_pinned() -> None:
    raft = follower(config=RaftConfig(1, pin_log_bytes_max=1000))
    leader(raft)
    for _ in range(5):
        raft.propose(bytes(500), 0)
    assert raft.snapshot_pins() == raft.last_index + 1


def test_a_slow_snapshot_stops_neither_heartbeats_nor_appends_nor_commits() -> None:
    raft = streaming()
    drain(raft)
    now_ms = raft.state.now_ms
    for _ in range(4):
        now_ms += 100
        entry = raft.propose(b"x", now_ms)
        raft.tick(now_ms)
        actions = drain(raft)
        assert sent(actions, AppendEntries, 3) and sent(actions, AppendEntries, 2)
        ack(raft, 3, entry.index, now_ms)
        assert raft.commit_index == entry.index
