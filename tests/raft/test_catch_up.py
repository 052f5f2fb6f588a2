"""After a snapshot, a follower gets the subsequent entries even if the leader has compacted them."""

from __future__ import annotations

import pytest

from raftkv.raft.actions import EntriesWanted, SnapshotWanted
from raftkv.raft.catch_up import SILENT_TIMEOUTS_MAX
from raftkv.raft.config import RaftConfig
from raftkv.raft.core import Raft
from raftkv.raft.entry import Entry
from raftkv.raft.membership import Membership
from raftkv.raft.messages import AppendEntries, SnapshotReply
from tests.raft.network import Cluster, Faults, Server
from tests.raft.solo import ack, append, drain, follower, leader, of, reject, sent

MEMBERS = Membership((1, 2, 3))


def outrun(config: RaftConfig | None = None) -> tuple[Raft, tuple[Entry, ...]]:
    """A leader whose follower 2 has just installed a snapshot of entry 6, while the log was cut up to 16.

    Return it with entries 7 … 16, as its disk has them.
    """
    raft = follower(start=(5, 1), config=config or RaftConfig(1))
    leader(raft, matched=False)
    ack(raft, 3, raft.last_index)
    reject(raft, 2, 5, (0, 0), 0)
    assert of(drain(raft), SnapshotWanted) == [SnapshotWanted(2)]
    assert raft.log_needed_from() == 5
    raft.snapshot_offered(2, b"id", 6, raft.term, MEMBERS, 10, 0)
    for number in range(14):
        raft.propose(b"%d" % number, 0)
    drain(raft)
    ack(raft, 3, raft.last_index)
    drain(raft)
    assert raft.log_needed_from() == 6
    on_disk = raft.state.log.slice(7, 16)
    raft.compact(16)
    raft.step(SnapshotReply(raft.term, 2, b"id", 10, True, False, 6), 0)
    return raft, on_disk


def test_entries_that_are_no_longer_in_memory_are_read_back_and_sent() -> None:
    raft, on_disk = outrun()
    actions = drain(raft)
    assert of(actions, EntriesWanted) == [EntriesWanted(2, 7, 16)] and not of(actions, SnapshotWanted)
    raft.entries_read(2, on_disk[:4], 0)
    (probe,) = sent(drain(raft), AppendEntries, 2)
    assert (probe.prev_index, probe.prev_term, probe.entries) == (6, raft.term, on_disk[:4])
    ack(raft, 2, 10)
    assert of(drain(raft), EntriesWanted) == [EntriesWanted(2, 11, 16)]
    raft.entries_read(2, on_disk[4:], 0)
    (rest, newest) = sent(drain(raft), AppendEntries, 2)
    assert (rest.prev_index, rest.entries) == (10, on_disk[4:])
    assert [entry.index for entry in newest.entries] == [17, 18, 19, 20], "and then what is in memory"
    ack(raft, 2, 20)
    drain(raft)
    assert raft.peer_progress()[2][:3] == (20, 21, "replicate")


def test_entries_from_disk_respect_the_inflight_window() -> None:
    config = RaftConfig(1, inflight_messages_max=2, append_bytes_max=1)
    raft, on_disk = outrun(config)
    drain(raft)
    raft.entries_read(2, on_disk, 0)
    seen = [message.entries[0].index for message in sent(drain(raft), AppendEntries, 2)]
    assert seen == [7], "a probe first"
    while seen[-1] < 16:
        ack(raft, 2, seen[-1])
        new = [message.entries[0].index for message in sent(drain(raft), AppendEntries, 2) if message.entries]
        assert 0 < len(new) <= 2
        seen += new
    assert seen == list(range(7, seen[-1] + 1))


def test_late_and_duplicate_disk_reads_are_ignored() -> None:
    raft, on_disk = outrun()
    raft.entries_read(2, on_disk, 0)
    drain(raft)
    raft.entries_unavailable(2, 11, 0)
    raft.entries_read(3, on_disk, 0)
    assert not sent(drain(raft), AppendEntries)
    raft.entries_read(2, on_disk[:4], 0)
    drain(raft)
    ack(raft, 2, 10)
    drain(raft)
    raft.entries_read(2, on_disk[:4], 0)
    assert not sent(drain(raft), AppendEntries)
    raft.step(append(raft.term + 1, 3, (20, raft.term)), 0)
    raft.entries_read(2, on_disk[4:], 0)
    assert raft.role == "follower" and raft.log_needed_from() is None
    assert not sent(drain(raft), AppendEntries)


