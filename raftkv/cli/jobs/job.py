"""Runs a program in its own process group while a key is held, and returns only when the whole group is gone.

The program is executed directly, never through a shell. The guardian enforces the deadlines; this module moves them
after each renewal.
"""

from __future__ import annotations

import errno
import math
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from time import monotonic

from raftkv.cli.jobs import guardian
from raftkv.cli.jobs.executables import cannot_run
from raftkv.cli.jobs.guardian import signal_group
from raftkv.cli.jobs.processes import is_group_running
from raftkv.cli.jobs.signals import ENDING, Signals
from raftkv.cli.jobs.terminal import Terminal
from raftkv.cli.printers import note
from raftkv.client.recipes.kept_key import LOST_AT, KeptKey
from raftkv.protocol.errors import LockLost

GRACE = 0.2
"""The part of the TTL between SIGTERM and SIGKILL."""
TICK, TICK_S_MAX = 0.05, 1.0
"""How often the guardian's deadline is updated: as a part of the TTL, and in seconds."""
POLL_S = 0.02
LINGER_S = 1.0
"""How long other processes of the group, such as a `tee`, may run after the program has exited."""
FORWARDED = (*ENDING, signal.SIGUSR1, signal.SIGUSR2, signal.SIGTSTP, signal.SIGWINCH)


