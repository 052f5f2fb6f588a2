"""Runs a program in its own process group, as a child of raftkv-kv and never through a shell.

A job under a held key receives raftkv-kv's signals, and ends only when all its processes are gone. The guardian
enforces the key's deadlines; this module moves them after each renewal. Any job is stopped if its task is cancelled.
"""

from __future__ import annotations

import asyncio
import errno
import math
import os
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from time import monotonic
from typing import TYPE_CHECKING, NamedTuple

from raftkv.cli.kv.jobs.executables import cannot_run, inherited_environment
from raftkv.cli.kv.jobs.guardian import Guardian
from raftkv.cli.kv.jobs.orphans import Reaper
from raftkv.cli.kv.jobs.processes import ProcessTree, children_of, hides_terminal_stop, is_awaited, signal_group
from raftkv.cli.kv.jobs.signals import ENDING, STOP_S, TERMINATING, Signals
from raftkv.cli.kv.jobs.terminal import Terminal
from raftkv.cli.kv.options import KILL_MODE
from raftkv.cli.output.printers import note
from raftkv.client.recipes.kept_key import LOST_AT, KeptKey
from raftkv.protocol.errors import LockLost

if TYPE_CHECKING:
    from raftkv.cli.interpreter.command_table import Call
    from raftkv.cli.interpreter.session import Session

GRACE = 0.2
"""The part of the TTL between SIGTERM and SIGKILL."""
TICK, TICK_S_MAX = 0.05, 1.0
"""How often the guardian's deadline is updated: as a part of the TTL, and in seconds."""
POLL_S = 0.02
LINGER_S = 1.0
"""How long other processes of the job, such as a `tee`, may run after the program has exited, or after Ctrl-C."""
CONTINUE_AGAIN_S = 0.5
"""SIGCONT is repeated after this time: sudo and ssh catch SIGTTOU, and may stop only after they have the terminal."""
JOB_CONTROL = (signal.SIGCHLD, signal.SIGCONT, signal.SIGTSTP, signal.SIGWINCH)


class Wrapper(NamedTuple):
    """What the jobs of one call share. `label` begins their notices."""

    program: Sequence[bytes]
    label: str
    is_mixed: bool
    is_one_shot: bool
    environment: Mapping[bytes, bytes]
    signals: Signals
    guardian: Guardian
    reaper: Reaper


@contextmanager
def wrapping(session: Session, call: Call, before_exit: Callable[[int], None] = lambda _: None) -> Iterator[Wrapper]:
    """Prepare to run the call's program any number of times. The first process of a container always reaps orphans.

    A terminating signal that no job handles cancels the block, is passed to `before_exit`, and ends raftkv-kv.
    """
    with ExitStack() as stack:
        signals, reaper = Signals(), Reaper()
        stack.enter_context(signals.unwinding(before_exit))
        if call.program or (session.one_shot and os.getpid() == 1):
            stack.enter_context(reaper.adopting())
        yield Wrapper(
            call.program,
            label=f"{session.settings.program}: {call}",
            is_mixed=call.get(KILL_MODE) == "mixed",
            is_one_shot=session.one_shot,
            environment=inherited_environment(),
            signals=signals,
            guardian=stack.enter_context(closing(Guardian())),
            reaper=reaper,
        )