def test_unavailable_entries_trigger_another_snapshot() -> None:
    raft, _ = outrun()
    drain(raft)
    raft.entries_unavailable(2, 7, 0)
    assert of(drain(raft), SnapshotWanted) == [SnapshotWanted(2)]
    assert raft.log_needed_from() == 16


def test_entries_that_contradict_memory_are_never_sent() -> None:
    raft, on_disk = outrun()
    drain(raft)
    last = on_disk[-1]
    raft.entries_read(2, [*on_disk[:-1], Entry.make(last.term - 1, last.index, last.kind, 0, b"replaced")], 0)
    actions = drain(raft)
    assert of(actions, SnapshotWanted) and not any(message.entries for message in sent(actions, AppendEntries, 2))


def test_heartbeat_uses_index_zero_while_the_previous_term_is_unknown() -> None:
    raft, on_disk = outrun(RaftConfig(1, promote_lag_entries_max=0))
    drain(raft)
    now_ms = raft.state.now_ms + 100
    raft.tick(now_ms)
    (beat,) = sent(drain(raft), AppendEntries, 2)
    assert (beat.prev_index, beat.prev_term, beat.entries) == (6, raft.term, ())
    raft.entries_read(2, on_disk, now_ms)
    drain(raft)
    ack(raft, 2, 16, now_ms)
    drain(raft)
    raft.tick(now_ms + 100)
    drain(raft)
    raft.peer_unreachable(2)
    raft.compact(19)
    raft.tick(now_ms + 200)
    actions = drain(raft)
    (beat,) = sent(actions, AppendEntries, 2)
    assert (beat.prev_index, beat.prev_term, beat.entries) == (0, 0, ()), "the term of entry 16 isn't known"
    assert of(actions, EntriesWanted) == [EntriesWanted(2, 16, 19)]


@pytest.mark.long
def test_log_retention_ends_after_a_long_follower_silence() -> None:
    raft, _ = outrun()
    drain(raft)
    begin_ms = raft.state.now_ms
    end_ms = begin_ms + SILENT_TIMEOUTS_MAX * raft.state.config.election_timeout_ms_max
    for now_ms in range(begin_ms, end_ms, 100):
        ack(raft, 3, raft.last_index, now_ms)
        raft.tick(now_ms)
        drain(raft)
    assert raft.log_needed_from() == 6
    raft.tick(end_ms)
    assert raft.role == "leader" and raft.log_needed_from() is None


@pytest.mark.long
@pytest.mark.parametrize("keeps_log", [True, False])
def test_retained_log_lets_a_slow_follower_catch_up_with_one_snapshot(keeps_log: bool) -> None:
    """Each snapshot takes about as long as forty entries and several cuts of the log."""

    def config(replica: int) -> RaftConfig:
        return RaftConfig(replica, snapshot_chunk_bytes=100, pin_log_bytes_max=0)

    cluster = Cluster(3, 1, faults=Faults(store_ms_max=20), config=config)
    cluster.keeps_log = keeps_log
    cluster.snapshot_padding_bytes = 3000
    leader_id = cluster.elect()
    behind = next(replica for replica in cluster.servers if replica != leader_id)

    def write(server: Server, count: int) -> None:
        for _ in range(count):
            cluster.propose(b"%d" % cluster.event_count, leader_id)
            cluster.run(10)
            if server.raft is not None and server.raft.last_index % 10 == 0:
                server.flush_and_compact()

    cluster.servers[behind].crash()
    write(cluster.servers[leader_id], 150)
    cluster.servers[behind].boot()
    write(cluster.servers[leader_id], 500)
    assert cluster.leader() == leader_id
    lag = cluster.raft(leader_id).last_index - cluster.raft(behind).last_index
    installed = cluster.probes["SnapshotComplete"] - cluster.probes["install failed"]
    if keeps_log:
        assert installed == 1 and lag < 5
        assert cluster.raft(leader_id).log_needed_from() is None, "it has caught up"
    else:
        assert installed > 3 and lag > 5, "each snapshot is too old when it is in"
