"""Durable writes without a thread, using Linux native asynchronous I/O (io_submit(2) with O_DIRECT and RWF_DSYNC).

The kernel bypasses the page cache, flushes the device, and signals completion through an eventfd while the event loop
keeps running. A thread would have to acquire the GIL before and after each call, which was a tenth of a leader's work
under load. The kernel, CPU and file system must support such writes. Otherwise `open` returns None or `start` returns
False, and the caller must fall back to another method.

Some file systems only claim support: btrfs writes and flushes inside io_submit(2). Others may block in that call when
the disk stalls, as ext4 does for its journal. When `start` detects blocking, it declines writes for a while.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import platform
import select
import sys
import time
from collections.abc import Callable
from typing import Any, Final

BLOCK_BYTES: Final = 512
"""A direct write begins and ends at a multiple of this. On a device with larger blocks it may fail with EINVAL."""
BUFFER_BYTES: Final = 1 << 20
"""The longest direct write. A longer one takes so much time that a thread for it hardly costs more."""
SUBMIT_S_MAX: Final = 0.0005
"""A call of io_submit(2) that takes longer may have waited for the disk. It normally takes a few hundredths of this,
but the system may run another process meanwhile."""
STALL_S: Final = 0.1
"""A call of io_submit(2) that takes longer did wait for the disk: no other process runs for so long."""
WAITED_MAX: Final = 3
"""`start` refuses after so many slow calls of io_submit(2) in a row that returned only when the write was done, because
the file system seems to write within the call."""
REFUSE_S: Final = 60.0
"""How long `start` refuses to write after it has noticed that io_submit(2) waits for the disk."""

_SYSTEM_CALLS: Final = {"x86_64": (206, 207, 208, 209), "aarch64": (0, 1, 4, 2)}
"""The numbers of the system calls io_setup, io_destroy, io_getevents and io_submit, for which the C library has no
functions."""
_PWRITE: Final = 1
_RWF_DSYNC: Final = 2
_TELL_EVENTFD: Final = 1

Done = Callable[[OSError | None], None]


class _Request(ctypes.Structure):
    """What the kernel has to be told about a write: `struct iocb` in linux/aio_abi.h."""

    _fields_ = (
        ("data", ctypes.c_uint64), ("key", ctypes.c_uint32), ("rw_flags", ctypes.c_int32),
        ("operation", ctypes.c_uint16), ("priority", ctypes.c_int16), ("descriptor", ctypes.c_uint32),
        ("buffer", ctypes.c_uint64), ("length", ctypes.c_uint64), ("offset", ctypes.c_int64),
        ("reserved", ctypes.c_uint64), ("flags", ctypes.c_uint32), ("eventfd", ctypes.c_uint32),
    )  # fmt: skip


class _Event(ctypes.Structure):
    """What the kernel tells about a write that has ended: `struct io_event` in linux/aio_abi.h."""

    _fields_ = (
        ("data", ctypes.c_uint64), ("request", ctypes.c_uint64),
        ("result", ctypes.c_int64), ("result2", ctypes.c_int64),
    )  # fmt: skip


class DirectWrites:
    """Writes to files durably without a thread, and past the system's cache, one write at a time.

    The loop must call `finish` when `eventfd` is readable.
    """

    def __init__(self, calls: tuple[int, int, int, int], context: int) -> None:
        """Prepare for writes. `calls` has the numbers of the system calls, and `context` is what io_setup(2) has made.

        Raises OSError where descriptors or memory are used up.
        """
        self._buffer = mmap.mmap(-1, BUFFER_BYTES)  # begins at a page
        self.eventfd = -1
        if sys.platform == "linux":  # always: `open` returns None elsewhere
            self.eventfd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        _, self._io_destroy, io_getevents, io_submit = calls
        self._system_call: Any = ctypes.CDLL(None).syscall
        self._context = ctypes.c_ulong(context)
        self._request = _Request(
            operation=_PWRITE, rw_flags=_RWF_DSYNC, flags=_TELL_EVENTFD, eventfd=self.eventfd,
            buffer=ctypes.addressof(ctypes.c_char.from_buffer(self._buffer)),
        )  # fmt: skip
        self._event = _Event()
        one = ctypes.c_long(1)
        requests = (ctypes.POINTER(_Request) * 1)(ctypes.pointer(self._request))
        self._submission = (io_submit, self._context, one, requests)
        self._reaping = (io_getevents, self._context, one, one, ctypes.byref(self._event), None)
        self._done: Done | None = None
        self._waited = 0
        self._refuse_until_s = 0.0

    @classmethod
    def open(cls) -> DirectWrites | None:
        calls = _SYSTEM_CALLS.get(platform.machine()) if platform.system() == "Linux" else None
        context = ctypes.c_ulong(0)
        if calls is None or ctypes.CDLL(None).syscall(calls[0], 1, ctypes.byref(context)) != 0:
            return None
        try:
            return cls(calls, context.value)
        except OSError:
            ctypes.CDLL(None).syscall(calls[1], context)
            return None

    def start(self, descriptor: int, offset: int, data: bytes, done: Done) -> bool:
        """Begin to write whole blocks. Return False if that isn't possible now, and nothing was written.

        When the write has ended, `finish` calls `done`, with None if the blocks are durable.
        """
        length = len(data)
        if self._done is not None or length > BUFFER_BYTES or offset % BLOCK_BYTES or length % BLOCK_BYTES:
            return False
        began_s = time.perf_counter()
        if began_s < self._refuse_until_s:
            return False
        self._buffer[:length] = data
        request = self._request
        request.descriptor, request.offset, request.length = descriptor, offset, length
        if self._system_call(*self._submission) != 1:
            return False
        self._done = done
        took_s = time.perf_counter() - began_s
        if took_s > SUBMIT_S_MAX:
            self._note_slow(took_s)
        else:
            self._waited = 0
        return True

    def _note_slow(self, took_s: float) -> None:
        """Find out whether a slow call of io_submit(2) has waited for the disk. If so, `start` refuses for a while."""
        look = select.poll()
        look.register(self.eventfd, select.POLLIN)
        is_over = bool(look.poll(0))
        self._waited = self._waited + 1 if is_over else 0
        if took_s > STALL_S or self._waited >= WAITED_MAX:
            self._waited = 0
            self._refuse_until_s = time.perf_counter() + REFUSE_S

    def finish(self) -> None:
        """Call the `done` of the write that has ended, with None or its error."""
        done, result = self._done, self._wait()
        os.read(self.eventfd, 8)  # resets its counter
        self._done = None
        if done is None:
            return
        if result == self._request.length:
            done(None)
        else:
            number = -result if result < 0 else errno.ENOSPC  # a short write: the next call would tell why
            done(OSError(number, os.strerror(number)))

    def close(self) -> bool:
        """Wait for the write under way, but don't call its `done`. Return whether there was one."""
        was_writing = self._done is not None
        if was_writing:
            self._done = None
            self._wait()
        self._system_call(self._io_destroy, self._context)
        os.close(self.eventfd)
        return was_writing

    def _wait(self) -> int:
        """Wait until the write has ended. Return how many bytes were written, or the error's number as a negative."""
        while self._system_call(*self._reaping) != 1:
            pass  # interrupted by a signal
        return int(self._event.result)