class Job:
    """One run of the program. Without `held`, a run that isn't stopped may leave background processes."""

    def __init__(self, wrapper: Wrapper, held: KeptKey | None = None) -> None:
        self.status: int | None = None
        """The exit status, or -N after signal N. It is also set after a cancellation."""
        self._wrapper = wrapper
        self._signals = wrapper.signals
        self._guardian = wrapper.guardian
        self._held = held
        self._grace_s = STOP_S if held is None else held.ttl_s * GRACE
        self._own_group = os.getpgrp()
        self._group = 0
        self._needs_terminal = False
        self._is_suspending = False
        self._kill_s = math.inf
        self._linger_s = math.inf
        self._continue_s = math.inf

    async def run(self, variables: Mapping[bytes, bytes], stdin: int | None) -> int:
        """Return `status`. Raise LockLost, or LocalFailure if the program can't start. `stdin` is as for Popen."""
        forwarded = () if self._held is None else TERMINATING
        with self._signals.catching(*forwarded, *JOB_CONTROL), closing(Terminal()) as self._terminal:
            if self._held is not None:
                self._held.check()
            child = self._start(variables, stdin)
            try:
                await self._supervise()
            except asyncio.CancelledError:
                self._cancel()
                await self._supervise()
                raise
            finally:
                child.returncode = self.status or 0  # or Popen would try to reap it again
                self._clean_up()
        if self._held is not None:
            self._held.check()
            if self._guardian.has_fired():
                raise LockLost("the key was renewed too late")
        elif signal.SIGTSTP in self._signals.take() or self._is_suspending:
            signal.raise_signal(signal.SIGTSTP)  # Ctrl-Z came too late for the command, but another may follow
        assert self.status is not None
        return self.status

    def _start(self, variables: Mapping[bytes, bytes], stdin: int | None) -> subprocess.Popen[bytes]:
        def prepare() -> None:
            """Runs in the child, so that the program never runs unguarded, or briefly in the background."""
            self._guardian.tell("job", own_pid, os.getpid(), int(wrapper.is_mixed), *foreign)
            if self._needs_terminal:
                self._terminal.hand_over(self._own_group, os.getpid())
            self._signals.restore_inherited()

        wrapper, own_pid = self._wrapper, os.getpid()
        # The caller, or a pager in a pipeline, may need the terminal. Then the job gets it only when it uses it.
        is_interactive = stdin is None and os.isatty(0) and os.isatty(1)
        self._needs_terminal = is_interactive and (not wrapper.is_one_shot or is_awaited(own_pid))
        takes_terminal = self._needs_terminal and self._terminal.is_with(self._own_group)
        if self._needs_terminal:
            self._terminal.save_modes()
        try:
            self._guardian.start()
            self._update_deadline()
            # An earlier child may yet become the leader of a group.
            foreign = {self._own_group}.union(*((each.group, each.pid) for each in children_of(own_pid)))
            child = subprocess.Popen(
                wrapper.program,
                stdin=stdin,
                env={**wrapper.environment, **variables},
                close_fds=False,  # inherited descriptors, as of <(…), are the program's; ours are close-on-exec
                process_group=0,
                preexec_fn=prepare,
            )
        except OSError as error:
            if takes_terminal:
                self._terminal.hand_over(None, self._own_group)
            raise cannot_run(wrapper.program[0], error.errno or errno.EIO, exists=True) from None
        self._group = wrapper.reaper.command = child.pid
        self._tree = ProcessTree(own_pid, child.pid, foreign, is_mixed=wrapper.is_mixed)
        return child

    async def _supervise(self) -> None:
        tick_s = TICK_S_MAX if self._held is None else min(self._held.ttl_s * TICK, TICK_S_MAX)
        while True:
            self._update_deadline()
            self._check_command()
            if self._is_over():
                return
            if monotonic() >= self._linger_s:
                if self.status is not None:
                    note(f"{self._wrapper.label}: the command left processes running; terminating them")
                self._terminate()
            if monotonic() >= self._kill_s:
                self._tree.kill()
            is_ending = self.status is not None or self._kill_s < math.inf
            lost = None if self._held is None else self._held.lost
            for number in await self._signals.wait(POLL_S if is_ending else tick_s, lost):
                self._forward(number)

    def _forward(self, number: int) -> None:
        if number == signal.SIGCONT:
            self._resume()
        elif number in (signal.SIGTSTP, signal.SIGWINCH):
            self._is_suspending |= number == signal.SIGTSTP
            signal_group(self._group, number)
        elif number != signal.SIGCHLD:
            self._tree.forward(number)
            if number in ENDING:
                signal_group(self._group, signal.SIGCONT)

    def _check_command(self) -> None:
        for status in self._wrapper.reaper.take_statuses():
            if os.WIFSTOPPED(status):
                self._stopped(os.WSTOPSIG(status))
            else:
                self._exited(os.waitstatus_to_exitcode(status))
        if not self._needs_terminal and self._terminal.is_with(self._own_group) and hides_terminal_stop(self._group):
            self._stopped(signal.SIGTTOU)
        if monotonic() >= self._continue_s:
            self._continue_s = math.inf
            self._resume()

    # ---- ending

    @property
    def _remaining_s(self) -> float:
        """The time until SIGTERM, unless the key is renewed."""
        return math.inf if self._held is None else self._held.remaining_s - self._held.ttl_s * (1 - LOST_AT)

    def _update_deadline(self) -> None:
        if self._held is None:
            return
        now_s = monotonic()  # read the clock first: a pause must not extend the deadline
        if self._held.lost.is_set():
            self._kill_s = min(self._kill_s, now_s + self._grace_s, self._guardian.kill_s)
            self._guardian.set_deadline(-math.inf, self._kill_s)
        else:
            term_s = now_s + self._remaining_s
            self._guardian.set_deadline(term_s, term_s + self._grace_s)

    def _cancel(self) -> None:
        if self._signals.fatal or self.status is not None or not self._terminal.is_with(self._own_group):
            self._terminate()
            return
        self._forward(signal.SIGINT)  # the terminal has sent Ctrl-C only to raftkv-kv's group
        self._linger_s, self._kill_s = monotonic() + LINGER_S, min(self._kill_s, monotonic() + self._grace_s)

    def _terminate(self) -> None:
        self._tree.terminate()
        grace_s = 0 if self._wrapper.is_mixed and self.status is not None else self._grace_s
        self._linger_s, self._kill_s = math.inf, min(self._kill_s, monotonic() + grace_s)

    def _exited(self, status: int) -> None:
        self.status, self._wrapper.reaper.command = status, 0
        is_stopping = self._kill_s < math.inf or self._remaining_s <= 0
        if not is_stopping or self._wrapper.is_mixed:
            self._linger_s = monotonic() + LINGER_S
        if status >= 0 and not is_stopping and not self._signals.ending:
            self._tree.session = os.getsid(0)  # starting a daemon may be the command's purpose
        if status == -signal.SIGINT:
            self._interrupted()
        self._terminal.hand_over(self._group, self._own_group)

    def _is_over(self) -> bool:
        if self.status is None:
            return False
        return (self._held is None and self._tree.session is not None) or not self._tree.is_running()

    def _clean_up(self) -> None:
        if not self._is_over():  # only after an exception
            self._tree.kill()
        self._guardian.tell("done")
        self._terminal.hand_over(self._group, self._own_group)
        if self._needs_terminal:
            self._terminal.reclaim()
        if self.status is None or self.status < 0:
            self._terminal.restore_modes()

    # ---- job control

    def _interrupted(self) -> None:
        """If the job has died of Ctrl-C, let a calling loop or script see that, too."""
        if self._signals.ending == signal.SIGINT:
            self._signals.is_ctrl_c = self._terminal.is_with(self._own_group)
        elif self._terminal.is_with(self._group):
            signal_group(self._own_group, signal.SIGINT)
            self._signals.is_ctrl_c = True

    def _stopped(self, number: int) -> None:
        """Give the job the terminal if it waits for that. After Ctrl-Z, stop too, so that the user's shell goes on."""
        if self._remaining_s <= 0 or (number == signal.SIGSTOP and self._kill_s < math.inf):
            return  # it is about to be killed
        had_terminal = self._terminal.is_with(self._group)
        self._terminal.hand_over(self._group, self._own_group)
        if number in (signal.SIGTTIN, signal.SIGTTOU) and self._terminal.exists:
            self._needs_terminal = True
            if self._terminal.is_with(self._own_group):
                self._resume()
                self._continue_s = monotonic() + CONTINUE_AGAIN_S
            elif self._kill_s == math.inf and not self._suspend(number, with_caller=True):
                note(f"{self._wrapper.label}: the command needs the terminal, but its shell is gone; terminating it")
                self._terminate()
        elif (had_terminal or self._is_suspending) and not self._suspend(signal.SIGTSTP, with_caller=had_terminal):
            self._resume()

    def _suspend(self, number: int, *, with_caller: bool) -> bool:
        """Stop until SIGCONT. Return False if the kernel refuses, because no shell could resume this process."""
        is_brief = number != signal.SIGTSTP and "RAFTKV_FENCE" in os.environ  # an outer Lock passes the terminal on
        if self._held is not None and not is_brief:
            within = f"within {max(0.0, self._remaining_s):.1f} s"
            note(f"{self._wrapper.label}: suspended; the command is terminated unless it is resumed {within}")
        self._is_suspending = False
        return self._signals.stop(0 if with_caller else os.getpid(), number)

    def _resume(self) -> None:
        if self._remaining_s <= 0:
            return
        if self._needs_terminal and self.status is None:
            self._terminal.save_modes()
            self._terminal.hand_over(self._own_group, self._group)
        signal_group(self._group, signal.SIGCONT)
