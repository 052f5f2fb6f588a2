"""Stops a job at its deadline. It is a separate process, so it works even if raftkv-kv is paused or killed.

It reads lines from standard input:

    job WRAPPER COMMAND IS_MIXED FOREIGN…   guard this `ProcessTree`
    deadline TERM_S KILL_S                  in `time.monotonic` seconds; replaces the previous deadline
    done                                    the job has ended

At the end of the input, the job is killed at once. It writes one byte to standard output before it acts on a deadline.
The process runs without site-packages, so this module must not import third-party code.
"""

from __future__ import annotations

import math
import os
import select
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from time import monotonic, process_time

from raftkv.cli.kv.jobs.processes import ProcessTree

TRACK_S = 0.1
TRACK_LOAD_MAX = 0.01
"""How often the guardian looks for adopted orphans, unless that takes more than this part of a core."""
_START = f"import sys; sys.path.append(sys.argv[1]); from {__name__} import main; main()"


class Guardian:
    """The handle of a guardian process, which serves one job at a time. The caller must close it."""

    def __init__(self) -> None:
        self.kill_s = math.inf
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the process unless it is running. Raise OSError."""
        if self._process is not None and self._process.poll() is None:
            return
        self.close()
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # systemd signals every process
        try:
            self._process = subprocess.Popen(
                [sys.executable, "-I", "-S", "-B", "-c", _START, Path(__file__).parents[__name__.count(".")]],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                env={name: value for name, value in os.environ.items() if not name.startswith("RAFTKV_")},
                start_new_session=True,
            )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        assert self._process.stdin is not None and self._process.stdout is not None
        self._input, self._output = self._process.stdin, self._process.stdout
        os.set_blocking(self._input.fileno(), False)
        os.set_blocking(self._output.fileno(), False)

    def tell(self, kind: str, *values: float) -> None:
        with suppress(OSError):  # without a guardian, `Job` still sends SIGKILL
            self._input.write(" ".join([kind, *map(str, values)]).encode() + b"\n")

    def set_deadline(self, term_s: float, kill_s: float) -> None:
        self.kill_s = kill_s
        self.tell("deadline", term_s, kill_s)

    def has_fired(self) -> bool:
        return bool(self._output.read(1))

    def close(self) -> None:
        if self._process is not None:
            with self._process:
                self._process.kill()


def main() -> None:
    tree: ProcessTree | None = None
    unread, is_stopping = b"", False
    term_s = kill_s = math.inf
    track_s = 0.0
    while True:
        if tree and monotonic() >= track_s:
            began_s = process_time()
            tree.track_orphans()
            track_s = monotonic() + max(TRACK_S, (process_time() - began_s) / TRACK_LOAD_MAX)
        wake_s = min(track_s, kill_s if is_stopping else term_s)
        if select.select([0], [], [], max(0.0, wake_s - monotonic()) if tree else None)[0]:
            data = os.read(0, 65_536)
            if not data:
                break
            *lines, unread = (unread + data).split(b"\n")
            for kind, *values in map(bytes.split, lines):
                if kind == b"job":
                    wrapper, command, is_mixed, *foreign = map(int, values)
                    tree = ProcessTree(wrapper, command, foreign, is_mixed=bool(is_mixed))
                elif kind == b"done":
                    tree = None
                elif not is_stopping:
                    term_s, kill_s = map(float, values)
        elif tree and monotonic() >= term_s:
            with suppress(OSError):
                os.write(1, b"" if is_stopping else b"!")
            if monotonic() >= kill_s:
                break
            if not is_stopping:
                tree.terminate()
            is_stopping = True
    if tree:
        tree.kill()