class Job:
    """One run of a program under `held`. `label` begins its notices."""

    def __init__(self, held: KeptKey, signals: Signals, label: str) -> None:
        self._held = held
        self._signals = signals
        self._label = label
        self._own_group = os.getpgrp()
        self._group = 0
        self._status: int | None = None
        self._needs_terminal = False
        self._kill_s = math.inf
        self._linger_s = math.inf

    async def run(self, program: Sequence[bytes], variables: Mapping[str, str], *, has_stdin: bool) -> int:
        """Return the exit status, or -N after signal N. Raise LockLost, or LocalFailure if the program can't start."""
        with ExitStack() as stack:
            stack.enter_context(self._signals.catching(*FORWARDED, signal.SIGCHLD, signal.SIGCONT))
            self._terminal = stack.enter_context(closing(Terminal()))
            self._guardian = stack.enter_context(closing(_Guardian()))
            stack.callback(self._clean_up)
            self._held.check()
            self._update_deadline()
            child = self._start(program, variables, has_stdin)
            try:
                await self._supervise()
            finally:
                child.returncode = self._status or 0  # or Popen would try to reap it again
            self._held.check()
            if self._guardian.has_fired():
                raise LockLost("the key was renewed too late")
        assert self._status is not None
        return self._status

    def _start(
        self, program: Sequence[bytes], variables: Mapping[str, str], has_stdin: bool
    ) -> subprocess.Popen[bytes]:
        def prepare() -> None:
            """Runs in the child, so that the program never runs unguarded, or briefly in the background."""
            self._guardian.tell(f"group {os.getpid()}")
            if self._needs_terminal:
                self._terminal.hand_over(self._own_group, os.getpid())

        # In a pipeline, a pager may need the terminal. There the job gets it only when it tries to use it.
        self._needs_terminal = has_stdin and os.isatty(0) and os.isatty(1)
        had_terminal = self._terminal.is_with(self._own_group)
        if self._needs_terminal:
            self._terminal.save_modes()
        try:
            child = subprocess.Popen(
                program,
                stdin=None if has_stdin else subprocess.DEVNULL,
                env={**os.environ, **variables},
                close_fds=False,  # inherited descriptors, as of <(…), are the program's; ours are close-on-exec
                process_group=0,
                preexec_fn=prepare,
            )
        except OSError as error:
            if had_terminal:
                self._terminal.hand_over(None, self._own_group)
            raise cannot_run(program[0], error.errno or errno.EIO, exists=True) from None
        self._group = child.pid
        return child

    async def _supervise(self) -> None:
        tick_s = min(self._held.ttl_s * TICK, TICK_S_MAX)
        while True:
            self._update_deadline()
            self._reap()
            if self._status is not None and not is_group_running(self._group):
                return
            now_s = monotonic()
            if now_s >= self._linger_s:
                note(f"{self._label}: the command left processes running; terminating them")
                signal_group(self._group, signal.SIGTERM, signal.SIGCONT)
                self._linger_s, self._kill_s = math.inf, min(self._kill_s, now_s + self._held.ttl_s * GRACE)
            if now_s >= self._kill_s:
                signal_group(self._group, signal.SIGKILL)
            is_ending = self._status is not None or self._kill_s < math.inf
            for number in await self._signals.wait(POLL_S if is_ending else tick_s, self._held.lost):
                if number == signal.SIGCONT:
                    self._resume()
                elif number in ENDING:
                    signal_group(self._group, number, signal.SIGCONT)
                elif number in FORWARDED:
                    signal_group(self._group, number)

    @property
    def _remaining_s(self) -> float:
        """The time until SIGTERM, unless the key is renewed."""
        return self._held.remaining_s - self._held.ttl_s * (1 - LOST_AT)

    def _update_deadline(self) -> None:
        now_s, grace_s = monotonic(), self._held.ttl_s * GRACE  # read the clock first: a pause must not extend it
        if self._held.lost.is_set():
            self._kill_s = min(self._kill_s, now_s + grace_s, self._guardian.kill_s)
            self._guardian.set_deadline(-math.inf, self._kill_s)
        else:
            term_s = now_s + self._remaining_s
            self._guardian.set_deadline(term_s, term_s + grace_s)

    def _reap(self) -> None:
        """Handle exits and stops. As the first process of a container, raftkv-kv also inherits the group's orphans."""
        with suppress(ChildProcessError):
            while self._status is None and (found := os.waitpid(self._group, os.WNOHANG | os.WUNTRACED))[0]:
                if os.WIFSTOPPED(found[1]):
                    self._stopped(os.WSTOPSIG(found[1]))
                else:
                    self._status = os.waitstatus_to_exitcode(found[1])
                    self._linger_s = monotonic() + LINGER_S if self._kill_s == math.inf else math.inf
                    if self._status == -signal.SIGINT:
                        self._interrupted()
                    self._terminal.hand_over(self._group, self._own_group)
            while self._status is not None and os.waitpid(-self._group, os.WNOHANG)[0]:
                pass

    def _interrupted(self) -> None:
        """If the job has died of Ctrl-C, let a calling loop or script see that, too."""
        if self._terminal.is_with(self._group):
            signal_group(self._own_group, signal.SIGINT)
            self._signals.is_ctrl_c = True
        elif self._terminal.is_with(self._own_group):
            self._signals.is_ctrl_c = self._signals.ending == signal.SIGINT

    def _stopped(self, number: int) -> None:
        """Give the job the terminal if it waits for that. After Ctrl-Z, stop too, so that the user's shell goes on."""
        if number == signal.SIGSTOP and not self._terminal.is_with(self._group):
            return  # for example, a debugger; the key is still renewed
        wants_terminal = number in (signal.SIGTTIN, signal.SIGTTOU)
        self._needs_terminal |= wants_terminal
        self._terminal.hand_over(self._group, self._own_group)
        if not (wants_terminal and self._terminal.is_with(self._own_group)):
            remaining_s = max(0.0, self._remaining_s)
            note(f"{self._label}: suspended; the command is terminated unless it is resumed within {remaining_s:.1f} s")
            handler = signal.signal(signal.SIGTSTP, signal.SIG_DFL)
            os.kill(0 if self._terminal.exists else os.getpid(), signal.SIGTSTP)
            signal.signal(signal.SIGTSTP, handler)
        if not wants_terminal or self._terminal.is_with(self._own_group):  # an orphaned process group is not stopped
            self._resume()

    def _resume(self) -> None:
        if self._remaining_s <= 0:
            return
        if self._needs_terminal and self._status is None:
            self._terminal.save_modes()
            self._terminal.hand_over(self._own_group, self._group)
        signal_group(self._group, signal.SIGCONT)

    def _clean_up(self) -> None:
        if self._group:
            signal_group(self._group, signal.SIGKILL)  # only an exception leaves processes
            self._terminal.hand_over(self._group, self._own_group)
            if self._status is None or self._status < 0:
                self._terminal.restore_modes()


class _Guardian:
    """The process that runs `guardian.py`. Its own session keeps it from signals to either process group."""

    def __init__(self) -> None:
        self.kill_s = math.inf
        self._process = subprocess.Popen(
            [sys.executable, "-I", "-S", guardian.__file__],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env={name: value for name, value in os.environ.items() if not name.startswith("RAFTKV_")},
            start_new_session=True,
        )
        assert self._process.stdin is not None and self._process.stdout is not None
        self._input, self._output = self._process.stdin, self._process.stdout
        os.set_blocking(self._input.fileno(), False)
        os.set_blocking(self._output.fileno(), False)

    def tell(self, line: str) -> None:
        with suppress(OSError):  # without a guardian, `Job` still sends SIGKILL
            self._input.write(f"{line}\n".encode())

    def set_deadline(self, term_s: float, kill_s: float) -> None:
        self.kill_s = kill_s
        self.tell(f"deadline {term_s} {kill_s}")

    def has_fired(self) -> bool:
        return bool(self._output.read(1))

    def close(self) -> None:
        with self._process:
            self._process.kill()
