"""The replica runtime that all roles share: connects one Raft core to its store, state machine and peers.

It converts inputs (commands, reads, peer messages, timers, completed fsyncs) into core events and executes the
resulting actions, following the durability contract in raft/actions.py. Everything runs in callbacks on one event loop.
Inputs are batched at the end of each iteration: one entry for all commands, one quorum round for all reads, one write
per connection.

`writes` and `reads` queue client requests, `applying` applies committed entries, `compaction` and `snapshots` keep the
log short, and `catch_up` reads evicted entries from disk. None of them imports this class: they get callbacks or the
`Runtime` interface. This module only feeds the core and executes its actions.

An action must never run before the fsync that it depends on has completed.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from raftkv.daemons.monitoring.inspection.events import EventLog
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.process.fatal import last_words
from raftkv.daemons.replica.applying import Applier
from raftkv.daemons.replica.catch_up import CatchUp
from raftkv.daemons.replica.compaction import Compaction
from raftkv.daemons.replica.elections import Elections
from raftkv.daemons.replica.prefetch import Prefetcher
from raftkv.daemons.replica.pulse import Pulse
from raftkv.daemons.replica.reads import ReadQueue
from raftkv.daemons.replica.runtime import Listener, PeerGroup
from raftkv.daemons.replica.snapshots import SnapshotTransfers
from raftkv.daemons.replica.timeline import Timeline
from raftkv.daemons.replica.turns import Turns
from raftkv.daemons.replica.waiting import Deliver
from raftkv.daemons.replica.write_barriers import WriteBarriers
from raftkv.daemons.replica.writes import WriteQueue
from raftkv.daemons.tasks import Tasks
from raftkv.machines.commands.base import Command, Invalid
from raftkv.machines.machine import Machine
from raftkv.protocol.cluster_versions import too_old
from raftkv.protocol.errors import BadRequest, Busy, NotLeader, RaftKVError, ShuttingDown, Unavailable
from raftkv.protocol.raft_codec import encode_raft
from raftkv.raft import actions as act
from raftkv.raft import errors as refusal
from raftkv.raft.cluster_version import ClusterVersion
from raftkv.raft.core import Raft
from raftkv.raft.entry import Entry, EntryKind
from raftkv.raft.messages import AppendEntries, Message
from raftkv.storage.errors import StorageError
from raftkv.storage.store import Store

log = logging.getLogger("raftkv.daemons.replica")

BACKLOG_BYTES_MAX: Final = 256 << 20
"""A follower with more committed entries to apply stops acknowledging new ones, so that they don't fill its memory.
To its leader that looks like a slow disk."""
GATHER_S: Final = 0.02
GATHERED_BYTES_MAX: Final = 64 << 10
"""A follower at which nobody waits lets committed entries gather, and applies them together. Most of a small entry's
cost is that of cache misses."""
LATE_MS: Final = 10
"""If the timer fires this much after its deadline, the event loop was blocked."""


class Replica:
    """One member of a Raft group, driven by the running loop. `fatal(text)` ends the process.

    `on_sync` and `real_clock` are for its `Timeline`.
    """

    listener: Listener
    """The argument of `start`."""

    def __init__(
        self,
        options: DaemonOptions,
        raft: Raft,
        store: Store,
        machine: Machine,
        peers: PeerGroup,
        tasks: Tasks,
        events: EventLog,
        fatal: Callable[[str], None],
        on_sync: Callable[[float], None] | None = None,
        real_clock: Callable[[], float] | None = None,
    ) -> None:
        self.name = name = options.name
        self.raft = raft
        self.store = store
        self.machine = machine
        self.events = events
        self.peers = peers
        self._gathering: asyncio.TimerHandle | None = None
        self._loop = asyncio.get_running_loop()
        self._leases = options.reads == "lease"
        self._send = peers.send
        self.address_of = peers.address_of
        self.fatal = fatal

        self._durable_seq = 0
        self._withheld_seq = 0
        """A durable log write that is withheld from the core because of a backlog; 0 if none."""
        self._held_sends: deque[act.Send] = deque()
        self._drive_scheduled = False
        self._is_driving = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_deadline_ms = 0
        self._stopped = False
        self._closing = False

        self.elections = Elections(raft, events)
        self._counted_from = raft.last_index
        """`committed_entries` counts from this index, to exclude the log found at startup and entries covered by a
        snapshot."""

        self.catch_up = CatchUp(self, tasks)
        self.snapshots = SnapshotTransfers(
            self,
            self.catch_up,
            tasks,
            options.snapshot_bytes_per_s,
            state_replaced=self._state_replaced,
            resume_applying=self._resume_applying,
            fatal=fatal,
        )
        self.compaction = Compaction(
            self, machine, self.snapshots, self.catch_up, tasks, options.snapshot_bytes, options.snapshot_entries
        )
        self.timeline = Timeline(lambda: not self.idle, on_sync, real_clock)
        self.writes = WriteQueue(raft, self.now_ms, self.not_leader, self.timeline)
        self.reads = ReadQueue(raft, self.now_ms, self.not_leader, self.timeline)
        self.turns = Turns(self.timeline)
        self.prefetcher = Prefetcher(store, self.timeline)
        self.applier = Applier(
            name,
            store,
            machine,
            self.prefetcher,
            answer=self.writes.answer,
            ranges_deleted=self.compaction.deleted,
            membership_applied=self._notify_membership,
            applied=self._applied,
            go_on=self._continue_applying,
            fatal=fatal,
        )
        self._pulse = Pulse(raft, self.now_ms, self._send_pulse)
        self.write_barriers = WriteBarriers(self, self.writes, self.applier)
        self._handlers: dict[type[Any], Callable[[Any], None]] = {
            act.Persist: self._persist,
            act.Send: self._send_when_durable,
            act.Commit: self._commit,
            act.ReadReady: self._reads_ready,
            act.ReadFailed: self._reads_failed,
            act.RoleChanged: self._role_changed,
            act.MembershipChanged: self._membership_changed,
            act.ClusterVersionAppended: self._cluster_version_appended,
            act.SnapshotWanted: self.snapshots.wanted,
            act.SnapshotChunkWanted: self.snapshots.chunk_wanted,
            act.SnapshotChunkReceived: self.snapshots.chunk_received,
            act.SnapshotComplete: self.snapshots.complete,
            act.SnapshotReleased: self.snapshots.released,
            act.EntriesWanted: self.catch_up.entries_wanted,
            act.PeerRegressed: self._peer_regressed,
            act.TransferEnded: self._transfer_ended,
            act.DoubtEnded: self._doubt_ended,
        }

    # ---- lifecycle

    def start(self, listener: Listener) -> None:
        """Start participating in the group, and reclaim the space of data that earlier processes deleted."""
        self.listener = listener
        self.compaction.start()
        self._wake()

    def begin_close(self) -> None:
        """Refuse new commands and reads, because the daemon is about to stop. Those in flight continue."""
        self._closing = True

    @property
    def idle(self) -> bool:
        """Whether no command or read is pending, so that the daemon can stop."""
        return self.writes.is_empty and self.reads.is_empty and self.turns.is_empty and not self.prefetcher.parked

    def stop(self) -> None:
        """Stop permanently. Logged commands fail with OutcomeUnknown, all other requests with ShuttingDown."""
        self._stopped = True
        self.prefetcher.stop()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._refuse_waiters(ShuttingDown(), below_term=None)

    # ---- client requests

    @property
    def is_leader(self) -> bool:
        return self.raft.role == "leader"

    def not_leader(self) -> NotLeader:
        leader = self.raft.leader
        return NotLeader(None if leader is None or leader == self.raft.replica else self.address_of(leader))

    def submit(self, raw: bytes, deliver: Deliver, token: Any, decoded: Command | None = None) -> None:
        """Queue an encoded command for the log. `deliver(token, …)` gets its result once it is applied, or an error.

        A caller that has decoded and validated `raw` passes the result as `decoded`. That must never be a command that
        the caller has created: this replica applies it, whereas the others apply what they decode.
        """
        command = self.machine.codec.decode(raw) if decoded is None else decoded
        if self.raft.role != "leader":
            self.writes.refuse(deliver, token, self.not_leader())
        elif self._closing or self._stopped:
            self.writes.refuse(deliver, token, ShuttingDown())
        elif self.applier.is_stalled:
            self.writes.refuse(deliver, token, Busy("the storage engine is stalled"))
        elif decoded is None and type(command) is Invalid:
            deliver(token, command.refusal)
        elif self.applier.too_early and type(command) in self.applier.too_early:
            deliver(token, self.machine.too_early(type(command)))  # in the log, it would stop all older replicas
        else:
            self.writes.add(raw, command, deliver, token)
            if not self._drive_scheduled:
                self._wake()

    def read(self, deliver: Deliver, token: Any, *, follower_ok: bool = False, background: bool = False) -> None:
        """Call `deliver(token, None)` once the applied state is recent enough for a linearizable read (Raft paper, §8).

        On failure, `deliver` gets an error. With `follower_ok` a follower serves the read too, after asking the leader
        for a read index. No client waits for a `background` read.
        """
        if self._closing or self._stopped:
            deliver(token, ShuttingDown())
        elif self.reads.is_full:
            deliver(token, Busy("too many reads are queued"))
        elif self.raft.role == "leader":
            if not self.reads.client_queued_ms and not background:
                self.reads.client_queued_ms = self.now_ms()
            self.reads.own.append((deliver, token))
            if not self._drive_scheduled:
                self._wake()
        elif follower_ok and self.raft.leader is not None and not self.snapshots.installing:
            self.reads.forwarded.append((deliver, token))
            self._stop_gathering()
            self._wake()
        else:
            deliver(token, self.not_leader())

    def has_clients(self) -> bool:
        """Whether this replica has recently answered clients' reads or writes."""
        now_ms = self.now_ms()
        return self.writes.delay.has_clients(now_ms) or self.reads.delay.has_clients(now_ms)

    def client_pressure(self) -> float:
        """Return how long clients' requests queue here, as a multiple of the tolerated delay; 0 if there are none."""
        now_ms = self.now_ms()
        return max(self.writes.delay.pressure(now_ms), self.reads.delay.pressure(now_ms))

    def check_readable(self) -> None:
        """Raise NotLeader or Busy if nothing can be read at the moment.

        The machine's caches and the engine's rows belong to different states then, and a read would mix the two.
        """
        if self.snapshots.installing:
            raise self.not_leader()
        if self.applier.is_stalled:
            raise Busy("the storage engine is stalled")

    def transfer(self, target: int | None) -> None:
        """Start a leadership transfer to `target`, or if None to the most up-to-date replica.

        Raise NotLeader or Busy.
        """
        try:
            self.raft.transfer(target, self.now_ms())
        except refusal.NotLeader:
            raise self.not_leader() from None
        except refusal.RaftRefusal as error:
            raise Busy(str(error)) from None
        self._wake()

    def propose_tick(self) -> None:
        """Propose an entry without commands, which only advances group time. Do nothing if this replica can't."""
        if self.writes.is_holding or self.writes.is_waiting:  # a command may be waiting until the whole log is applied
            return
        try:
            self.raft.propose(b"", self.now_ms(), kind=EntryKind.TICK, reserved=True)
        except refusal.RaftRefusal:
            return
        self._wake()

    def propose_change(self, begin: Callable[[int], Entry], deliver: Deliver, token: Any) -> None:
        """Start a membership change by calling `begin(now_ms)`. `deliver` is called as by `submit`.

        Raise BadRequest if the change is unsafe, Busy if it has to wait, or NotLeader.
        """
        try:
            entry = begin(self.now_ms())
        except refusal.NotLeader:
            raise self.not_leader() from None
        except (refusal.ChangeTooEarly, refusal.Transferring) as error:
            self._wake()
            raise Busy(str(error)) from None
        except refusal.RaftRefusal as refused:
            raise BadRequest(f"{self.name}: {refused}") from None
        self.writes.wait(entry, deliver, token)
        self._wake()

    def check_cluster_version(self, cluster_version: ClusterVersion) -> None:
        """Raise Unavailable if a replica doesn't support this cluster version, or is unreachable."""
        if cluster_version.number > self.store.release.highest:
            raise Unavailable(too_old(self.name, self.store.release.name, cluster_version))
        problem = self.peers.lagging(cluster_version)
        if problem is not None:
            raise Unavailable(problem)

    def propose_cluster_version(
        self, cluster_version: ClusterVersion, deliver: Deliver, token: Any, *, checks_members: bool = True
    ) -> None:
        """Propose raising the cluster version. `deliver` is called as by `submit`.

        Raise Unavailable as `check_cluster_version` does, or NotLeader. Without `checks_members`, the caller must know
        that no member can return with a release that lacks this version.
        """
        if checks_members:
            self.check_cluster_version(cluster_version)
        try:
            entry = self.raft.propose(
                cluster_version.encode(), self.now_ms(), kind=EntryKind.CLUSTER_VERSION, reserved=True
            )
        except refusal.RaftRefusal:
            raise self.not_leader() from None
        self.writes.wait(entry, deliver, token)
        self._wake()

    # ---- peer messages and timers

    def step(self, message: Message) -> None:
        """Pass the core a message from a peer whose identity has been checked."""
        if self._stopped:
            return
        self.raft.step(message, self.now_ms())
        if not self._drive_scheduled:
            self._wake()

    def peer_up(self, peer: int) -> None:
        if not self._stopped:
            self.raft.peer_reachable(peer)
            self._wake()

    def peer_down(self, peer: int) -> None:
        if not self._stopped:
            self.raft.peer_unreachable(peer)
            self._wake()

    def now_ms(self) -> int:
        return int(self._loop.time() * 1000)

    def wake(self) -> None:
        if not self._drive_scheduled:
            self._wake()

    def _wake(self) -> None:
        self._drive_scheduled = True
        self._loop.call_soon(self._scheduled_drive)

    def _scheduled_drive(self) -> None:
        self._drive_scheduled = False
        self._drive(later=True)

    def _on_timer(self) -> None:
        self._timer = None
        if self._stopped:
            return
        now_ms = self.now_ms()
        is_late = now_ms - self._timer_deadline_ms >= LATE_MS
        if not is_late:  # after a pause, finished fetches may not be delivered yet
            self.raft.set_read_age(int(1000 * self.prefetcher.oldest_s))
            self.prefetcher.set_stalled(self.raft.reads_hang)
        self.raft.tick(now_ms, is_late)
        self._drive()

    def _drive(self, *, later: bool = False) -> None:
        """Pass the queued commands and reads to the core, then execute all its actions.

        `later` means that all queued reads arrived before this event-loop iteration. Lease reads wait for that: some
        loops read the clock only once per iteration, and a time from before a read arrived doesn't prove that the lease
        was still valid.
        """
        if self._stopped or self._is_driving:
            return
        if self._withheld_seq and not self.has_backlog():
            self._report_durable(self._withheld_seq)
        self._is_driving = True
        try:
            if self.writes.commands:
                if not self.writes.gathers():
                    self.writes.propose()
                elif not self._drive_scheduled:
                    self._wake()
            if self.reads.own and (later or not self._leases):
                if self._leases or not self.reads.gathers():
                    self.reads.begin_round()
                else:
                    self.wake()
            if self.reads.forwarded:
                self.reads.begin_forwarded_round()
            handlers = self._handlers
            while todo := self.raft.take_actions():
                for action in todo:
                    handlers[type(action)](action)
        finally:
            self._is_driving = False
        self._rearm()

    def _rearm(self) -> None:
        deadline_ms = self.raft.next_deadline_ms
        if self.writes.commands:
            deadline_ms = self.writes.deadline_ms(deadline_ms)
        if self._timer is not None:
            if deadline_ms >= self._timer_deadline_ms:
                return  # the old timer fires too early at worst, and is set again then
            self._timer.cancel()
        self._timer_deadline_ms = deadline_ms
        delay_s = max(0.001, deadline_ms / 1000 - self._loop.time())
        self._timer = self._loop.call_later(delay_s, self._on_timer)

    def _reads_ready(self, action: act.ReadReady) -> None:
        self.reads.release(action.first_id, action.last_id)
        self._wake_for_reads()

    def _reads_failed(self, action: act.ReadFailed) -> None:
        self.reads.fail(action.first_id, action.last_id)
        self._wake_for_reads()

    def _wake_for_reads(self) -> None:
        if self.reads.own or self.reads.forwarded:
            self.wake()

    def _refuse_waiters(self, error: RaftKVError, below_term: int | None) -> None:
        """Refuse all commands that aren't proposed yet, and all reads whose quorum round hasn't begun.

        Commands logged in a term before `below_term` get OutcomeUnknown. If that is None, all logged commands do, and
        the reads of rounds in flight are refused too.
        """
        self.writes.refuse_pending(error)
        self.reads.refuse_pending(error)
        self.writes.fail_logged(below_term)
        if below_term is None:
            self.reads.refuse_rounds(error)

    # ---- durability and messages

    def _persist(self, action: act.Persist) -> None:
        # A backlog must not block an election, or the new leader's first entry, without which it can't serve reads.
        is_urgent = action.hard_state is not None or any(entry.kind == EntryKind.NOOP for entry in action.entries)
        persisted = partial(self._persisted, action.seq, action.entries[-1].index if action.entries else 0, is_urgent)
        self.timeline.sync_began(action.seq)
        self.store.wal.append(action.hard_state, action.entries, persisted)
        if self.store.waits.is_cold:
            self._loop.call_soon(self._look_ahead, action.entries)  # after the messages for which peers wait

    def _look_ahead(self, entries: Sequence[Entry]) -> None:
        if not self._stopped:
            self.applier.look_ahead(entries)

    def _persisted(self, seq: int, last_index: int, is_urgent: bool) -> None:
        self.timeline.synced(seq)
        if self._stopped:
            return
        self.writes.synced(last_index)
        if self.has_backlog() and not is_urgent:
            self._withheld_seq = seq
        else:
            self._report_durable(seq)
        self._drive()

    def has_backlog(self) -> bool:
        """Whether this follower withholds acknowledgements until it has applied more entries."""
        return self.applier.queued_bytes > BACKLOG_BYTES_MAX and not self.is_leader and not self.snapshots.installing

    def _report_durable(self, seq: int) -> None:
        self._durable_seq, self._withheld_seq = seq, 0
        self.raft.persisted(seq)
        held = self._held_sends
        while held and held[0].after <= seq:
            self._send_now(held.popleft())

    def _send_when_durable(self, action: act.Send) -> None:
        if action.after <= self._durable_seq:
            self._send_now(action)
        elif self._held_sends and self._held_sends[-1].after > action.after:
            # This is rare. The queue must stay sorted by the log write that each message waits for.
            self._held_sends = deque(sorted([*self._held_sends, action], key=lambda send: send.after))
        else:
            self._held_sends.append(action)

    def _send_pulse(self, action: act.Send) -> None:
        if action.after <= self._durable_seq and not self._stopped:
            self._send_now(action)

    def _send_now(self, action: act.Send) -> None:
        message = action.message
        if type(message) is AppendEntries:
            frame = message.frame
            if frame is None:
                frame = message.frame = encode_raft(message)
        else:
            frame = encode_raft(message)
        self._send(action.to, frame)

    # ---- applying

    def _commit(self, action: act.Commit) -> None:
        applier, writes = self.applier, self.writes
        applier.add(action.entries)
        writes.committed(self.raft.commit_index)
        if applier.is_scheduled or applier.is_stalled:
            return
        if self.raft.role == "leader":
            if writes.are_few or not writes.may_propose():
                applier.apply_some()
                return
            writes.propose()
        elif self._may_gather(action.entries):
            self._gathering = self._gathering or self._loop.call_later(GATHER_S, self._stop_gathering)
            return
        # Apply in the next iteration: other replicas are waiting for this one's messages and log write.
        applier.schedule()

    def _may_gather(self, entries: Sequence[Entry]) -> bool:
        if self.applier.queued_bytes > GATHERED_BYTES_MAX or not self.reads.is_empty or self.listener.has_watchers():
            return False
        return all(entry.kind == EntryKind.COMMANDS for entry in entries)

    def _stop_gathering(self) -> None:
        if self._gathering is not None:
            self._gathering.cancel()
            self._gathering = None
            self.applier.resume()

    def _continue_applying(self) -> None:
        if self._stopped or self.snapshots.installing:
            return
        self.applier.apply_some()
        self._drive()

    def _applied(self) -> None:
        self.raft.applied(self.applier.index)
        pause_s = self.store.engine.take_pause_s()
        if pause_s:
            self.writes.pause(pause_s)
        self.compaction.consider()
        if self.write_barriers.are_watched:
            self.write_barriers.applied()
        self.listener.applied()
        if self.writes.commands:
            self.wake()

    @property
    def applied_index(self) -> int:
        return self.applier.index

    @property
    def committed_entries(self) -> int:
        """How many entries this process has seen committed since it started. It never decreases."""
        return max(0, self.raft.commit_index - self._counted_from)

    @property
    def applied_entries(self) -> int:
        """How many of the `committed_entries` are applied."""
        return max(0, self.applier.index - self._counted_from)

    # ---- role and membership changes

    def _role_changed(self, action: act.RoleChanged) -> None:
        self.elections.note(action)
        if action.leader is None and self.elections.known_leader == self.raft.replica and self.raft.disk_hangs:
            log.warning("%s: disk stalled; stepping down so that another replica can lead", self.name)
        leader = None if action.leader is None else self.address_of(action.leader)
        log.info("%s: %s in term %d, leader %s", self.name, action.role, action.term, leader or "unknown")
        if action.role == "leader":
            self.write_barriers.leads()
            self._refuse_waiters(self.not_leader(), below_term=action.term)
        else:
            self._refuse_waiters(self.not_leader(), below_term=None)
        self.listener.role_changed(action.role, action.term)

    def _membership_changed(self, action: act.MembershipChanged) -> None:
        membership = action.membership
        members = ", ".join(
            f"{membership.replica_id_of(member)} at {self.address_of(member)}"
            f"{'' if member in membership.voters else ' (learner)'}"
            for member in membership.members
        )
        log.info("%s: the members as of index %d are %s", self.name, action.index, members)
        self._notify_membership()

    def replica_id_of(self, peer: int) -> int:
        return self.raft.membership.replica_id_of(peer)

    def _notify_membership(self) -> None:
        if not self._stopped:
            self.peers.membership_changed()

    def _cluster_version_appended(self, action: act.ClusterVersionAppended) -> None:
        try:
            self.store.expect_cluster_version(action.cluster_version)
        except StorageError as error:
            self.fatal(last_words(self.name, error))
            raise
        self.listener.cluster_version_appended()

    def _peer_regressed(self, action: act.PeerRegressed) -> None:
        reason = (
            f"its log ends at {action.last_index}, but it had acknowledged {action.acked_index}: "
            "an old copy of its data directory was restored, or its disk lost fsynced data; if you put the current "
            "directory back, also restart the leader, which rejects this replica until then"
        )
        log.error("%s: replica %d must be replaced: %s", self.name, self.replica_id_of(action.peer), reason)
        self.peers.regressed(action.peer, reason)

    def _transfer_ended(self, action: act.TransferEnded) -> None:
        log.warning("%s: the leadership transfer to %d timed out", self.name, self.replica_id_of(action.target))

    def _doubt_ended(self, action: act.DoubtEnded) -> None:
        if len(self.raft.membership.voters) == 1 and self.is_leader:
            log.warning("%s: no other replica can restore the end of the log; the last writes may be lost", self.name)
        else:
            log.info("%s: the group has confirmed the end of the log", self.name)
        self.store.wal.end_doubt()

    # ---- snapshots

    def _resume_applying(self) -> None:
        self.applier.resume()

    def _state_replaced(self, index: int) -> None:
        """Continue from an installed snapshot that ends at entry `index`."""
        self.events.add("repair", f"{self.events.own_name} has caught up from a snapshot")
        self.applier.state_replaced(index)
        self._counted_from += max(0, index - max(self.raft.commit_index, self._counted_from))
        self.compaction.deleted(self.machine.dead_ranges())
        self._loop.call_soon(self._notify_membership)
        self.listener.applied()
