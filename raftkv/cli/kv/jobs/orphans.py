"""Adopts the orphans of a job, so that they can be found, and reaps them as an init process does."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

PR_SET_CHILD_SUBREAPER = 36
REAP_S = 1.0


class Reaper:
    """Collects the status of every child, so no other code may wait for a child while it is in use."""

    def __init__(self) -> None:
        self.command = 0
        self._statuses: list[int] = []

    def take_statuses(self) -> list[int]:
        """Return the wait statuses of the process `command` since the last call: its stops and its exit."""
        self._reap()
        statuses, self._statuses = self._statuses, []
        return statuses

    @contextmanager
    def adopting(self) -> Iterator[None]:
        """Adopt orphaned descendants during the block (Linux only), and reap them even while no job runs."""
        _set_subreaper(1)
        self._reap_regularly()
        try:
            yield
        finally:
            self._timer.cancel()
            _set_subreaper(0)

    def _reap_regularly(self) -> None:
        self._reap()
        self._timer = asyncio.get_running_loop().call_later(REAP_S, self._reap_regularly)

    def _reap(self) -> None:
        with suppress(ChildProcessError):
            while True:
                pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED)
                if not pid:
                    return
                if pid == self.command:
                    self._statuses.append(status)


def _set_subreaper(value: int) -> None:
    if sys.platform == "linux":
        with suppress(ImportError, OSError):  # Python can be built without ctypes
            import ctypes

            ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (value, 0, 0, 0)))
