"""The consensus core and this package's only entry point: events in, actions out.

`Raft` implements no rule itself. It dispatches each event to the responsible component. `take_actions` collects the
resulting actions in the only order that satisfies the durability contract in `actions.py`:

    membership · level · reads · appends to followers → Persist → acknowledgement → Commit → snapshot install

The code calls the interval between two `take_actions` calls a turn.

The core never does I/O, blocks or reads a clock. Time is the driver's monotonic `now_ms`, which never decreases.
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
from raftkv.raft.state import LEADER, Node
from raftkv.raft.transfer import Transfer


class Raft:
    """One replica of a Raft group, without any I/O.

    The code around it, its shell, does that. What it has to do stands in `actions.py`.
    """

    __slots__ = ("_doubt", "_following", "_handlers", "node")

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
        stamp_ms: int,
        is_doubtful: bool = False,
    ) -> None:
        """Continue with what the shell has read from its disk.

        `entries` are the log, without a gap. Just before them comes entry (`start_index`, `start_term`), where
        `start_membership` was in force. `applied_index` ≥ `start_index` is the last entry that the state machine has
        applied, and `stamp_ms` the greatest replicated time (the group's own clock) known at the log's start.
        `is_doubtful` means that the log may have lost acknowledged entries at its end.
        """
        log = Log(start_index, start_term, stamp_ms, entries)
        assert hard_state.term >= log.last_term, (hard_state, log.last_term)
        node = self.node = Node(config, rng, now_ms, hard_state, log, start_membership, applied_index)
        node.is_doubtful = is_doubtful
        node.changes = Changes(node, start_membership)
        node.role = "follower" if node.is_voter else "learner"
        node.election = Election(node)
        node.replication = Replication(node)
        node.reads = Reads(node)
        node.transfer = Transfer(node)
        node.plans = Plans(node)
        node.catch_up = CatchUp(node)
        self._following = Following(node)
        self._doubt = Doubt(node)
        node.snapshots = Snapshots(node, self._following)
        self._handlers: dict[type, Callable[[Any], None]] = {
            AppendEntries: self._following.on_append,
            AppendReply: lambda message: node.replication.on_reply(message),
            RequestVote: lambda message: node.election.on_request(message),
            VoteReply: lambda message: node.election.on_reply(message),
            InstallSnapshot: lambda message: node.snapshots.on_chunk(message),
            SnapshotReply: lambda message: node.snapshots.on_reply(message),
            TimeoutNow: lambda message: node.transfer.on_timeout_now(message),
            ReadIndexRequest: lambda message: node.reads.on_request(message),
            ReadIndexReply: lambda message: node.reads.on_reply(message),
            LogEndRequest: self._doubt.on_request,
            LogEndReply: self._doubt.on_reply,
        }

    # ---- events

    def tick(self, now_ms: int, is_late: bool = False) -> None:
        """Do what is due at `now_ms`, for instance send heartbeats or begin an election.

        The shell calls this at or after `next_deadline_ms`. `is_late` means that the replica was blocked until now, so
        that messages may be unread.
        """
        node = self._at(now_ms)
        node.election.is_late = is_late
        if node.role == LEADER:
            node.replication.tick()
            node.transfer.tick()
            node.snapshots.tick()
        else:
            node.election.tick()
        node.reads.tick()

    @property
    def next_deadline_ms(self) -> int:
        """The time at which `tick` next has something to do. Ask again after each event, which may make it earlier."""
        node = self.node
        reads_ms = node.reads.next_deadline_ms()
        if node.role != LEADER:
            return min(reads_ms, node.election.deadline_ms)
        transfers_ms = min(node.transfer.deadline_ms, node.snapshots.next_deadline_ms())
        return min(min(reads_ms, node.replication.heartbeat_ms), transfers_ms)  # mypyc inlines only a two-argument min

    @property
    def heartbeat_due_ms(self) -> int:
        """When this replica would next send a heartbeat, or reply to one, unless it is blocked."""
        node = self.node
        if node.role == LEADER:
            return node.replication.heartbeat_ms
        return node.election.contact_ms + node.config.heartbeat_ms

    def pulses(self) -> list[Send]:
        """Return messages that only show that this replica is alive. This call changes no state.

        They carry no index and no quorum round, so they can't commit an entry, confirm a read or extend a lease.
        """
        node = self.node
        if node.role == LEADER:
            heartbeat = AppendEntries(node.term, node.replica, 0, 0, (), 0, 0)
            return [Send(peer, heartbeat, node.after()) for peer in node.progress]
        if node.leader is None:
            return []
        reply = AppendReply(node.term, node.replica, True, 0, 0, 0, node.log.last_index, node.commit_index, 0)
        return [Send(node.leader, reply, node.after())]

    def step(self, message: Message, now_ms: int) -> None:
        """Handle a message from another replica. The shell has made sure that `source` is who it says.

        Raise SafetyViolation if it contradicts committed history: the process must then end.
        """
        node = self._at(now_ms)
        if message.source == node.replica:
            return
        term = message.term
        if term < node.term:
            # A refused pre-vote counts whatever the voter's term; all else from older terms is void.
            if not (isinstance(message, VoteReply) and message.pre):
                self._refuse_old(message)
                return
        elif term > node.term:
            if node.election.adopts_term_of(message):
                from_leader = isinstance(message, AppendEntries | InstallSnapshot)
                node.become_follower(term, message.source if from_leader else None)
            elif isinstance(message, RequestVote) and not message.pre:
                return  # a live leader was heard: the request is ignored, its term too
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
        """Append an entry to the leader's log. It is committed later, or lost if this replica loses its leadership.

        `reserved` proposals may use `RaftConfig.reserve_bytes`, too. `memo` stays with the entry (see `Entry`). Raise
        NotLeader, Busy or Transferring.
        """
        assert kind != EntryKind.MEMBERSHIP, "use propose_membership for membership entries"
        return self._at(now_ms).replication.propose(int(kind), data, memo, reserved=reserved)

    def propose_membership(self, change: Change, now_ms: int) -> Entry:
        """Append a change of membership to the leader's log. Raise NotLeader, Transferring or ChangeRefused."""
        return self._at(now_ms).changes.propose(change)

    def admit(self, store: bytes, place: int, address: str, now_ms: int) -> Entry:
        """Begin to take in a new member, which replaces the one in its place, if there is one. As `Plans.admit`."""
        return self._at(now_ms).plans.admit(store, place, address)

    def dismiss(self, place: int, now_ms: int) -> Entry:
        """Remove the member in a place, or end its replacement. As `Plans.dismiss`."""
        return self._at(now_ms).plans.dismiss(place)

    def persisted(self, seq: int) -> None:
        """The shell calls this when what Persist `seq` and all before it have written is durable."""
        node = self.node
        assert seq < node.next_seq, (seq, node.next_seq)
        if seq <= node.persisted_seq:
            return
        node.persisted_seq = seq
        node.written_ms = node.now_ms
        node.log.persisted(seq)
        if node.role == LEADER:
            node.replication.maybe_commit()
        else:
            node.election.persisted()

    def applied(self, index: int) -> None:
        """The shell calls this when the state machine has applied all entries up to `index`. Reads may wait for it."""
        node = self.node
        if index <= node.applied_index:
            return
        assert index <= node.emitted_index, (index, node.emitted_index)
        node.applied_index = index
        node.reads.applied()

    def read(self, now_ms: int, *, forward: bool = False) -> int:
        """Register a linearizable read, and return its id, which a ReadReady or a ReadFailed will name.

        A replica that doesn't lead asks the leader if `forward` is set. Otherwise, or if it knows no leader, it raises
        NotLeader.
        """
        return self._at(now_ms).reads.read(forward=forward)

    def transfer(self, target: int | None, now_ms: int) -> None:
        """Hand leadership to `target` (None: the most up-to-date voter). Raise NotLeader or ChangeRefused."""
        self._at(now_ms).transfer.start(target)

    def set_damaged(self, is_damaged: bool) -> None:
        """Report whether this replica has a damaged file. If so, it still votes, but avoids leading."""
        self.node.is_damaged = is_damaged
        self.node.election.restart_timer()

    def compact(self, index: int) -> None:
        """Forget entries up to `index`, all of which the state machine has applied and flushed."""
        node = self.node
        assert index <= node.applied_index, (index, node.applied_index)
        node.log.compact(index)
        node.changes.compacted(index)

    def peer_unreachable(self, peer: int) -> None:
        """The shell calls this when the connection to `peer` is lost, and with it the messages that were under way.

        Their entries will be sent again.
        """
        self.node.replication.peer_unreachable(peer)

    def peer_reachable(self, peer: int) -> None:
        self.node.replication.peer_reachable(peer)

    # ---- snapshots: the leader's shell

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
        """The shell's answer to SnapshotWanted: a snapshot for follower `to`, of the state after entry `index`.

        The shell keeps it until a SnapshotReleased names `snapshot_id`.
        """
        self._at(now_ms).snapshots.offered(to, snapshot_id, index, index_term, membership, total_bytes)

    def snapshot_chunk(self, to: int, snapshot_id: bytes, offset: int, chunk: bytes, now_ms: int) -> None:
        """The shell's answer to SnapshotChunkWanted: bytes of the snapshot from `offset` on, for follower `to`."""
        self._at(now_ms).snapshots.chunk(to, snapshot_id, offset, chunk)

    def snapshot_unavailable(self, to: int, now_ms: int, snapshot_id: bytes | None = None) -> None:
        """The shell's answer if it can't make the snapshot wanted, or can't read a chunk of `snapshot_id`.

        The core asks for another snapshot later.
        """
        self._at(now_ms).snapshots.unavailable(to, snapshot_id)

    def entries_read(self, to: int, entries: Sequence[Entry], now_ms: int) -> None:
        """The shell's answer to EntriesWanted: the entries from `first_index` on, one at least, without a gap."""
        self._at(now_ms).catch_up.read(to, entries)

    def entries_unavailable(self, to: int, first_index: int, now_ms: int) -> None:
        """The shell's answer to EntriesWanted if it can't read the entry. The follower then gets a snapshot."""
        self._at(now_ms).catch_up.unavailable(to, first_index)

    # ---- snapshots: the follower's shell

    def snapshot_stored(self, snapshot_id: bytes, next_offset: int, now_ms: int) -> None:
        self._at(now_ms).snapshots.stored(snapshot_id, next_offset)

    def snapshot_installed(self, snapshot_id: bytes, now_ms: int, *, stamp_ms: int = 0) -> None:
        """The shell calls this when it has replaced its state by the snapshot that was received.

        `stamp_ms` is the stamp of the last entry whose effect the snapshot contains.
        """
        self._at(now_ms).snapshots.installed(snapshot_id, stamp_ms)

    def snapshot_failed(self, snapshot_id: bytes, now_ms: int) -> None:
        self._at(now_ms).snapshots.failed(snapshot_id)

    # ---- results

    def take_actions(self) -> list[Action]:
        """Return the actions that the events since the last call have caused, and forget them."""
        node = self.node
        if node.reads.queued is not None:
            node.reads.flush()
        if node.changes.leaving:
            node.changes.flush()
        if node.role == LEADER:
            node.replication.flush()
        if node.snapshots.reception is not None:
            node.snapshots.drop_if_needless()
        log = node.log
        if not node.installing and (node.hard_state_dirty or log.queued_index < log.last_index):
            self._persist()
        if node.is_doubtful:
            self._doubt.flush()
        self._following.flush()
        if node.emitted_index < node.commit_index:
            node.out.append(Commit(log.slice(node.emitted_index + 1, node.commit_index)))
            node.emitted_index = node.commit_index
        if node.snapshots.reception is not None:
            node.snapshots.flush()
        actions = node.out
        node.out = []
        return actions

    def _persist(self) -> None:
        node = self.node
        seq = node.next_seq
        if node.persisted_seq == seq - 1:
            node.written_ms = node.now_ms
        hard_state = None
        if node.hard_state_dirty:
            hard_state = HardState(node.term, node.vote)
            node.hard_state_dirty = False
            node.hard_state_seq = seq
        node.out.append(Persist(seq, hard_state, node.log.queue(seq)))
        node.next_seq = seq + 1

    def _at(self, now_ms: int) -> Node:
        node = self.node
        if now_ms > node.now_ms:
            node.now_ms = now_ms
        return node

    def _refuse_old(self, message: Message) -> None:
        """Answer a message of an older term with the present one, if its sender could get stuck without an answer."""
        if isinstance(message, AppendEntries | InstallSnapshot):
            self._following.refuse_old(message.source)
        elif isinstance(message, RequestVote):
            self.node.election.refuse_old(message)
        elif isinstance(message, ReadIndexRequest):
            self.node.reads.refuse(message)

    # ---- state, read-only

    @property
    def replica(self) -> int:
        return self.node.replica

    @property
    def role(self) -> str:
        return self.node.role

    @property
    def term(self) -> int:
        return self.node.term

    @property
    def vote(self) -> int | None:
        return self.node.vote

    @property
    def hard_state(self) -> HardState:
        """The present term and vote. The shell writes them to the WAL when it installs a snapshot."""
        return HardState(self.node.term, self.node.vote)

    @property
    def leader(self) -> int | None:
        return self.node.leader

    @property
    def commit_index(self) -> int:
        return self.node.commit_index

    @property
    def applied_index(self) -> int:
        return self.node.applied_index

    @property
    def last_index(self) -> int:
        return self.node.log.last_index

    @property
    def last_term(self) -> int:
        return self.node.log.last_term

    @property
    def first_index(self) -> int:
        """The first index still in the log."""
        return self.node.log.first_index

    @property
    def start_index(self) -> int:
        return self.node.log.start_index

    @property
    def start_term(self) -> int:
        return self.node.log.start_term

    @property
    def start_membership(self) -> Membership:
        """The membership in force just before the first entry that the log still has."""
        return self.node.changes.start_membership()

    @property
    def membership(self) -> Membership:
        """The membership in force: the newest in the log."""
        return self.node.membership

    @property
    def membership_index(self) -> int:
        """The index of the entry that has set the membership in force."""
        return self.node.changes.newest_index

    @property
    def committed_membership(self) -> Membership:
        """The newest membership that is committed, and so can't be taken back any more."""
        return self.node.changes.committed_membership

    def has_members_of(self, index: int) -> bool:
        """Whether the members are still those of the membership that entry `index` has set.

        False, too, if that is so long ago that the log doesn't tell.
        """
        for begin, membership in self.node.changes.history:
            if begin == index:
                return membership.members == self.membership.members
        return False

    @property
    def plan_waits_for(self) -> str:
        """On the leader: what the change of members that is under way waits for; empty if for nothing."""
        return self.node.plans.waits_for

    @property
    def log_bytes(self) -> int:
        return self.node.log.bytes

    @property
    def stamp_ms(self) -> int:
        """The stamp of the log's last entry: when its leader made it, by the group's own clock."""
        return self.node.log.last_stamp_ms

    def stamp_now(self, now_ms: int) -> int:
        """The present time on the group's own clock, which an entry would get as its stamp if it were proposed now.

        On a replica that doesn't lead it is the stamp of the log's last entry.
        """
        return self._at(now_ms).replication.stamp_now()

    @property
    def uncommitted_bytes(self) -> int:
        """Bytes proposed and not committed; 0 on a replica that doesn't lead."""
        return self.node.replication.uncommitted_bytes if self.node.role == LEADER else 0

    @property
    def has_committed_in_term(self) -> bool:
        """Whether this replica leads and has committed an entry of its own term.

        Only then is it sure that its commit index is up to date.
        """
        return self.node.role == LEADER and self.node.replication.has_committed_in_term

    @property
    def write_age_ms(self) -> int:
        """For how long the write under way has kept the disk busy; 0 if there is none."""
        return self.node.write_age_ms()

    @property
    def disk_hangs(self) -> bool:
        """Whether a write takes longer than `write_timeout_ms`.

        Then this replica doesn't campaign, and doesn't lead if another one can.
        """
        return self.node.disk_hangs

    @property
    def transferring(self) -> int | None:
        return self.node.transfer.target

    def lease_valid(self, now_ms: int) -> bool:
        """Whether this replica leads and may answer reads without asking the others, by its lease (thesis §6.4.1)."""
        return self._at(now_ms).reads.lease_valid()

    def term_at(self, index: int) -> int | None:
        return self.node.log.term_at(index)

    def entries_from(self, index: int, max_bytes: int) -> tuple[Entry, ...]:
        """Return entries of the log from `index` on: as many as fit into `max_bytes`, but at least one."""
        return self.node.log.slice_bytes(index, max_bytes)

    def peer_progress(self) -> dict[int, tuple[int, int, str, int]]:
        """On the leader, how far each other member has got: {replica: (match, next, state, last_heard_ms)}.

        The fields are those of `Progress`. Empty on a follower.
        """
        return {p.replica: (p.match, p.next, p.state.value, p.last_heard_ms) for p in self.node.progress.values()}

    def peers_behind_ms(self) -> dict[int, int]:
        """For how long each other member has lacked a committed entry, by replica; empty on a follower."""
        return {p.replica: p.behind_ms(self.node.now_ms) for p in self.node.progress.values()}

    def log_needed_from(self) -> int | None:
        """The first entry that the shell has to keep on disk, for followers that catch up after a snapshot.

        None if there are no such followers. These entries may leave the core's memory by `compact`. As the disk isn't
        endless, the shell may also drop them. A follower that needs them then gets another snapshot.
        """
        return self.node.catch_up.needed_from()

    def snapshot_pins(self) -> int:
        """The lowest index that some follower still needs in memory; `last_index + 1` if none does.

        The shell compacts only below it. So that the log can't grow for ever, followers that don't answer are left out,
        and a log larger than `pin_log_bytes_max` isn't kept in memory for anybody.
        """
        node = self.node
        lowest = node.log.last_index + 1
        if node.role != LEADER or node.log.bytes > node.config.pin_log_bytes_max:
            return lowest
        heard_ms = node.now_ms - node.config.election_timeout_ms_max
        for p in node.progress.values():
            if p.state is REPLICATE and p.last_heard_ms >= heard_ms:
                lowest = min(lowest, p.match + 1)
            elif p.state is SNAPSHOT:
                stream = node.snapshots.streams.get(p.replica)
                if stream is not None and stream.snapshot_id is not None:
                    lowest = min(lowest, stream.index + 1)
        return lowest
