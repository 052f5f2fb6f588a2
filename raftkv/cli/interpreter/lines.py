"""An asynchronous line reader for standard input that needs no thread.

The event loop signals when a pipe or terminal is readable. Regular files can't be polled, but never block for long.
The descriptor stays in blocking mode, because the parent process shares it.
"""

from __future__ import annotations

import asyncio
import io
import os
import re

CHUNK_BYTES = 64 * 1024
LINE_BYTES_MAX = 8 * 1024 * 1024
"""The longest line that can be read.

Every command fits, even with a value of 1 MiB and a key of 8 KiB in which each byte is written as \\xHH.
"""
START_BYTES = 256
"""How many bytes from the beginning of a line that is too long the error `LineTooLong` holds."""


class LineTooLong(Exception):
    """A line is longer than LINE_BYTES_MAX. `start` is its beginning."""

    def __init__(self, start: bytes) -> None:
        super().__init__(f"a line is longer than {LINE_BYTES_MAX} bytes")
        self.start = start


class LineBuffer:
    """Splits text that arrives in parts into lines.

    `passed_bytes` counts the bytes of all lines that have been returned, and of those that were too long.
    """

    def __init__(self) -> None:
        self.passed_bytes = 0
        self._buffer = bytearray()
        self._searched = 0  # no line end before this position of the buffer
        self._skipping = False  # the buffer begins inside a line that was too long
        self._ended = False

    def feed(self, text: bytes) -> None:
        """Add text that has arrived."""
        self._buffer += text

    def end(self) -> None:
        """Note that nothing more will arrive."""
        self._ended = True

    def next(self) -> bytes | None:
        """Return the next line with its line end; None if it hasn't arrived completely.

        The last line may lack its end; after it, None is returned. Raises LineTooLong; the next call then goes on
        behind that line.
        """
        if self._skipping:
            end = self._buffer.find(b"\n") + 1
            self._skipping = end == 0
            self.pass_over(end or len(self._buffer))
        end = self._buffer.find(b"\n", self._searched) + 1
        if end == 0:
            self._searched = len(self._buffer)
            if self._searched > LINE_BYTES_MAX:
                start = bytes(self._buffer[:START_BYTES])
                self.pass_over(len(self._buffer))
                self._skipping = True
                raise LineTooLong(start)
            if not self._ended or not self._buffer:
                return None
            end = len(self._buffer)  # the last line may lack its end
        line = bytes(self._buffer[:end])
        self.pass_over(end)
        return line

    def complete(self) -> list[bytes]:
        """Return the complete lines without passing them, unless they exceed the limit of one line together."""
        end = 0 if self._skipping else self._buffer.rfind(b"\n", self._searched) + 1
        return io.BytesIO(self._buffer[:end]).readlines() if end <= LINE_BYTES_MAX else []

    def lines_within(self, pattern: re.Pattern[bytes]) -> bytes:
        """Pass and return the complete lines that a match of `pattern` covers."""
        found = pattern.match(self._buffer, 0, self._buffer.rfind(b"\n", self._searched) + 1)
        lines = bytes(self._buffer[: self._buffer.rfind(b"\n", 0, found.end() if found else 0) + 1])
        if lines:
            self.pass_over(len(lines))
        return lines

    def pass_over(self, size_bytes: int) -> None:
        del self._buffer[:size_bytes]
        self._searched = 0
        self.passed_bytes += size_bytes


class Input:
    """Reads a file descriptor as its bytes arrive."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._can_wait = True

    async def read(self) -> bytes:
        """Wait until more of the input arrives, and return it; nothing at its end. Raises OSError."""
        await self._readable()
        return os.read(self._descriptor, CHUNK_BYTES)

    async def _readable(self) -> None:
        if not self._can_wait:
            await asyncio.sleep(0)  # a long file mustn't keep others waiting, such as Ctrl-C
            return
        loop = asyncio.get_running_loop()
        ready: asyncio.Future[None] = loop.create_future()
        try:
            loop.add_reader(self._descriptor, _set, ready)
        except (PermissionError, ValueError, NotImplementedError):
            self._can_wait = False  # a regular file, or /dev/null
            return
        try:
            await ready
        finally:
            loop.remove_reader(self._descriptor)


class LineReader:
    """Reads lines of a file descriptor as they arrive."""

    def __init__(self, descriptor: int) -> None:
        self._input = Input(descriptor)
        self._lines = LineBuffer()
        self._ended = False

    def buffered(self) -> bytes | None:
        """Return the next line without waiting. See `LineBuffer.next`."""
        return self._lines.next()

    async def more(self) -> bool:
        """Wait until more of the input arrives, and read it; `buffered` then returns the lines in it.

        Returns False at the end of the input. Raises OSError.
        """
        if self._ended:
            return False
        chunk = await self._input.read()
        if chunk:
            self._lines.feed(chunk)
        else:
            self._ended = True
            self._lines.end()
        return not self._ended


def _set(ready: asyncio.Future[None]) -> None:
    if not ready.done():
        ready.set_result(None)
