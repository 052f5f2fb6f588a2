"""Schedules Python's cyclic garbage collector in a daemon.

Reference counting frees nearly all objects of a request, and a collection takes time, so Python is configured to
collect rarely. But Python counts objects, not bytes, and a failed transaction may hold megabytes in a few objects: an
exception and the frames of its traceback form a cycle. So `GrowthWatch` also collects when the process has grown, and
then makes the C library return free memory to the operating system.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import os
from pathlib import Path

YOUNG_MAX = 50_000
"""How many objects are allocated between collections of the youngest generation."""
LOOK_S = 1.0
"""How often the process's size is looked at."""
GROWN_BYTES = 32 * 1024 * 1024
"""By how much the process must have grown for a collection."""
YOUNG = 1
"""When the process has grown, the generations of Python's objects up to this one are collected. The next one, which has
the oldest objects, takes much longer."""
FULL_BYTES = 128 * 1024 * 1024
FULL_SHARE = 0.5
"""All generations are collected when the process has grown by both FULL_BYTES and this share since the last such
collection."""

_STATM = Path("/proc/self/statm")
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


def collect_rarely() -> None:
    gc.set_threshold(YOUNG_MAX, 20, 100)


def keep_what_is_there() -> None:
    """Exempt all present objects from collections. Call this after the start: the daemon needs them until it ends."""
    gc.collect()
    gc.freeze()


class GrowthWatch:
    """Collects garbage when the process has grown by GROWN_BYTES from its smallest size since the last collection."""

    def __init__(self) -> None:
        self._least = self._least_full = resident_bytes()

    def start(self) -> None:
        """Look at the process's size every LOOK_S, for as long as the event loop runs."""
        if self._least:
            asyncio.get_running_loop().call_later(LOOK_S, self._look_again)

    def look(self) -> bool:
        """Collect garbage if the process has grown by GROWN_BYTES, and return whether it had."""
        size = resident_bytes()
        if size < self._least + GROWN_BYTES:
            self._least = min(size, self._least)
            return False
        gc.collect(YOUNG)
        _give_back()
        self._least = resident_bytes()
        if self._least > self._least_full + max(FULL_BYTES, FULL_SHARE * self._least_full):
            gc.collect()
            _give_back()
            self._least = self._least_full = resident_bytes()
        return True

    def _look_again(self) -> None:
        self.look()
        self.start()


def _give_back() -> None:
    """Have the C library return free memory to the system. Only glibc keeps much of it, and only it has this call."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(0)


def resident_bytes() -> int:
    """The resident memory of this process; 0 on systems without a /proc."""
    try:
        return int(_STATM.read_text().split()[1]) * _PAGE_BYTES
    except OSError:
        return 0
