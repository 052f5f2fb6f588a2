"""The worker process that runs scripts. Its standard input is a socket to the daemon; it exits when that closes.

Not every Lua loop can be interrupted from inside the process. The kernel therefore terminates the worker when a job
exceeds its CPU time limit, even if the daemon has died.

The worker ignores the signals that its daemon handles. A supervisor may send them to every process of the service, and
the daemon still needs its workers while it shuts down.
"""

from __future__ import annotations

import os
import resource
import signal
import socket
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.limits import TXN_BYTES_MAX, TXN_KEYS_MAX
from raftkv.redis.scripting.messages import (
    CPU_S_MAX,
    DRY_RUN_CPU_S_MAX,
    MEMORY_BYTES_MAX,
    Assignment,
    Began,
    Done,
    Failed,
    Guessed,
    Logged,
    MayGuess,
    framed,
    read_message,
)
from raftkv.redis.wire.errors import SPLIT_IT, text_of
from raftkv.redis.worker.jobs import Abandoned, Execution
from raftkv.redis.worker.lua.interpreter import Interpreter, OutOfMemory

PROCESS_BYTES_MAX = 4 * MEMORY_BYTES_MAX
"""How much memory the process may take, with the copies of values that are made outside of Lua."""
NICENESS = 5
"""On a saturated core, a worker gets a third of a daemon's CPU share. With much less, short scripts time out."""
BATCH_S = 0.25
"""No further job of a batch is begun after so much processor time."""
LOG_LINES_MAX = 100
LOG_LINE_BYTES_MAX = 1_000
"""Of what one job logs, the first LOG_LINES_MAX lines are kept, and so many bytes of each."""


class Worker:
    """Executes the batches that come over a socket."""

    def __init__(self, daemon: socket.socket) -> None:
        self._daemon = daemon
        self._incoming = daemon.makefile("rb")
        self._interpreter = Interpreter(MEMORY_BYTES_MAX, self._log)
        self._logged = 0

    def serve(self) -> None:
        """Say that this worker is ready, and serve until a job fails."""
        end: Done | Guessed | Failed | None = None
        while not isinstance(end, Failed):
            batch = self._ask(end)
            try:
                end = self._run(batch)
            except Abandoned:
                end = Done([], [], {}, {})
            except (OutOfMemory, MemoryError):
                end = Failed(f"it needs more than {MEMORY_BYTES_MAX} bytes of memory")
            except RaftKVError as error:
                end = Failed(text_of(error))
            except Exception as error:
                end = Failed(f"it failed with {error!r}; this is a bug in raftkv")
            signal.setitimer(signal.ITIMER_PROF, 0)
        self._daemon.sendall(framed(end))

    def _run(self, batch: Assignment) -> Done | Guessed | Failed:
        execution = Execution(batch, self._interpreter, self._ask)
        end_s = time.process_time() + BATCH_S
        for position, job in enumerate(batch.jobs):
            if position:
                self._daemon.sendall(framed(Began(position)))
            self._logged = 0
            signal.setitimer(signal.ITIMER_PROF, CPU_S_MAX)
            if (guessed := execution.run(job)) is not None:
                return guessed
            fullness = execution.fullness()
            if fullness > 2:  # then this job is too much even without those before it
                return Failed(
                    f"it uses more than {TXN_KEYS_MAX} keys, or writes and publishes more than {TXN_BYTES_MAX} bytes; "
                    f"{SPLIT_IT}"
                )
            if fullness > 0.1 or execution.reply_bytes > TXN_BYTES_MAX or time.process_time() > end_s:
                break
        return execution.done()

    def _ask(self, message: Any) -> Any:
        self._daemon.sendall(framed(message))
        answer = read_message(self._incoming)
        if isinstance(message, MayGuess) and answer:
            signal.setitimer(signal.ITIMER_PROF, DRY_RUN_CPU_S_MAX)
        return answer

    def _log(self, level: int, text: bytes) -> None:
        self._logged += 1
        if self._logged <= LOG_LINES_MAX:
            self._daemon.sendall(framed(Logged(level, text[:LOG_LINE_BYTES_MAX])))


def _stand_back() -> None:
    """See to it that this process suffers when processors or memory are short, and not the daemon."""
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    os.nice(NICENESS)
    with suppress(ValueError, OSError):  # a lower limit is in force, or the system has none of this kind
        resource.setrlimit(resource.RLIMIT_DATA, (PROCESS_BYTES_MAX, PROCESS_BYTES_MAX))
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")


if __name__ == "__main__":
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    worker = Worker(socket.socket(fileno=0))
    _stand_back()
    with suppress(EOFError, OSError):
        worker.serve()
