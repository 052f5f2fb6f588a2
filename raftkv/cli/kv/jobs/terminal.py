"""Job control: passes the controlling terminal between raftkv-kv's process group and the job's.

Without a controlling terminal, or after a hangup, every method does nothing.
"""

from __future__ import annotations

import os
import signal
import termios
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from raftkv.cli.kv.jobs.processes import group_exists


class Terminal:
    """The controlling terminal. The caller must close it."""

    def __init__(self) -> None:
        self._descriptor = -1
        self._modes: list[Any] | None = None
        with suppress(OSError):
            self._descriptor = os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY)

    @property
    def exists(self) -> bool:
        return self._descriptor >= 0

    def is_with(self, group: int) -> bool:
        """Return whether this process group is in the foreground."""
        try:
            return os.tcgetpgrp(self._descriptor) == group
        except OSError:
            return False

    def hand_over(self, source: int | None, target: int) -> None:
        """Put the group `target` in the foreground, if `source` is there now. None stands for any group."""
        if source is None or self.is_with(source):
            with _changing():
                os.tcsetpgrp(self._descriptor, target)

    def reclaim(self) -> None:
        """Take the terminal from a group that is gone, such as a job of an interactive shell that was killed."""
        with _changing():
            if not group_exists(os.tcgetpgrp(self._descriptor)):
                os.tcsetpgrp(self._descriptor, os.getpgrp())

    def save_modes(self) -> None:
        """Remember the modes for `restore_modes`, once, and only in the foreground."""
        if self._modes is None and self.is_with(os.getpgrp()):
            with _changing():
                self._modes = termios.tcgetattr(self._descriptor)

    def restore_modes(self) -> None:
        """Undo what a killed program has left behind, such as raw mode."""
        if self._modes is not None and self.is_with(os.getpgrp()):
            with _changing():
                termios.tcsetattr(self._descriptor, termios.TCSANOW, self._modes)

    def close(self) -> None:
        with suppress(OSError):
            os.close(self._descriptor)


@contextmanager
def _changing() -> Iterator[None]:
    """Block SIGTTOU, which would stop a background process that changes the terminal, and ignore errors."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTOU])
    try:
        with suppress(OSError, termios.error):
            yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
