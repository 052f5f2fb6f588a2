"""Writes log lines from a dedicated thread, so that the daemon never blocks on standard error or the audit log.

Either may be an unread pipe, a stopped terminal, or a file on a stalled or full disk. Lines are then buffered
up to a limit. Further lines are dropped, and the log reports their number at the gap. The descriptor is not set to
non-blocking mode, because that would affect every process that shares it.
"""

from __future__ import annotations

import os
import select
import threading
from collections import deque
from collections.abc import Callable

WAITING_BYTES_MAX = 1 << 20
"""How many bytes of lines may wait to be written. Lines beyond that are lost."""


class LogWriter:
    """Writes to one descriptor. `notice(count)` makes the line that says that `count` lines are missing; it must not
    log anything.

    `descriptor` may be a function, which the thread calls before each write. If it raises OSError, the line is lost.
    """

    def __init__(
        self,
        descriptor: int | Callable[[], int],
        notice: Callable[[int], str],
        waiting_bytes_max: int = WAITING_BYTES_MAX,
    ) -> None:
        self.lost = 0
        """The number of lines that could not be written since the start."""
        self._descriptor = descriptor
        self._notice = notice
        self._waiting_bytes_max = waiting_bytes_max
        self._lines: deque[bytes | int] = deque()
        """The waiting lines. A number stands for that many lines which found no room."""
        self._waiting_bytes = 0
        self._changed = threading.Condition()
        self._is_writing = False
        self._unsaid = 0
        """The number of lost lines that the log doesn't mention yet."""
        self._is_torn = False
        """Whether only a part of the last line was written, so that the next one has to begin with a line end."""
        threading.Thread(target=self._run, name="log", daemon=True).start()

    def write(self, line: str, *, last: bool = False) -> None:
        """Queue `line`, which must end with a line end, to be written.

        There is always room for a line with `last`, which is meant for the reason why the process ends.
        """
        data = line.encode("utf-8", "backslashreplace")
        with self._changed:
            lines = self._lines
            gap = 0
            if lines and isinstance(lines[-1], int):
                gap = lines[-1]
                lines.pop()
            # After lost lines, wait until half of the room is free. Otherwise every other line would be a notice.
            room = self._waiting_bytes_max // (2 if gap else 1) - self._waiting_bytes
            if last or len(data) <= room or not lines:
                lines.extend((gap, data) if gap else (data,))
                self._waiting_bytes += len(data)
            else:
                lines.append(gap + 1)
                self.lost += 1
            self._changed.notify_all()

    def flush(self, timeout_s: float) -> bool:
        """Wait until all lines are written or lost, but at most `timeout_s`. Return whether they are."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._lines and not self._is_writing, timeout_s)

    # ---- the thread

    def _run(self) -> None:
        while True:
            with self._changed:
                self._is_writing = False
                self._changed.notify_all()
                self._changed.wait_for(lambda: bool(self._lines))
                self._is_writing = True
                line = self._lines.popleft()
                if isinstance(line, int):
                    self._unsaid += line
                    line = b""
                self._waiting_bytes -= len(line)
            notice = self._notice(self._unsaid).encode() if self._unsaid else b""
            if self._write(notice + line):
                self._unsaid = 0
            elif line:
                self._unsaid += 1
                with self._changed:
                    self.lost += 1

    def _write(self, data: bytes) -> bool:
        """Write all of `data`, however long that takes. Return False if it can't be written."""
        if self._is_torn:
            data = b"\n" + data
        left = data
        try:
            descriptor = self._descriptor if isinstance(self._descriptor, int) else self._descriptor()
        except OSError:
            return False
        while left:
            try:
                left = left[os.write(descriptor, left) :]
            except BlockingIOError:  # the descriptor is non-blocking, perhaps because of a process that shares it
                poll = select.poll()
                poll.register(descriptor, select.POLLOUT)
                poll.poll()
            except OSError:
                self._is_torn = self._is_torn or len(left) < len(data)
                return False
        self._is_torn = False
        return True
