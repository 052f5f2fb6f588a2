"""The write queue: batches commands into log entries, and gives each caller its result.

Each entry costs every replica a log write, an fsync and two messages, whatever it contains. With one entry per command,
the disk would limit a group's throughput. With a fixed wait for each batch, a lone client would be slow for no gain.
So an idle leader proposes a command immediately, and commands that arrive while an entry is in flight share the next.

Say that a commit takes 1 ms, and three clients write to an idle leader whose last entry had one command:

    0.0 ms  A's put arrives (`add`). Nothing is in flight, so `propose` logs it alone, as entry 10.
    0.3 ms  B's put arrives. Entry 10 is uncommitted, so `may_propose` is false, and the put stays queued.
    0.6 ms  C's put arrives, and is queued too.
    1.0 ms  Entry 10 is committed and applied, and `answer` delivers A's result. B's and C's puts become entry 11.
    2.0 ms  Entry 11 is committed and applied. It has two results: the first is B's, and the second C's.

If a commit took 10 ms, B and C would wait only until 2 ms (SHARE_WITH_FEW_MS), and both entries would be in flight.
If the leader were deposed at 0.8 ms, B and C would get NotLeader and could safely retry, because their puts are in no
log. A would get OutcomeUnknown: the next leader may or may not commit entry 10.

The rules:

- A caller never gets a result before the entry with its command is applied. If another term's entry is applied at that
  index, the caller gets OutcomeUnknown.
- Commands enter the log in the order in which they were queued.
- While an entry is uncommitted, the next one waits a few milliseconds, unless it is full. With ENTRIES_IN_FLIGHT_MAX
  unapplied entries, it waits until one is applied.
- A small batch also waits while more commands keep arriving (`gathers`).
- Nothing is proposed during a write barrier (`hold`), a consistent read (`hold_until`), or a pause for the storage
  engine's compactions (`pause`).
- The queue is bounded, and refuses further commands with Busy.
- The role's `WritePolicy` may refuse a command, end an entry early, or begin it with a command of its own.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from raftkv.daemons.replica.delays import QueueingDelay
from raftkv.daemons.replica.timeline import PENDING, Batch, Timeline
from raftkv.daemons.replica.waiting import Deliver, Waiter
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.keys import WriteRun
from raftkv.machines.results import Result
from raftkv.protocol.errors import Busy, NotLeader, OutcomeUnknown, RaftKVError
from raftkv.raft import errors as refusal
from raftkv.raft.core import Raft
from raftkv.raft.entry import Entry

BATCH_COMMANDS_MAX: Final = 1024
"""The most commands in one entry. An entry is applied without yielding, so this bounds how long it blocks the loop.
Each step of a `WriteRun` counts as a command."""
BATCH_BYTES_MAX: Final = 1024 * 1024
PENDING_COMMANDS_MAX: Final = 65_536
"""The most commands that may wait to be proposed; further ones fail with `Busy`."""
PENDING_BYTES_MAX: Final = 64 * 1024 * 1024
ENTRIES_IN_FLIGHT_MAX: Final = 4
"""While this many entries of this leader are proposed and not yet applied, further commands wait."""
FEW_COMMANDS: Final = 8
SHARE_MS: Final = 5
SHARE_WITH_FEW_MS: Final = 2
"""How long after a proposal further commands wait to share the next entry; less while only a few are uncommitted. If
commits take longer, several entries are in flight at once."""
SHARE_OVERLOADED_MS: Final = 12
"""Replaces SHARE_MS if commits can be faster than that. A slower one has then waited for processors, not for the
network or the disk, and a further entry would only add to their work."""
GATHERED_MAX: Final = 32
"""A smaller batch waits while more commands keep arriving, usually from the clients that were just answered."""
PAUSE_MS_MAX: Final = 1_000
PACED_MS: Final = 2_000
PACED_PENDING_BYTES_MAX: Final = 2 * BATCH_BYTES_MAX
LARGE_COMMAND_BYTES: Final = 16 * 1024
"""A command must not queue until its client times out and resends it. So a pause for the engine is short, and for
PACED_MS after it the queue is, too. Large commands may fill only half of it, which leaves room for the others."""

Screen = Callable[[Command, int], RaftKVError | None]
"""Gets a command and its size in bytes, and returns a refusal if the command must not be logged."""


def array_header(count: int) -> bytes:
    """Return the msgpack header of an array of `count` elements."""
    if count < 16:
        return bytes((0x90 | count,))
    return b"\xdc" + count.to_bytes(2, "big")


class WritePolicy:
    """What a role decides for the write queue. This base class admits every command, and adds none."""

    def __init__(self, background: frozenset[type[Command]], screen: Screen | None) -> None:
        self.background = background
        """The commands that don't count as clients' requests."""
        self.screen = screen
        """Checks each command before it is queued. It is None while all may pass, which saves a call per write."""

    def admit(self, commands: list[Command]) -> int | RaftKVError:
        """Return how many of these commands form the next entry, 0 if they must wait, or the refusal of the first."""
        return len(commands)

    def preface(self) -> Command | None:
        """Return a command that precedes all others in the next entry, if it needs one. No caller gets its result."""
        return None


class WriteQueue:
    """The writes of one replica. `commands` are those not yet proposed; only this class changes the list.

    `now_ms()` is the runtime's clock, and `not_leader()` returns the error that redirects a client.
    """

    def __init__(
        self, raft: Raft, now_ms: Callable[[], int], not_leader: Callable[[], NotLeader], timeline: Timeline
    ) -> None:
        self._timeline = timeline
        self._raft = raft
        self._now_ms = now_ms
        self._not_leader = not_leader
        self.commands: list[Command] = []
        self._encoded: list[bytes] = []
        self._callers: list[Waiter] = []
        self._pending_bytes = 0
        self._logged: dict[int, tuple[int, list[Waiter]]] = {}
        """The term and the waiters of each of this leader's unapplied entries, by index."""
        self._pending_weight = 0
        self._proposed_ms = 0
        self._held_ms = 0
        self._held_until_ms = 0
        self._paused_until_ms = 0
        self._is_paced = False
        self._last_count = 0  # how many commands the latest entry has
        self._seen = 0  # how many commands were queued at the last call of `gathers`
        self.is_held = False
        """Whether commands are held back for a write barrier (`write_barriers.py`)."""
        self.failed = 0
        """The number of commands that were not logged, or whose outcome is unknown here."""
        self.delay = QueueingDelay()
        self._policy = WritePolicy(frozenset(), None)
        self.is_waiting = False
        """Set when the policy has admitted no command. It is asked again once an entry is applied, or this is reset."""
        self._client_queued_ms = 0
        self._times: dict[int, Batch] = {}
        """The times of each entry in `_logged` that came through this queue."""

    def use_policy(self, policy: WritePolicy) -> None:
        """Follow the role's policy. The role is constructed after its replica, and before the replica starts."""
        self._policy = policy

    # ---- before the log

    def add(self, encoded: bytes, command: Command, deliver: Deliver, token: Any) -> None:
        """Queue a command for the next entry."""
        if len(self._encoded) >= PENDING_COMMANDS_MAX or self._pending_bytes >= PENDING_BYTES_MAX:
            self.refuse(deliver, token, Busy("too many commands are queued for the log"))
            return
        if self._is_paced and self._exceeds_pace(len(encoded)) and self._is_clients(command):
            self.refuse(deliver, token, Busy("writes are slowed until the storage engine's compactions catch up"))
            return
        screen = self._policy.screen
        if screen is not None and (error := screen(command, len(encoded))) is not None:
            self.refuse(deliver, token, error)
            return
        if not self._client_queued_ms and self._is_clients(command):
            self._client_queued_ms = self._now_ms()
        self._encoded.append(encoded)
        self.commands.append(command)
        self._callers.append((deliver, token))
        self._pending_bytes += len(encoded)
        self._pending_weight += _weight(command)

    def _exceeds_pace(self, size_bytes: int) -> bool:
        return self._pending_bytes >= PACED_PENDING_BYTES_MAX // (2 if size_bytes >= LARGE_COMMAND_BYTES else 1)

    def _is_clients(self, command: Command) -> bool:
        return type(command) not in self._policy.background

    def refuse(self, deliver: Deliver, token: Any, error: RaftKVError) -> None:
        """Fail a command that is not in the log."""
        self._fail([(deliver, token)], error)

    def hold(self) -> None:
        """Keep commands out of the log until `is_held` is reset. This restarts `stuck_ms`."""
        self.is_held = True
        self._held_ms = self._now_ms()

    def hold_until(self, until_ms: int) -> None:
        """Keep commands out of the log until this time, for a consistent read. 0 releases them."""
        self._held_until_ms = until_ms
        self._held_ms = self._now_ms()

    @property
    def is_holding(self) -> bool:
        """Whether a backup or a consistent read is holding commands back."""
        return self.is_held or (self._held_until_ms > 0 and self._now_ms() < self._held_until_ms)

    def pause(self, pause_s: float) -> None:
        """Keep commands out of the log for this much longer, because the engine is behind with its compactions."""
        now_ms = self._now_ms()
        self._paused_until_ms = min(max(now_ms, self._paused_until_ms) + round(1000 * pause_s), now_ms + PAUSE_MS_MAX)
        self._is_paced = True

    def may_propose(self) -> bool:
        """Whether the queued commands may be proposed now. If not, they wait to share an entry."""
        if self.is_holding or self.is_waiting:
            return False
        if self._is_paced:
            self._is_paced = self._now_ms() < self._paused_until_ms + PACED_MS
            if self._is_paced:  # one entry at a time, because the pause for an entry is known once it is applied
                return self._now_ms() >= self._paused_until_ms and not self._logged
        in_flight = self._logged
        if not in_flight:
            return True
        uncommitted = self._uncommitted()
        return len(in_flight) < ENTRIES_IN_FLIGHT_MAX and (
            uncommitted == 0
            or self._pending_weight >= BATCH_COMMANDS_MAX
            or self._pending_bytes >= BATCH_BYTES_MAX
            or self._now_ms() - self._proposed_ms >= self._share_ms(uncommitted)
        )

    def _share_ms(self, uncommitted: int) -> int:
        if uncommitted < FEW_COMMANDS:
            return SHARE_WITH_FEW_MS
        return SHARE_OVERLOADED_MS if self.delay.base_ms < SHARE_MS else SHARE_MS

    def _uncommitted(self) -> int:
        """How many commands of this leader are in the log and not known to be committed."""
        committed = self._raft.commit_index
        return sum(len(waiters) for index, (_, waiters) in self._logged.items() if index > committed)

    @property
    def are_few(self) -> bool:
        """Whether the batch is so small that it should wait for the clients that are about to be answered."""
        return len(self._encoded) < GATHERED_MAX

    def gathers(self) -> bool:
        """Whether the queued commands should wait, because others keep arriving.

        Call this once per event-loop iteration. They never wait if the previous entry had a single command.
        """
        before, self._seen = self._seen, len(self._encoded)
        return self._last_count > 1 and before < self._seen < GATHERED_MAX

    def propose(self) -> None:
        """Propose the queued commands, in as many entries as they need and `may_propose` allows."""
        while self._encoded and self.may_propose():
            count = len(self._encoded)
            if self._pending_weight > BATCH_COMMANDS_MAX or self._pending_bytes > BATCH_BYTES_MAX:
                count = self._fitting()
            admitted = self._policy.admit(self.commands[:count])
            if admitted == 0:
                self.is_waiting, self._held_ms = True, self._now_ms()
                return
            count = 1 if isinstance(admitted, RaftKVError) else admitted
            self._last_count, self._seen = count, 0
            encoded, self._encoded = self._encoded[:count], self._encoded[count:]
            commands, self.commands = self.commands[:count], self.commands[count:]
            waiters, self._callers = self._callers[:count], self._callers[count:]
            body = b"".join(encoded)
            self._pending_bytes -= len(body)
            self._pending_weight = self._pending_weight - sum(map(_weight, commands)) if self.commands else 0
            now_ms, client_queued_ms = self._now_ms(), self._client_queued_ms
            if not self._encoded:
                self._client_queued_ms = 0
            elif client_queued_ms:  # the rest may include a client's command, whose time isn't known
                self._client_queued_ms = now_ms if any(map(self._is_clients, self.commands)) else 0
            if isinstance(admitted, RaftKVError):
                self._fail(waiters, admitted)
                continue
            first = self._policy.preface()
            if first is not None:
                body, count, commands = first.encode() + body, count + 1, [first, *commands]
            error: RaftKVError
            try:
                entry = self._raft.propose(array_header(count) + body, now_ms, memo=commands)
            except refusal.Busy as busy:
                error = Busy(str(busy))
            except refusal.RaftRefusal:
                error = self._not_leader()
            else:
                self._logged[entry.index] = (entry.term, waiters)
                self._times[entry.index] = self._timeline.begin(now_ms, client_queued_ms)
                self._proposed_ms = now_ms
                continue
            self._fail(waiters, error)

    def _fitting(self) -> int:
        """How many of the pending commands fit into one entry; at least one."""
        total_bytes = weight = 0
        for count, encoded in enumerate(self._encoded):
            total_bytes += len(encoded)
            weight += _weight(self.commands[count])
            if (total_bytes > BATCH_BYTES_MAX or weight > BATCH_COMMANDS_MAX) and count:
                return count
        return len(self._encoded)

    def deadline_ms(self, latest_ms: int) -> int:
        """When to call `propose` again: at `latest_ms`, or earlier if queued commands may then go to the log."""
        has_room = len(self._logged) < (1 if self._is_paced else ENTRIES_IN_FLIGHT_MAX)
        if self._encoded and has_room and not self.is_held and not self.is_waiting:
            shared_ms = self._proposed_ms + self._share_ms(self._uncommitted())
            return min(latest_ms, max(self._paused_until_ms, self._held_until_ms, shared_ms))
        return latest_ms

    @property
    def stuck_ms(self) -> int:
        """How long no command could be proposed although some are queued, for example because of stalled disks."""
        since_ms = max(self._proposed_ms, self._held_ms)
        return self._now_ms() - since_ms if self._encoded and not self.may_propose() else 0

    def take_back(self, matches: Callable[[Command], bool]) -> None:
        """Fail the queued commands for which `matches(command)` is true with Busy. Logged commands are unaffected."""
        pending = list(zip(self._encoded, self.commands, self._callers, strict=True))
        refused = [waiter for _, command, waiter in pending if matches(command)]
        kept = [(encoded, command, waiter) for encoded, command, waiter in pending if not matches(command)]
        self._encoded = [encoded for encoded, _, _ in kept]
        self.commands = [command for _, command, _ in kept]
        self._callers = [waiter for _, _, waiter in kept]
        self._pending_bytes = sum(map(len, self._encoded))
        self._pending_weight = sum(map(_weight, self.commands))
        self._fail(refused, Busy("the log is not accepting commands at the moment"))

    def refuse_pending(self, error: RaftKVError) -> None:
        """Refuse all commands that aren't proposed yet, because this replica's role has changed or it is stopping."""
        refused, self._callers = self._callers, []
        self._encoded, self.commands, self._pending_bytes = [], [], 0
        self._client_queued_ms = self._pending_weight = 0
        self.is_waiting = False
        self._times.clear()
        self._fail(refused, error)

    # ---- in the log

    @property
    def pending(self) -> int:
        """How many commands are queued, or proposed and not yet applied."""
        return len(self._encoded) + sum(len(waiters) for _, waiters in self._logged.values())

    @property
    def is_empty(self) -> bool:
        """Whether no command is queued or in flight."""
        return not self._encoded and not self._logged

    def wait(self, entry: Entry, deliver: Deliver, token: Any) -> None:
        """Call `deliver` with the single result of `entry`, once it is applied.

        This is for entries that bypass the queue, such as one that raises the cluster version.
        """
        self._logged[entry.index] = (entry.term, [(deliver, token)])

    def synced(self, last_index: int) -> None:
        for index, times in self._times.items():
            if index <= last_index and times.disk_s == PENDING:
                times.disk_s = self._timeline.waited_s(times)

    def committed(self, last_index: int) -> None:
        for index, times in self._times.items():
            if index <= last_index and times.quorum_s == PENDING:
                times.quorum_s = self._timeline.waited_s(times)

    def answer(self, entry: Entry, results: list[Result]) -> None:
        """Deliver the results of an applied entry to its waiters."""
        self.is_waiting = False
        waiting = self._logged.pop(entry.index, None)
        if waiting is None:
            return
        term, waiters = waiting
        times = self._times.pop(entry.index, None)
        if times is not None:
            self.delay.observe(self._now_ms(), times.began_ms, times.client_queued_ms)
        if term == entry.term:
            self._timeline.answering = times
            if len(results) > len(waiters):
                results = results[1:]  # nobody waits for the preface
            for (deliver, token), result in zip(waiters, results, strict=True):
                deliver(token, result)
            self._timeline.answering = None
        else:
            self._fail(waiters, OutcomeUnknown("this write (another leader's entry replaced it in the log)"))

    def fail_logged(self, below_term: int | None) -> None:
        """Fail the commands logged in a term before `below_term`, or all if it is None, with OutcomeUnknown."""
        unknown = OutcomeUnknown("this write (the leader changed before it was known to be committed)")
        for index, (term, waiting) in list(self._logged.items()):
            if below_term is None or term < below_term:
                del self._logged[index]
                self._fail(waiting, unknown)

    def _fail(self, waiters: list[Waiter], error: RaftKVError) -> None:
        self.failed += len(waiters)
        for deliver, token in waiters:
            deliver(token, error)


def _weight(command: Command) -> int:
    return len(command.steps) if type(command) is WriteRun else 1
