"""Applies committed entries to the state machine in order, and writes their effects to the engine.

During a backup's write barrier, no entry reaches the state machine. A command that is in the log anyway has no effect
and fails with `Busy`.

An entry's effects and the applied index are written to the engine atomically, so a crash leaves both or neither. If the
engine is stalled and rejects a write, the write is retried shortly afterwards. Nothing else is applied or read until it
succeeds, because the state machine's caches are ahead of the engine's rows.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any, Final

from raftkv.daemons.process.fatal import ForGood
from raftkv.daemons.replica.prefetch import ROWS_MIN, Prefetcher
from raftkv.daemons.replica.timeline import Timeline
from raftkv.machines.commands.base import Command
from raftkv.machines.machine import Machine
from raftkv.machines.results import BUSY, OK, Result
from raftkv.machines.versioned import UnknownCommand
from raftkv.raft.cluster_version import ClusterVersion
from raftkv.raft.entry import Entry, EntryKind
from raftkv.raft.membership import Membership
from raftkv.raft.write_barrier import WriteBarrier
from raftkv.storage.engine import Overlay, Range
from raftkv.storage.errors import WriteStall
from raftkv.storage.read_plan import ReadPlan
from raftkv.storage.store import Store

log = logging.getLogger("raftkv.daemons.replica")

APPLY_SLICE_S: Final = 0.005
"""How long entries may be applied before yielding to the event loop."""
STALL_RETRY_S: Final = 0.01
AHEAD_MAX: Final = 8
"""How many entries beyond the applied one are prefetched."""
AT_WRITE_BARRIER: Result = [BUSY, "the group is halted for a backup"]


class _Prefetch:
    """The prefetch for the entry with this `term`."""

    def __init__(self, term: int, timeline: Timeline) -> None:
        self.term = term
        self.is_done = False
        self._timeline = timeline
        self._awaited_s = 0.0

    def begin_wait(self) -> None:
        self._awaited_s = self._awaited_s or self._timeline.now_s()

    def end(self) -> bool:
        """Return whether applying has been waiting for this."""
        self.is_done = True
        if self._awaited_s:
            self._timeline.note_read_wait(self._timeline.now_s() - self._awaited_s)
        return self._awaited_s > 0


class Applier:
    """Applies committed entries in time slices. `index` is the last entry whose effects are in the engine.

    - `answer(entry, results)` is called for each applied entry.
    - `ranges_deleted(ranges)` is called when an entry has deleted key ranges, or with none for a `Run`.
    - `membership_applied()` is called when an entry has changed the members or their addresses.
    - `applied()` is called at the end of each slice.
    - `go_on()` asks the runtime to call `apply_some` again.
    - `fatal(text)` ends the process.
    """

    def __init__(
        self,
        name: str,
        store: Store,
        machine: Machine,
        prefetcher: Prefetcher | None = None,
        *,
        answer: Callable[[Entry, list[Result]], None],
        ranges_deleted: Callable[[Sequence[Range]], None],
        membership_applied: Callable[[], None],
        applied: Callable[[], None],
        go_on: Callable[[], None],
        fatal: Callable[[str], None],
    ) -> None:
        self._name = name
        self._store = store
        self._machine = machine
        self._answer = answer
        self._ranges_deleted = ranges_deleted
        self._membership_applied = membership_applied
        self._applied = applied
        self._go_on = go_on
        self._fatal = fatal
        self._loop = asyncio.get_running_loop()
        self._queue: deque[Entry] = deque()
        self._stalled: tuple[Entry, Overlay, list[Result]] | None = None
        self._prefetcher = prefetcher
        self._prefetches: dict[int, _Prefetch] = {}
        self._applied_s = self._loop.time()
        self.index = store.applied.index
        self.queued_bytes = 0
        self.is_scheduled = False
        """Whether a call of `go_on` is scheduled."""
        self.behind_since_s: float | None = None
        """The loop time since which committed entries have been waiting; None if all are applied."""
        self.too_early: frozenset[type[Command]] = frozenset()
        """The commands that are refused because they need a higher cluster version."""
        self.stays_at: set[int] = set()
        """The numbers of the write barriers at which applying pauses, so that the state can be copied."""
        self._load()

    @property
    def is_stalled(self) -> bool:
        """Whether the engine has rejected a write. Nothing can be read or written until the retry succeeds."""
        return self._stalled is not None

    @property
    def is_at_write_barrier(self) -> bool:
        """Whether a write barrier is active, as of the last applied entry."""
        return self._store.write_barrier.is_on

    @property
    def is_staying(self) -> bool:
        """Whether one of the write barriers in `stays_at` is active."""
        return self._store.write_barrier.is_on and self._store.write_barrier.number in self.stays_at

    @property
    def idle_ms(self) -> int:
        """The time since entries were last applied. Group time lags the clock by about as much."""
        return int((self._loop.time() - self._applied_s) * 1000)

    def add(self, entries: Sequence[Entry]) -> None:
        """Queue committed entries for `apply_some`."""
        for entry in entries:
            self._queue.append(entry)
            self.queued_bytes += len(entry.encoded)

    def schedule(self) -> None:
        """Schedule `go_on` for the next event-loop iteration."""
        self.is_scheduled = True
        self._loop.call_soon(self._later)

    def resume(self) -> None:
        """Apply the entries that were committed during a prefetch, a snapshot installation or a backup copy."""
        if (self._queue or self._stalled is not None) and not self.is_scheduled:
            self.schedule()

    def _later(self) -> None:
        self.is_scheduled = False
        self._go_on()

    def apply_some(self) -> None:
        """Apply queued entries until none is left, the time slice ends, or the engine stalls."""
        queue = self._queue
        self._applied_s = self._loop.time()
        slice_end_s = self._applied_s + APPLY_SLICE_S
        if self._stalled is not None and not self._write(*self._stalled):
            return
        while queue and not (self.stays_at and self.is_staying):
            if not self._is_prefetched(queue[0]):
                self.look_ahead(list(islice(queue, 1, AHEAD_MAX)))
                break
            entry = queue.popleft()
            self.queued_bytes -= len(entry.encoded)
            if not self._apply(entry):
                break
            if queue and self._loop.time() > slice_end_s:
                self.schedule()
                break
        if not queue and self._stalled is None:
            self.behind_since_s = None
        elif self.behind_since_s is None:
            self.behind_since_s = slice_end_s
        self._applied()

    def look_ahead(self, entries: Sequence[Entry]) -> None:
        """Start prefetching for entries that needn't be committed yet, if the engine is cold."""
        for entry in entries:
            if self._store.waits.is_cold and entry.index <= self.index + AHEAD_MAX:
                self._prefetch(entry)

    def _is_prefetched(self, entry: Entry) -> bool:
        """Whether the next entry can be applied. If not, applying resumes when it can."""
        prefetch = self._prefetch(entry)
        if prefetch is not None and not prefetch.is_done:
            prefetch.begin_wait()
            return False
        if self._prefetches:
            self._prefetches.pop(entry.index, None)
        return True

    def _prefetch(self, entry: Entry) -> _Prefetch | None:
        """Decode the entry into its `memo`, and start its prefetch unless it has one. Return None if it needs none."""
        if entry.kind != EntryKind.COMMANDS or entry.index <= self.index:
            return None
        commands: Any = self._machine.codec.decode_entry(entry.data_view) if entry.memo is None else entry.memo
        entry.memo = commands
        if self._prefetcher is None:
            return None
        prefetch = self._prefetches.get(entry.index) if self._prefetches else None
        if prefetch is not None and prefetch.term == entry.term:
            return prefetch
        if self._store.waits.is_cold:
            plan = self._machine.plan_reads(commands, entry.timestamp_ms)
            if plan.has_cursor and entry.index > self.index + 1:
                return None
        else:
            rows = self._machine.header_reads(commands)
            if len(rows) < ROWS_MIN:
                return None
            plan = ReadPlan(rows)
        prefetch = self._prefetches[entry.index] = _Prefetch(entry.term, self._prefetcher.timeline)
        self._prefetcher.add(plan, None, 0, self._prefetched, prefetch)
        return prefetch

    def _prefetched(self, prefetch: _Prefetch, _: None) -> None:
        if prefetch.end():
            self.resume()

    def _apply(self, entry: Entry) -> bool:
        """Compute the entry's effects and write them. Return False when the engine has stalled."""
        if entry.index <= self.index:
            return True  # covered by a snapshot that was installed meanwhile
        assert entry.index == self.index + 1, (entry.index, self.index)
        view = Overlay(self._store.engine)
        commands: Any = ()
        membership = cluster_version = write_barrier = None
        is_at_write_barrier = self.is_at_write_barrier
        if entry.kind == EntryKind.COMMANDS:
            commands = entry.memo
        elif entry.kind == EntryKind.MEMBERSHIP:
            membership = Membership.decode(entry.data)
        elif entry.kind == EntryKind.CLUSTER_VERSION:
            cluster_version = self._raise_cluster_version(ClusterVersion.decode(entry.data))
        elif entry.kind == EntryKind.WRITE_BARRIER:
            write_barrier = self._set_barrier(WriteBarrier.decode(entry.data))
        try:
            results = (
                [AT_WRITE_BARRIER] * len(commands)
                if is_at_write_barrier
                else self._machine.apply(view, entry, commands)
            )
        except UnknownCommand as command:
            text = f"{self._name}: entry {entry.index} can't be applied: {command}; start the release that wrote it"
            self._fatal(ForGood(text))
            raise
        if entry.kind == EntryKind.CLUSTER_VERSION:
            results = [[OK, self._store.cluster_version.number]]
        elif entry.kind == EntryKind.WRITE_BARRIER:
            results = [[OK, write_barrier is not None]]
        elif entry.kind == EntryKind.MEMBERSHIP:
            results = [[OK, entry.index]]
            self._loop.call_soon(self._membership_applied)
        entry.memo = None  # the entry stays in the log, which needs only its bytes
        self._store.meta_changes(
            view.changes, entry.index, entry.term, entry.timestamp_ms, membership, cluster_version, write_barrier
        )
        return self._write(entry, view, results)

    def _write(self, entry: Entry, view: Overlay, results: list[Result]) -> bool:
        try:
            self._store.engine.write(view.changes, view.range_deletes, view.hints)
        except WriteStall as stall:
            if self._stalled is None:
                log.warning("%s: the storage engine is stalled (%s); writes are delayed", self._name, stall)
            self._stalled = (entry, view, results)
            self.is_scheduled = True
            self._loop.call_later(STALL_RETRY_S, self._later)
            return False
        self._stalled = None
        self.index = entry.index
        if view.range_deletes or view.hints.runs:
            self._ranges_deleted(view.range_deletes)
        self._answer(entry, results)
        return True

    # ---- the machine's state

    def _raise_cluster_version(self, cluster_version: ClusterVersion) -> ClusterVersion | None:
        """Raise the cluster version from the next entry on. Return it, or None if the group already has it."""
        store = self._store
        if cluster_version.number <= store.cluster_version.number:
            return None
        store.cluster_version = cluster_version
        self._set_cluster_version()
        log.info("%s: the group is at cluster version %d", self._name, cluster_version.number)
        return cluster_version

    def _set_barrier(self, wanted: WriteBarrier) -> WriteBarrier | None:
        """Set or release a write barrier from the next entry on. Return the new state, or None if it is unchanged."""
        before = self._store.write_barrier
        self._store.write_barrier = before.then(wanted)
        return None if self._store.write_barrier == before else self._store.write_barrier

    def _load(self) -> None:
        """Reload the state machine's caches from the engine."""
        self._machine.load(self._store.engine)
        self._set_cluster_version()

    def _set_cluster_version(self) -> None:
        self._machine.set_cluster_version(self._store.cluster_version.number)
        self.too_early = self._machine.above

    def state_replaced(self, index: int) -> None:
        """Continue from an installed snapshot that ends at entry `index`, and discard the queued entries."""
        self._queue.clear()
        self._prefetches.clear()
        self.queued_bytes = 0
        self._stalled = None
        self.behind_since_s = None
        self.index = index
        self._load()
