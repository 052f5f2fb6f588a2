"""One replica on a node: starts its daemon, restarts it if it exits or hangs, stops it, and reports its state.

A directory that has held a store is never created again. The replica would come back without its log and its vote, and
an initial member could bootstrap a second group.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from raftkv.daemons.options import BadOptions, DaemonOptions
from raftkv.node.directory import DOWN_SUFFIX, NodeDirectory, Recorded
from raftkv.node.hangs import Activity, Silence
from raftkv.protocol.node_records import Assignment
from raftkv.protocol.replies.nodes import ChildMessage, ChildReport, Fault, ReplicaStatus
from raftkv.protocol.typed import encodable
from raftkv.raft.membership import NOBODY
from raftkv.storage.errors import StorageError

log = logging.getLogger("raftkv.daemons.node")

BACKOFF_S_MIN: Final = 0.5
BACKOFF_S_MAX: Final = 30.0
STABLE_S: Final = 30.0
"""A daemon that has run for this long is restarted without delay."""
KILL_AFTER_S: Final = 15.0
"""A daemon exits within 12 s of being asked, unless it is suspended or still starting."""
PROBLEM_CHARACTERS_MAX: Final = 400
_KEPT: Final = (Fault.DAMAGED, Fault.CONTRADICTED)


class Process(Protocol):
    """A running daemon. The simulator has its own implementation."""

    def status(self) -> ReplicaStatus | None:
        """Return its latest status; None if it hasn't sent one in the last few seconds."""

    def outcome(self) -> ChildMessage | None:
        """Return why it has exited; None while it runs."""

    def activity(self) -> Activity | None:
        """Return None if the operating system doesn't tell."""

    def lend(self, sockets: Sequence[socket.socket]) -> None:
        """Give it copies of the sockets of the node's Redis address, in place of those that it has."""

    def stop(self) -> None:
        """Ask it to shut down gracefully."""

    def kill(self) -> None: ...


Launch = Callable[[DaemonOptions], Process]
"""Starts a daemon, which must stop by itself if the node dies. Raises OSError."""


