"""Finds the processes of a job in /proc, and signals them. Without /proc, only the command's process group is seen.

Signals go to whole process groups, so that a concurrent fork can't escape them.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

FREEZE_ROUNDS_MAX = 10
"""Bounds the search for new process groups before SIGKILL: another user's processes can't be frozen."""


class Process(NamedTuple):
    pid: int
    state: bytes
    parent: int
    group: int
    session: int
    handled_signals: int
    """Bit N - 1 is set if signal N is caught or ignored."""


class ProcessTree:
    """The descendants of `command`, which leads a process group. Its parent `wrapper` adopts their orphans.

    `foreign` are the process groups of the wrapper's other children. `is_mixed` stands for `--kill-mode mixed`.
    """

    def __init__(self, wrapper: int, command: int, foreign: Iterable[int], *, is_mixed: bool) -> None:
        self.command = command
        self.session: int | None = None
        """If set, processes in other sessions are daemons, and not part of the tree."""
        self._wrapper = wrapper
        self._foreign = set(foreign)
        self._is_mixed = is_mixed
        self._groups = {command}

    def is_running(self) -> bool:
        """Return whether a process is left. An unreaped child counts, because it may just have forked."""
        self._forget_ended_groups()
        if any(map(self._includes, children_of(self._wrapper))):
            return True
        return self.command in self._groups and {each.state for each in _members(self.command)} != {b"Z"}

    def track_orphans(self) -> None:
        """Remember the groups of adopted orphans, which can't be traced once the wrapper has died."""
        adopted = {each.group for each in children_of(self._wrapper) if self._includes(each)}
        self._forget_ended_groups()
        self._groups |= adopted

    def forward(self, number: int) -> None:
        """Signal the command's group, or in mixed mode only the command."""
        if self.command not in self._groups:
            return
        if not self._is_mixed:
            signal_group(self.command, number)
            return
        with suppress(ProcessLookupError, PermissionError):
            os.kill(self.command, number)

    def terminate(self) -> None:
        """Send SIGTERM to all processes, or in mixed mode only to the command."""
        others = set() if self._is_mixed else self._find_groups() - {self.command}
        self.forward(signal.SIGTERM)  # first, or a script could react to a step's death by starting the next one
        signal_group(self.command, signal.SIGCONT)  # a stopped process can't handle SIGTERM
        for group in others:
            signal_group(group, signal.SIGTERM, signal.SIGCONT)

    def kill(self) -> None:
        """Send SIGKILL to all processes. They are frozen first, so that none starts a new group unnoticed."""
        frozen: set[int] = set()
        for _ in range(FREEZE_ROUNDS_MAX):
            found = self._find_groups() - frozen
            if not found:
                break
            for group in found:
                signal_group(group, signal.SIGSTOP)
            frozen |= found
        for group in frozen:
            signal_group(group, signal.SIGKILL)

    def _forget_ended_groups(self) -> None:
        """Their IDs may be reused during a long wait for a process that can't be killed."""
        self._groups = set(filter(group_exists, self._groups))

    def _includes(self, process: Process) -> bool:
        return process.group not in self._foreign and self.session in (None, process.session)

    def _find_groups(self) -> set[int]:
        rest = set(filter(self._includes, _all_processes()))
        parents, groups = {self._wrapper}, set(self._groups)
        while found := {each for each in rest if each.parent in parents or each.group in groups}:
            rest -= found
            parents |= {each.pid for each in found}
            groups |= {each.group for each in found}
        return groups


def signal_group(group: int, *numbers: int) -> None:
    """Send signals to a process group, which may be gone or belong to another user."""
    with suppress(ProcessLookupError, PermissionError):
        for number in numbers:
            os.killpg(group, number)


def children_of(pid: int) -> list[Process]:
    """Return the children of a process's main thread, which include its adopted orphans."""
    try:
        return list(_read(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()))
    except OSError:  # not every kernel has that file
        return [each for each in _all_processes() if each.parent == pid]


def is_awaited(pid: int) -> bool:
    """Return whether the callers in a process's group do nothing but wait for it, as a shell script does."""
    try:
        if os.getpgid(pid) == pid:
            return True
        (process,) = _read([str(pid)])
        caller = Path(f"/proc/{process.parent}")
        children = children_of(process.parent)
        is_waiting = (caller / "wchan").read_text() == "do_wait" and len(list((caller / "task").iterdir())) == 1
        children += children_of(process.parent)  # it may have waited for a child that has just started or ended
    except (OSError, ValueError):
        return False
    return is_waiting and {each.pid for each in children} == {pid} and is_awaited(process.parent)


def hides_terminal_stop(command: int) -> bool:
    """Return whether a command handles SIGTTOU itself, as timeout does, and it or a child is stopped."""
    return any(
        each.state == b"T" and each.group == command
        for leader in _read([str(command)])
        if leader.handled_signals >> (signal.SIGTTOU - 1) & 1
        for each in (leader, *children_of(command))
    )


def group_exists(group: int) -> bool:
    """Return whether a process group has a member, which may be a zombie."""
    try:
        os.killpg(group, 0)
    except OSError as error:
        return isinstance(error, PermissionError)
    return True


def _members(group: int) -> Iterator[Process]:
    return (each for each in _all_processes() if each.group == group)


def _all_processes() -> Iterator[Process]:
    return _read(path.name for path in Path("/proc").glob("[0-9]*"))


def _read(pids: Iterable[str]) -> Iterator[Process]:
    if os.path.realpath("/proc/self") != f"/proc/{os.getpid()}":
        return  # /proc is missing, or belongs to another PID namespace
    for pid in pids:
        with suppress(OSError, ValueError):
            state, parent, group, session, *rest = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
            ignored, caught = rest[26:28]  # fields 33 and 34 in proc(5)
            if int(group) > 0:  # otherwise it is exiting, or its group is outside this PID namespace
                yield Process(int(pid), state, int(parent), int(group), int(session), int(ignored) | int(caught))
