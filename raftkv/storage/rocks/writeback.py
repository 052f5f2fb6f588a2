"""Sends RocksDB's new tables to the device while they are written, rather than all at once when they are synced.

A sync of the log waits for everything that the device was given before it. RocksDB's option against that,
`bytes_per_sync`, has no effect in rocksdict's builds. So a thread watches the directory with inotify(7), and calls
sync_file_range(2) for each table that has grown. It needs the GIL a few times per MiB. The pages stay cached.

Durability never depends on this module. It does nothing on systems other than Linux, or if a call fails.
"""

from __future__ import annotations

import ctypes
import logging
import os
import platform
import struct
import threading
from collections.abc import Iterator
from contextlib import suppress

from raftkv.storage.engine import TABLE_SUFFIX

log = logging.getLogger("raftkv.storage.writeback")

PIECE_BYTES = 256 << 10
"""Only whole pieces are sent, because appending to a page that is being written out may have to wait for it."""
_IN_MODIFY, _IN_IGNORED = 0x2, 0x8000
_SYNC_FILE_RANGE_WRITE = 2
_EVENT = struct.Struct("iIII")
"""`struct inotify_event` without its name: watch, mask, cookie, length of the name."""
_EVENTS_BYTES = 4096


class Writeback:
    """Watches one engine's directory until `close`."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._thread: threading.Thread | None = None
        if platform.system() != "Linux":
            return
        self._libc = ctypes.CDLL(None, use_errno=True)
        self._libc.sync_file_range.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)
        self._events = self._libc.inotify_init1(os.O_CLOEXEC)
        try:
            if self._events >= 0:
                self._watch = self._libc.inotify_add_watch(self._events, os.fsencode(directory), _IN_MODIFY)
            if self._events < 0 or self._watch < 0:
                raise OSError(os.strerror(ctypes.get_errno()))
            self._thread = threading.Thread(target=self._run, name="rocksdb-writeback", daemon=True)
            self._thread.start()
        except (OSError, RuntimeError) as error:
            self._thread = None
            with suppress(OSError):
                os.close(self._events)
            advice = "check the limits in /proc/sys/fs/inotify"
            log.warning("can't watch %s (%s), so flushes may delay writes longer; %s", directory, error, advice)

    def close(self) -> None:
        thread, self._thread = self._thread, None
        if thread is not None:
            self._libc.inotify_rm_watch(self._events, self._watch)  # causes an event, which wakes the thread
            thread.join()
            os.close(self._events)

    def _run(self) -> None:
        while True:
            events = dict(_parse(os.read(self._events, _EVENTS_BYTES)))
            if self._thread is None or events.get("", 0) & _IN_IGNORED:  # closed, or the directory was removed
                return
            for name in events:
                if name.endswith(TABLE_SUFFIX):
                    with suppress(OSError):  # a compaction has already deleted it
                        self._send(f"{self._directory}/{name}")

    def _send(self, path: str) -> None:
        table = os.open(path, os.O_RDONLY)
        try:
            size_bytes = os.fstat(table).st_size // PIECE_BYTES * PIECE_BYTES
            if size_bytes:
                self._libc.sync_file_range(table, 0, size_bytes, _SYNC_FILE_RANGE_WRITE)
        finally:
            os.close(table)


def _parse(data: bytes) -> Iterator[tuple[str, int]]:
    """Yield the file name and the mask of each event. The name is empty for the directory itself."""
    at = 0
    while at < len(data):
        _, mask, _, name_bytes = _EVENT.unpack_from(data, at)
        at += _EVENT.size + name_bytes
        yield os.fsdecode(data[at - name_bytes : at].rstrip(b"\0")), mask