class Child:
    """`recorded` may be ahead of the node's file in its store ID and verdict, but never in a live assignment."""

    def __init__(self, recorded: Recorded, directory: NodeDirectory) -> None:
        self.recorded = recorded
        self.process: Process | None = None
        self.restarts = 0
        self.size_bytes = 0
        self._directory = directory
        self._fault = recorded.verdict
        self._problem = ""
        self._has_responded = False
        self._last_failure = self._hang = ""
        self._silence: Silence | None = None
        self._started_s = self._next_start_s = 0.0
        self._backoff_s = 0.0
        self._kill_s: float | None = None
        """Set while the process is stopping."""
        self._retirement: tuple[int, int] | None = None
        """The revision of the assignment at which it was seen stopped, and its member ID."""

    @property
    def assignment(self) -> Assignment:
        return self.recorded.assignment

    @property
    def is_stopped(self) -> bool:
        """Whether it is retired, and nothing uses its directory."""
        return self._retirement is not None and self._retirement[0] == self.assignment.revision

    @property
    def is_stopping(self) -> bool:
        return self._kill_s is not None

    @property
    def hazard(self) -> str:
        """Why the daemon has refused to run with the node's settings; empty if it hasn't."""
        return self._problem if self._fault is Fault.UNSAFE else ""

    def report(self) -> ChildReport:
        status = None if self.process is None else self.process.status()
        self._has_responded |= status is not None
        _, number = self._retirement or (0, NOBODY)
        return ChildReport(
            self.assignment.id,
            self.assignment.revision,
            self.recorded.store,
            status,
            self.is_stopped,
            number,
            self._fault,
            encodable(self._problem[:PROBLEM_CHARACTERS_MAX]),
            self.size_bytes,
            self.process is not None and not self._has_responded and not self.restarts,
            self.restarts,
            encodable(self._last_failure[:PROBLEM_CHARACTERS_MAX]),
        )

    def tend(self, now_s: float, *, is_wanted: bool) -> bool:
        """Note what has happened, and stop the daemon unless it `is_wanted`. Return whether to `start` it now."""
        self._watch_process(now_s)
        try:
            may_run = self._check_directory()
        except OSError as error:  # the daemon handles its own disk errors
            self._set_problem(Fault.CRASHED, f"its directory can't be read: {error}")
            may_run = self.process is not None
        if self.process is not None and not (is_wanted and may_run):
            self.stop(now_s)
        return is_wanted and may_run and self.process is None and now_s >= self._next_start_s

    def start(self, launch: Launch, options: Callable[[], DaemonOptions], now_s: float) -> None:
        self._started_s, self._silence, self._hang = now_s, Silence(now_s, is_starting=True), ""
        try:
            self.process = launch(options())
        except (BadOptions, OSError) as error:
            self._failed(Fault.CRASHED, f"it can't be started: {error}", now_s)
        else:
            log.info("starting %s at %s, in %s", self.assignment, self.assignment.address, self.assignment.directory)

    def stop(self, now_s: float) -> None:
        """Ask the daemon to exit. Call this until `process` is None."""
        self._watch_process(now_s)
        if self.process is not None and self._kill_s is None:
            log.info("stopping %s", self.assignment)
            self._kill_s = now_s + KILL_AFTER_S
            self.process.stop()
        elif self.process is not None and self._kill_s is not None and now_s >= self._kill_s:
            self.process.kill()

    def _watch_process(self, now_s: float) -> None:
        if self.process is None:
            return
        outcome, status = self.process.outcome(), self.process.status()
        if outcome is not None:
            was_stopping, self.process, self._kill_s = self._kill_s is not None, None, None
            if not was_stopping or outcome.fault in _KEPT:
                self._failed(outcome.fault, self._hang or outcome.text, now_s)
        elif status is None:
            self._kill_if_hung(self.process, now_s)
        else:
            self._fault, self._problem, self._silence = Fault.NONE, "", None
            if status.is_damaged:
                self._set_verdict(Fault.DAMAGED)
            elif status.problem is None and self.recorded.verdict is Fault.DAMAGED:
                self.recorded = self.recorded._replace(verdict=Fault.NONE)

    def _kill_if_hung(self, process: Process, now_s: float) -> None:
        if self._silence is None:
            self._silence = Silence(now_s, is_starting=False)
            self._problem = "its process is not responding; the node kills it if it hangs"
        if not self._hang and (verdict := self._silence.verdict(process.activity(), now_s)) is not None:
            self._hang = verdict
            process.kill()

    def _failed(self, fault: Fault, text: str, now_s: float) -> None:
        self.restarts += 1
        self._last_failure = text
        self._fault, self._problem = fault, text
        if fault in _KEPT:
            self._set_verdict(fault)
        if fault not in (Fault.NONE, Fault.CRASHED):
            self._backoff_s = BACKOFF_S_MAX
        elif now_s - self._started_s >= STABLE_S:
            self._backoff_s = 0.0
        else:
            self._backoff_s = min(max(BACKOFF_S_MIN, 2 * self._backoff_s), BACKOFF_S_MAX)
        self._next_start_s = now_s + self._backoff_s
        if fault is Fault.REJECTED:  # the usual end of a move
            log.info("%s is no longer a member of its group", self.assignment)
        elif fault is not Fault.UNSAFE:
            log.warning("%s is down, and will be restarted in %g s: %s", self.assignment, self._backoff_s, text)

    def _set_verdict(self, fault: Fault) -> None:
        self.recorded = self.recorded._replace(verdict=max(fault, self.recorded.verdict))

    def _set_problem(self, fault: Fault, text: str) -> None:
        if (fault, text) != (self._fault, self._problem):
            log.warning("%s: %s", self.assignment, text)
        self._fault, self._problem = fault, text

    def _check_directory(self) -> bool:
        """Return whether the daemon may run. Note the store ID of a new directory, and the end of a retired replica."""
        directory, assignment = self._directory, self.assignment
        if directory.is_down(assignment):
            self._retirement = None
            self._set_problem(Fault.NONE, f"the file {assignment.directory}{DOWN_SUFFIX} keeps it stopped")
            return False
        if not assignment.is_live:
            if assignment.was_damaged:
                self._set_verdict(Fault.DAMAGED)
            if self.process is None and not self.is_stopped and not directory.is_locked(assignment):
                self._retirement = assignment.revision, self._member_id()
            return False
        if self.process is not None and self.recorded.store and directory.has_identity(assignment):
            return True
        try:
            identity = directory.identity(assignment)
        except StorageError:
            return True  # the daemon reports what is wrong with the file
        found = b"" if identity is None else identity.store_id
        if is_lost(self.recorded, found):
            self._set_problem(Fault.LOST, f"its data in {assignment.directory} is missing; it must be rebuilt")
            return False
        if self._fault is Fault.LOST:
            self._fault, self._problem = Fault.NONE, ""
        self.recorded = self.recorded._replace(store=found)
        return True

    def _member_id(self) -> int:
        """A store records its member ID before it takes part in its group."""
        try:
            identity = self._directory.identity(self.assignment)
        except StorageError:
            self._set_verdict(Fault.DAMAGED)
            return NOBODY
        return NOBODY if identity is None else identity.given


def is_lost(recorded: Recorded, found_store: bytes) -> bool:
    expected = recorded.store or recorded.assignment.store
    return expected not in (b"", found_store)
