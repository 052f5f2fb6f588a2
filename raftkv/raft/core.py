"""The consensus core and this package's only entry point: events in, actions out.

`Raft` implements no rule itself. It dispatches each event to the responsible component. `take_actions` collects the
resulting actions in the only order that satisfies the durability contract in `actions.py`:

    membership · cluster version · reads · appends to followers → Persist → acknowledgement → Commit → snapshot install

The core never does I/O, blocks or reads a clock. Time is the runtime's monotonic `now_ms`, which never decreases.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Any

from raftkv.raft.actions import Action, Commit, HardState, Persist, Send
from raftkv.raft.catch_up import CatchUp
from raftkv.raft.changes import Change, Changes
from raftkv.raft.config import RaftConfig
from raftkv.raft.doubt import Doubt
from raftkv.raft.election import Election
from raftkv.raft.entry import Entry, EntryKind
from raftkv.raft.following import Following
from raftkv.raft.log import Log
from raftkv.raft.membership import Membership
from raftkv.raft.messages import (
    AppendEntries,
    AppendReply,
    InstallSnapshot,
    LogEndReply,
    LogEndRequest,
    Message,
    ReadIndexReply,
    ReadIndexRequest,
    RequestVote,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
)
from raftkv.raft.plans import Plans
from raftkv.raft.progress import REPLICATE, SNAPSHOT
from raftkv.raft.reads import Reads
from raftkv.raft.replication import Replication
from raftkv.raft.snapshots import Snapshots
from raftkv.raft.state import LEADER, RaftState
from raftkv.raft.transfer import Transfer


class Raft:
    """One replica of a Raft group. It does no I/O: the runtime executes its actions (`actions.py`)."""

    __slots__ = ("_doubt", "_following", "_handlers", "state")

    def __init__(
        self,
        config: RaftConfig,
        rng: random.Random,
        now_ms: int,
        *,
        hard_state: HardState,
        start_index: int,
        start_term: int,
        start_membership: Membership,
        entries: Sequence[Entry],
        applied_index: int,
        timestamp_ms: int,
        is_doubtful: bool = False,
    ) -> None:
        """Restore a replica from the state that the runtime has read from disk.

        `entries` are the consecutive log entries after (`start_index`, `start_term`), where `start_membership` applied.
        `applied_index` ≥ `start_index` is the state machine's last applied entry, and `timestamp_ms` the greatest group
        time known at the start of the log. `is_doubtful` means that the log may have lost acknowledged entries at its
        end.
        """
        log = Log(start_index, start_term, timestamp_ms, entries)
        assert hard_state.term >= log.last_term, (hard_state, log.last_term)
        state = self.state = RaftState(config, rng, now_ms, hard_state, log, start_membership, applied_index)
        state.is_doubtful = is_doubtful
        state.changes = Changes(state, start_membership)
        state.role = "follower" if state.is_voter else "learner"
        state.election = Election(state)
        state.replication = Replication(state)
        state.reads = Reads(state)
        state.transfer = Transfer(state)
        state.plans = Plans(state)
        state.catch_up = CatchUp(state)
        self._following = Following(state)
        self._doubt = Doubt(state)
        state.snapshots = Snapshots(state, self._following)
        self._handlers: dict[type, Callable[[Any], None]] = {
            AppendEntries: self._following.on_append,
            AppendReply: lambda message: state.replication.on_reply(message),
            RequestVote: lambda message: state.election.on_request(message),
            VoteReply: lambda message: state.election.on_reply(message),
            InstallSnapshot: lambda message: state.snapshots.on_chunk(message),
            SnapshotReply: lambda message: state.snapshots.on_reply(message),
            TimeoutNow: lambda message: state.transfer.on_timeout_now(message),
            ReadIndexRequest: lambda message: state.reads.on_request(message),
            ReadIndexReply: lambda message: state.reads.on_reply(message),
            LogEndRequest: self._doubt.on_request,
            LogEndReply: self._doubt.on_reply,
        }

    # ---- events

    def tick(self, now_ms: int, is_late: bool = False) -> None:
        """Run the timers that are due at `now_ms`, such as heartbeats and the election timeout.

        The runtime calls this at or after `next_deadline_ms`. `is_late` means that the replica was blocked until now,
        so messages may be unread.
        """
        state = self._at(now_ms)
        state.election.is_late = is_late
        if state.role == LEADER:
            state.replication.tick()
            state.transfer.tick()
            state.snapshots.tick()
        else:
            state.election.tick()
        state.reads.tick()

    @property
    def next_deadline_ms(self) -> int:
        """When `tick` is next due. Any event may make it earlier, so read it again after each one."""
        state = self.state
        reads_ms = state.reads.next_deadline_ms()
        if state.role != LEADER:
            return min(reads_ms, state.election.deadline_ms)
        transfers_ms = min(state.transfer.deadline_ms, state.snapshots.next_deadline_ms())
        return min(min(reads_ms, state.replication.heartbeat_ms), transfers_ms)  # mypyc inlines only a two-argument min

    @property
    def heartbeat_due_ms(self) -> int:
        """When this replica would next send a heartbeat, or reply to one, unless it is blocked."""
        state = self.state
        if state.role == LEADER:
            return state.replication.heartbeat_ms
        return state.election.contact_ms + state.config.heartbeat_ms

    def pulses(self) -> list[Send]:
        """Return messages that only show that this replica is alive. This call changes no state.

        They carry no index and no quorum round, so they can't commit an entry, confirm a read or extend a lease.
        """
        state = self.state
        if state.role == LEADER:
            heartbeat = AppendEntries(state.term, state.replica, 0, 0, (), 0, 0)
            return [Send(peer, heartbeat, state.after()) for peer in state.progress]
        if state.leader is None:
            return []
        reply = AppendReply(state.term, state.replica, True, 0, 0, 0, state.log.last_index, state.commit_index, 0)
        return [Send(state.leader, reply, state.after())]

    def step(self, message: Message, now_ms: int) -> None:
        """Handle a message from another replica. The runtime has verified its `source`.

        Raise SafetyViolation if it contradicts committed entries. The process must then exit.
        """
        state = self._at(now_ms)
        if message.source == state.replica:
            return
        term = message.term
        if term < state.term:
            # A rejected pre-vote counts regardless of the voter's term. All other messages of older terms are stale.
            if not (isinstance(message, VoteReply) and message.pre):
                self._reject_stale(message)
                return
        elif term > state.term:
            if state.election.adopts_term_of(message):
                from_leader = isinstance(message, AppendEntries | InstallSnapshot)
                state.become_follower(term, message.source if from_leader else None)
            elif isinstance(message, RequestVote) and not message.pre:
                return  # leader stickiness: ignore both the request and its term
        self._handlers[type(message)](message)

    def propose(
        self,
        data: bytes,
        now_ms: int,
        *,
        kind: EntryKind = EntryKind.COMMANDS,
        reserved: bool = False,
        memo: object | None = None,
    ) -> Entry:
        """Append an entry to the leader's log. It may be lost if leadership changes before it is committed.

        `reserved` proposals may also use `RaftConfig.reserve_bytes`. For `memo`, see `Entry`. Raise NotLeader, Busy or
        Transferring.
        """
        assert kind != EntryKind.MEMBERSHIP, "use propose_membership for membership entries"
        return self._at(now_ms).replication.propose(int(kind), data, memo, reserved=reserved)

    def propose_membership(self, change: Change, now_ms: int) -> Entry:
        """Append a membership change to the leader's log. Raise NotLeader, Transferring or ChangeRefused."""
        return self._at(now_ms).changes.propose(change)

    def admit(self, store: bytes, replica_id: int, address: str, now_ms: int) -> Entry:
        """Start adding a store as `replica_id`, or replacing the member with that ID. See `Plans.admit`."""
        return self._at(now_ms).plans.admit(store, replica_id, address)

    def dismiss(self, replica_id: int, now_ms: int) -> Entry:
        """Remove `replica_id`, or cancel its replacement. See `Plans.dismiss`."""
        return self._at(now_ms).plans.dismiss(replica_id)

    def persisted(self, seq: int) -> None:
        """Report that Persist `seq` and all earlier ones are durable."""
        state = self.state
        assert seq < state.next_seq, (seq, state.next_seq)
        if seq <= state.persisted_seq:
            return
        state.persisted_seq = seq
        state.written_ms = state.now_ms
        state.log.persisted(seq)
        if state.role == LEADER:
            state.replication.maybe_commit()
        else:
            state.election.persisted()

    def set_read_age(self, age_ms: int) -> None:
        """Report for how long the state machine's oldest read has been waiting for the disk; 0 if none is."""
        self.state.read_age_ms = age_ms

    def applied(self, index: int) -> None:
        """Report that the state machine has applied all entries up to `index`. This may release waiting reads."""
        state = self.state
        if index <= state.applied_index:
            return
        assert index <= state.emitted_index, (index, state.emitted_index)
        state.applied_index = index
        state.reads.applied()

    def read(self, now_ms: int, *, forward: bool = False) -> int:
        """Register a linearizable read and return its ID. A ReadReady or ReadFailed reports the result.

        With `forward`, a follower asks its leader for the read index. Without it, or if no leader is known, a follower
        raises NotLeader.
        """
        return self._at(now_ms).reads.read(forward=forward)

    def transfer(self, target: int | None, now_ms: int) -> None:
        """Transfer leadership to `target` (None: the most up-to-date voter). Raise NotLeader or ChangeRefused."""
        self._at(now_ms).transfer.start(target)

    def set_damaged(self, is_damaged: bool) -> None:
        """Report whether this replica has a damaged file. If so, it still votes, but avoids leading."""
        self.state.is_damaged = is_damaged
        self.state.election.restart_timer()

    def compact(self, index: int) -> None:
        """Drop entries up to `index` from memory. The state machine has applied and flushed them."""
        state = self.state
        assert index <= state.applied_index, (index, state.applied_index)
        state.log.compact(index)
        state.changes.compacted(index)

    def peer_unreachable(self, peer: int) -> None:
        """Report that the connection to `peer` is lost. The entries that were in flight will be resent."""
        self.state.replication.peer_unreachable(peer)

    def peer_reachable(self, peer: int) -> None:
        self.state.replication.peer_reachable(peer)

    # ---- snapshots: calls from the leader's runtime

    def snapshot_offered(
        self,
        to: int,
        snapshot_id: bytes,
        index: int,
        index_term: int,
        membership: Membership,
        total_bytes: int,
        now_ms: int,
    ) -> None:
        """Complete a SnapshotWanted with a snapshot for follower `to` of the state after entry `index`.

        The runtime keeps the snapshot until its SnapshotReleased.
        """
        self._at(now_ms).snapshots.offered(to, snapshot_id, index, index_term, membership, total_bytes)

    def snapshot_chunk(self, to: int, snapshot_id: bytes, offset: int, chunk: bytes, now_ms: int) -> None:
        """Complete a SnapshotChunkWanted for follower `to` with the snapshot's bytes at `offset`."""
        self._at(now_ms).snapshots.chunk(to, snapshot_id, offset, chunk)

    def snapshot_unavailable(self, to: int, now_ms: int, snapshot_id: bytes | None = None) -> None:
        """Report that the runtime can't create a snapshot, or can't read a chunk of `snapshot_id`.

        The core requests another snapshot later.
        """
        self._at(now_ms).snapshots.unavailable(to, snapshot_id)

    def entries_read(self, to: int, entries: Sequence[Entry], now_ms: int) -> None:
        """Complete an EntriesWanted with one or more consecutive entries, starting at its `first_index`."""
        self._at(now_ms).catch_up.read(to, entries)

    def entries_unavailable(self, to: int, first_index: int, now_ms: int) -> None:
        """Report that the entries of an EntriesWanted can't be read. The follower then gets a snapshot."""
        self._at(now_ms).catch_up.unavailable(to, first_index)

    # ---- snapshots: calls from the follower's runtime

    def snapshot_stored(self, snapshot_id: bytes, next_offset: int, now_ms: int) -> None:
        self._at(now_ms).snapshots.stored(snapshot_id, next_offset)

    def snapshot_installed(self, snapshot_id: bytes, now_ms: int, *, timestamp_ms: int = 0) -> None:
        """Report that the runtime has replaced its state with the received snapshot.

        `timestamp_ms` is the timestamp of the snapshot's last entry.
        """
        self._at(now_ms).snapshots.installed(snapshot_id, timestamp_ms)

    def snapshot_failed(self, snapshot_id: bytes, now_ms: int) -> None:
        self._at(now_ms).snapshots.failed(snapshot_id)

    # ---- results

    def take_actions(self) -> list[Action]:
        """Return and clear the actions that have accumulated since the last call."""
        state = self.state
        if state.reads.queued is not None:
            state.reads.flush()
        if state.changes.leaving:
            state.changes.flush()
        if state.role == LEADER:
            state.replication.flush()
        if state.snapshots.reception is not None:
            state.snapshots.drop_if_obsolete()
        log = state.log
        if not state.installing and (state.hard_state_dirty or log.queued_index < log.last_index):
            self._persist()
        if state.is_doubtful:
            self._doubt.flush()
        self._following.flush()
        if state.emitted_index < state.commit_index:
            state.out.append(Commit(log.slice(state.emitted_index + 1, state.commit_index)))
            state.emitted_index = state.commit_index
        if state.snapshots.reception is not None:
            state.snapshots.flush()
        actions = state.out
        state.out = []
        return actions

    def _persist(self) -> None:
        state = self.state
        seq = state.next_seq
        if state.persisted_seq == seq - 1:
            state.written_ms = state.now_ms
        hard_state = None
        if state.hard_state_dirty:
            hard_state = HardState(state.term, state.vote)
            state.hard_state_dirty = False
            state.hard_state_seq = seq
        state.out.append(Persist(seq, hard_state, state.log.queue(seq)))
        state.next_seq = seq + 1

    def _at(self, now_ms: int) -> RaftState:
        state = self.state
        if now_ms > state.now_ms:
            state.now_ms = now_ms
        return state

    def _reject_stale(self, message: Message) -> None:
        """Reply to a message of an older term with the current term, if its sender could otherwise get stuck."""
        if isinstance(message, AppendEntries | InstallSnapshot):
            self._following.reject_stale(message.source)
        elif isinstance(message, RequestVote):
            self.state.election.reject_stale(message)
        elif isinstance(message, ReadIndexRequest):
            self.state.reads.refuse(message)

    # ---- state, read-only

    @property
    def replica(self) -> int:
        return self.state.replica

    @property
    def role(self) -> str:
        return self.state.role

    @property
    def term(self) -> int:
        return self.state.term

    @property
    def vote(self) -> int | None:
        return self.state.vote

    @property
    def hard_state(self) -> HardState:
        """The current term and vote. The runtime writes them to the WAL when it installs a snapshot."""
        return HardState(self.state.term, self.state.vote)

    @property
    def leader(self) -> int | None:
        return self.state.leader

    @property
    def commit_index(self) -> int:
        return self.state.commit_index

    @property
    def applied_index(self) -> int:
        return self.state.applied_index

    @property
    def last_index(self) -> int:
        return self.state.log.last_index

    @property
    def last_term(self) -> int:
        return self.state.log.last_term

    @property
    def first_index(self) -> int:
        """The first index still in the log."""
        return self.state.log.first_index

    @property
    def start_index(self) -> int:
        return self.state.log.start_index

    @property
    def start_term(self) -> int:
        return self.state.log.start_term

    @property
    def start_membership(self) -> Membership:
        """The membership that applies just before the first retained entry."""
        return self.state.changes.start_membership()

    @property
    def membership(self) -> Membership:
        """The current membership: the newest in the log."""
        return self.state.membership

    @property
    def membership_index(self) -> int:
        """The index of the entry that set the current membership."""
        return self.state.changes.newest_index

    @property
    def committed_membership(self) -> Membership:
        """The newest committed membership, which can't be rolled back."""
        return self.state.changes.committed_membership

    def has_members_of(self, index: int) -> bool:
        """Whether the current members are those of the membership that entry `index` set.

        Also False if that membership is no longer in the history.
        """
        for begin, membership in self.state.changes.history:
            if begin == index:
                return membership.members == self.membership.members
        return False

    @property
    def plan_waits_for(self) -> str:
        """On the leader: why the membership change in progress is waiting; empty if it isn't."""
        return self.state.plans.waits_for

    @property
    def log_bytes(self) -> int:
        return self.state.log.bytes

    @property
    def timestamp_ms(self) -> int:
        """The timestamp of the log's last entry: the group time of its proposal."""
        return self.state.log.last_timestamp_ms

    def timestamp_now(self, now_ms: int) -> int:
        """The current group time: the timestamp that an entry proposed now would get.

        On a non-leader, this is the timestamp of the log's last entry.
        """
        return self._at(now_ms).replication.timestamp_now()

    @property
    def uncommitted_bytes(self) -> int:
        """The size of the uncommitted entries; 0 on a non-leader."""
        return self.state.replication.uncommitted_bytes if self.state.role == LEADER else 0

    @property
    def has_committed_in_term(self) -> bool:
        """Whether this replica is the leader and has committed an entry of its own term.

        Until then, its commit index may be stale.
        """
        return self.state.role == LEADER and self.state.replication.has_committed_in_term

    @property
    def write_age_ms(self) -> int:
        """How long the current disk write has been in progress; 0 if there is none."""
        return self.state.write_age_ms()

    @property
    def reads_hang(self) -> bool:
        return self.state.read_age_ms >= self.state.config.write_timeout_ms

    @property
    def disk_hangs(self) -> bool:
        """Whether the current disk write, or a read, has exceeded `write_timeout_ms`.

        The replica then doesn't campaign, and steps down if another one can lead.
        """
        return self.state.disk_hangs

    @property
    def transferring(self) -> int | None:
        return self.state.transfer.target

    def lease_valid(self, now_ms: int) -> bool:
        """Whether this replica is the leader and holds a read lease (thesis §6.4.1)."""
        return self._at(now_ms).reads.lease_valid()

    def term_at(self, index: int) -> int | None:
        return self.state.log.term_at(index)

    def entries_from(self, index: int, max_bytes: int) -> tuple[Entry, ...]:
        """Return the entries from `index` on that fit into `max_bytes`, but at least one."""
        return self.state.log.slice_bytes(index, max_bytes)

    def peer_progress(self) -> dict[int, tuple[int, int, str, int]]:
        """The `Progress` of each other member: {replica: (match, next, state, last_heard_ms)}. Empty on a follower."""
        return {p.replica: (p.match, p.next, p.state.value, p.last_heard_ms) for p in self.state.progress.values()}

    def peers_behind_ms(self) -> dict[int, int]:
        """How long each other member has lacked a committed entry, by member ID. Empty on a follower."""
        return {p.replica: p.behind_ms(self.state.now_ms) for p in self.state.progress.values()}

    def log_needed_from(self) -> int | None:
        """The first index that the runtime should keep on disk for followers that catch up after a snapshot.

        None if there are no such followers. `compact` may drop these entries from memory. The runtime may also delete
        them to limit disk usage; a follower that needs them then gets another snapshot.
        """
        return self.state.catch_up.needed_from()

    def snapshot_pins(self) -> int:
        """The lowest index that some follower still needs in memory; `last_index + 1` if none does.

        The runtime compacts only below it. To bound the log, unresponsive followers are ignored, and nothing is pinned
        once the log exceeds `pin_log_bytes_max`.
        """
        state = self.state
        lowest = state.log.last_index + 1
        if state.role != LEADER or state.log.bytes > state.config.pin_log_bytes_max:
            return lowest
        heard_ms = state.now_ms - state.config.election_timeout_ms_max
        for p in state.progress.values():
            if p.state is REPLICATE and p.last_heard_ms >= heard_ms:
                lowest = min(lowest, p.match + 1)
            elif p.state is SNAPSHOT:
                stream = state.snapshots.streams.get(p.replica)
                if stream is not None and stream.snapshot_id is not None:
                    lowest = min(lowest, stream.index + 1)
        return lowest
