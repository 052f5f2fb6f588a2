"""The leader's side of log replication (Raft §5.3, §5.4.2; thesis §10.2 for pipelining and parallel writes).

`flush` emits appends at the end of an event-loop iteration. That iteration's proposals are batched, and followers that
need the same entries share one message object. The leader counts its own copy of an entry only once it is durable,
commits only entries of its own term by counting replicas, and never overwrites its own log.
"""

from __future__ import annotations

from raftkv.raft.actions import ClusterVersionAppended, PeerRegressed, Send
from raftkv.raft.cluster_version import ClusterVersion
from raftkv.raft.entry import Entry, EntryKind
from raftkv.raft.errors import Busy, NotLeader, Transferring
from raftkv.raft.messages import AppendEntries, AppendReply
from raftkv.raft.progress import PROBE, REPLICATE, SNAPSHOT, Progress
from raftkv.raft.state import LEADER, NEVER_MS, RaftState

MEMBERSHIP = int(EntryKind.MEMBERSHIP)
NOOP = int(EntryKind.NOOP)
CLUSTER_VERSION = int(EntryKind.CLUSTER_VERSION)


class Replication:
    """Proposals, replication to the followers, and the commit index."""

    __slots__ = ("base_ms", "base_timestamp_ms", "dirty", "heartbeat_ms", "state", "term_start", "uncommitted_bytes")

    def __init__(self, state: RaftState) -> None:
        self.state = state
        self.dirty = False
        """Whether the next `flush` may have something to send."""
        self.heartbeat_ms = NEVER_MS
        self.term_start = 0
        """The index of this leader's no-op, the first entry of its term."""
        self.uncommitted_bytes = 0
        self.base_ms = 0
        """When this leader was elected, by its own clock. The log's last timestamp was then `base_timestamp_ms`."""
        self.base_timestamp_ms = 0

    # ---- leadership

    def leadership_begins(self) -> None:
        state = self.state
        log = state.log
        self.base_ms = state.now_ms
        self.base_timestamp_ms = log.last_timestamp_ms
        waiting = log.slice(state.commit_index + 1, log.last_index)
        self.uncommitted_bytes = sum([len(entry.encoded) for entry in waiting])
        self.term_start = log.last_index + 1
        self.append(NOOP, b"", None)
        self.begin_round()
        self.heartbeat_ms = state.now_ms + state.config.heartbeat_ms

    @property
    def has_committed_in_term(self) -> bool:
        return self.state.commit_index >= self.term_start

    def begin_round(self) -> int:
        """Start a quorum round and return its number. The next `flush` sends it to every follower."""
        state = self.state
        state.round += 1
        self.dirty = True
        state.reads.round_began(state.round)
        return state.round

    def tick(self) -> None:
        """When a heartbeat is due: start a quorum round, and check whether this leader must step down."""
        state = self.state
        if state.now_ms >= self.heartbeat_ms:
            self.heartbeat_ms = state.now_ms + state.config.heartbeat_ms
            self.begin_round()
            for p in state.progress.values():
                p.set_goal(state.commit_index, state.now_ms)
                state.catch_up.heartbeat(p)
            state.election.check_quorum()
            if state.role == LEADER:
                state.election.check_disk()
            if state.role == LEADER:
                state.transfer.heartbeat()
                state.plans.advance()

    # ---- proposals

    def propose(self, kind: int, data: bytes, memo: object | None, *, reserved: bool) -> Entry:
        state = self.state
        if state.role != LEADER:
            raise NotLeader(state.leader)
        if state.transfer.target is not None:
            raise Transferring(state.transfer.target)
        limit = state.config.uncommitted_bytes_max
        if reserved:
            limit += state.config.reserve_bytes
        waiting = self.uncommitted_bytes
        if waiting and waiting + len(data) > limit:
            raise Busy(limit)
        return self.append(kind, data, memo)

    def append(self, kind: int, data: bytes, memo: object | None) -> Entry:
        state = self.state
        log = state.log
        entry = Entry.make(state.term, log.last_index + 1, kind, self.timestamp_now(), data, memo)
        log.append(entry)
        self.uncommitted_bytes += len(entry.encoded)
        self.dirty = True
        if kind == MEMBERSHIP:
            state.changes.appended(entry)
        elif kind == CLUSTER_VERSION:
            state.out.append(ClusterVersionAppended(ClusterVersion.decode(data)))
        return entry

    def timestamp_now(self) -> int:
        """The current group time, which is the timestamp for a new entry.

        It is the log's last timestamp at this leader's election, plus the time elapsed on its clock. On a non-leader it
        is the log's last timestamp.
        """
        last = self.state.log.last_timestamp_ms
        if self.state.role != LEADER:
            return last
        timestamp = self.base_timestamp_ms + self.state.now_ms - self.base_ms
        return timestamp if timestamp > last else last

    # ---- sending

    def flush(self) -> None:
        """Send each follower the entries that it lacks, as far as its in-flight window allows.

        A follower that hasn't been sent the newest quorum round gets a heartbeat.
        """
        if not self.dirty:
            return
        self.dirty = False
        state = self.state
        last = state.log.last_index
        after = state.after()
        newest = state.round
        config = state.config
        built: dict[int, AppendEntries] = {}
        for p in list(state.progress.values()):
            if p.state is REPLICATE:
                while (
                    p.next <= last
                    and len(p.inflight) < config.inflight_messages_max
                    and p.inflight_bytes < config.inflight_bytes_max
                ):
                    if not self._send_entries(p, built, after):
                        break
            elif p.state is PROBE and not p.paused:
                p.paused = self._send_entries(p, built, after)
                p.probe_round = newest
            if p.round_sent < newest:
                self._send_heartbeat(p, after)

    def _send_entries(self, p: Progress, built: dict[int, AppendEntries], after: int) -> bool:
        """Send a follower one message with entries from `p.next` on.

        Return False if they are no longer in memory. They are then read from disk, or the follower gets a snapshot.
        `built` caches the messages of this `flush` by first index, so that followers can share them.
        """
        state = self.state
        log = state.log
        message = built.get(p.next)
        if message is None:
            prev_index = p.next - 1
            prev_term = log.term_at(prev_index)
            if prev_term is None:
                batch = state.catch_up.batch_for(p)
                if batch is None:
                    return False
                log = batch
                prev_term = batch.term_at(prev_index)
                assert prev_term is not None, (prev_index, batch.start_index)
            entries = log.slice_bytes(p.next, state.config.append_bytes_max)
            message = AppendEntries(
                state.term, state.replica, prev_index, prev_term, entries, state.commit_index, state.round
            )
            built[p.next] = message
        entries = message.entries
        if len(entries) == 1:
            p.sent(entries[0].index, len(entries[0].encoded))
        elif entries:
            p.sent(entries[-1].index, sum([len(entry.encoded) for entry in entries]))
        p.round_sent = state.round
        state.out.append(Send(p.replica, message, after))
        return True

    def _send_heartbeat(self, p: Progress, after: int) -> None:
        """Send a follower an AppendEntries without entries.

        It advances the follower's commit index only as far as the logs are known to match.
        """
        state = self.state
        log = state.log
        prev_index = log.start_index if p.state is SNAPSHOT else p.next - 1
        prev_term = log.term_at(prev_index)
        if prev_term is None and p.catching_up:
            prev_index, prev_term = state.catch_up.match_point(p)
        elif prev_term is None:
            state.snapshots.want(p)
            prev_index, prev_term = log.start_index, log.start_term
        commit = state.commit_index if p.state is REPLICATE else min(p.match, state.commit_index)
        p.round_sent = state.round
        state.out.append(
            Send(
                p.replica,
                AppendEntries(state.term, state.replica, prev_index, prev_term, (), commit, state.round),
                after,
            )
        )

    # ---- replies

    def on_reply(self, message: AppendReply) -> None:
        state = self.state
        if state.role != LEADER:
            return
        p = state.progress.get(message.source)
        if p is None:
            return
        p.last_heard_ms = state.now_ms
        if message.round > p.acked_round:
            assert message.round <= state.round, (message.round, state.round)
            p.acked_round = message.round
            state.reads.round_acked(message.round)
        if message.ok:
            self._on_match(p, message.match_index, message.round)
        else:
            self._on_reject(p, message)

    def _on_match(self, p: Progress, index: int, acked_round: int) -> None:
        state = self.state
        assert index <= state.log.last_index, (p.replica, index, state.log.last_index)
        raised = p.acked(index, state.round)
        mode = p.state
        if mode is PROBE:
            if index >= p.next - 1:
                p.become_replicate(acked_round)
                self.dirty = True
        elif mode is SNAPSHOT:
            if index >= state.log.start_index:
                # The follower has reached the log's start: it installed the snapshot, and its SnapshotReply was lost.
                state.snapshots.release(p.replica)
                p.become_replicate(acked_round)
                self.dirty = True
        elif p.next <= state.log.last_index:
            self.dirty = True
        if raised:
            if index > state.commit_index:
                self.maybe_commit()
            if state.transfer.target == p.replica:
                state.transfer.progressed(p)

    def _on_reject(self, p: Progress, message: AppendReply) -> None:
        """Retry from an earlier index, because the follower's consistency check failed.

        Both sides skip the terms that can't match (Raft §5.3, end). `match_index` is the rejected prev_index, which
        identifies stale replies. A follower that has lost acknowledged entries no longer counts for any quorum.
        """
        state = self.state
        kept = min(message.last_index, message.match_index - 1)  # a lost batch may uncover a longer, older log
        if 0 <= kept < p.match and message.round > p.match_round and not p.regressed:
            # This round started after the acknowledgement arrived, so reordering can't explain the rejection.
            state.out.append(PeerRegressed(p.replica, p.match, kept))
            p.regressed = True
            p.match = 0
            state.election.recount()
        if p.state is SNAPSHOT or message.match_index <= p.match:
            return
        if p.state is PROBE and message.match_index != p.next - 1:
            return
        guess = max(p.match, state.log.last_possible_match(message.hint_index, message.hint_term)) + 1
        stuck = p.state is PROBE and guess >= p.next
        p.become_probe(guess)
        p.paused = stuck  # don't repeat the same probe before the next heartbeat
        self.dirty = True

    # ---- commit

    def maybe_commit(self) -> None:
        """Advance the commit index to the last entry that a quorum has on disk, if it is of this term (Raft §5.4.2)."""
        state = self.state
        election = state.election
        index = election.quorum_of([p.match for p in election.counted], state.log.stable_index)
        if index > state.commit_index and self.may_commit(index):
            self.commit_to(index)

    def may_commit(self, index: int) -> bool:
        """Whether entry `index` is of the current term. Only those are committed by counting replicas (Figure 8)."""
        return index >= self.term_start

    def commit_to(self, index: int) -> None:
        """Advance the commit index to `index`. Followers also call this."""
        state = self.state
        begin = state.commit_index
        assert begin < index <= state.log.last_index, (begin, index, state.log.last_index)
        state.commit_index = index
        if state.role == LEADER:
            start = state.log.start_index
            committed = state.log.entries[begin - start : index - start]
            self.uncommitted_bytes -= sum([len(entry.encoded) for entry in committed])
            state.changes.committed()

    # ---- connection events

    def peer_unreachable(self, peer: int) -> None:
        p = self.state.progress.get(peer)
        if p is not None and p.state is not SNAPSHOT:
            p.become_probe(p.match + 1)
            p.paused = True

    def peer_reachable(self, peer: int) -> None:
        p = self.state.progress.get(peer)
        if p is None:
            return
        if p.state is SNAPSHOT:
            self.state.snapshots.retry(peer)
        else:
            p.become_probe(p.match + 1)
            self.dirty = True
