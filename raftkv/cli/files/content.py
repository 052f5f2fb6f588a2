"""Reads a file or pipe as decompressed UTF-8 text, in chunks of bounded size."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import IO

from raftkv.cli.files.compression import Compression, check_is_text, decompressed
from raftkv.cli.files.encodings import Decoder
from raftkv.cli.interpreter.lines import CHUNK_BYTES

MARK_BYTES = 4
"""The longest magic number or byte-order mark that has to be recognised."""
FIRST_LINE_BYTES_MAX = 2 << 20
"""How far to look for a line feed before concluding that carriage returns end the lines."""

Read = Callable[[], Awaitable[bytes]]
"""Returns the next bytes of a file, and no bytes at its end. Raises OSError and Unreadable."""


def read_from(file: IO[bytes], compression: Compression | None) -> Read:
    """Return a function that reads and decompresses `file`, which must not be a pipe, from its current position."""
    parts = decompressed(file, compression) if compression else iter(partial(file.read, CHUNK_BYTES), b"")

    async def read() -> bytes:
        await asyncio.sleep(0)  # a long file must not delay Ctrl-C
        return next(parts, b"")

    return read


class Content:
    """Reads the text of one file. `start` has already been read: MARK_BYTES or more, or the whole file.

    `encoding` and `default` are those of `Decoder`, and `decoder` is None until text has been returned.
    """

    def __init__(self, start: bytes, read: Read, encoding: str | None, default: str) -> None:
        self.decoder: Decoder | None = None
        self.text_bytes = 0  # returned so far
        self._read = read
        self._encodings = encoding, default
        self._start = bytearray()  # read before there is a decoder
        self._is_over = len(start) < MARK_BYTES
        self._parts = self._decoded(start)

    async def read(self) -> bytes:
        """Return the next part of the text, and no bytes at its end. Raises Unreadable, OSError.

        Cancelling it loses nothing.
        """
        while not (text := next(filter(None, self._parts), b"")) and not self._is_over:
            data = await self._read()
            self._is_over = not data
            self._parts = self._decoded(data)
        self.text_bytes += len(text)
        return text

    def _decoded(self, data: bytes) -> Iterator[bytes]:
        if self.decoder is None:
            self._start += data
            if not self._is_over and b"\n" not in data and len(self._start) <= FIRST_LINE_BYTES_MAX:
                return
            data = bytes(self._start)
            check_is_text(data)
            self.decoder = Decoder(data, *self._encodings)
        yield from self.decoder.feed(data, is_last=self._is_over)
