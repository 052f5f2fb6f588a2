"""Reads a file or pipe as decompressed UTF-8 text, in chunks of bounded size."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterator

from raftkv.cli.files.compression import PART_BYTES_MAX, check_is_text, decompressor_of
from raftkv.cli.files.encodings import Decoder
from raftkv.cli.lines import CHUNK_BYTES

MARK_BYTES = 4
"""The longest magic number or byte-order mark that has to be recognised."""

Read = Callable[[], Awaitable[bytes]]
"""Returns the next bytes of a file, and no bytes at its end. Raises OSError."""


def read_from(descriptor: int, offset: int) -> Read:
    """Return a function that reads a regular file from `offset` on, independently of other readers."""

    async def read() -> bytes:
        nonlocal offset
        data = os.pread(descriptor, CHUNK_BYTES, offset)
        offset += len(data)
        return data

    return read


class Content:
    """Reads the text of one file. `start` has already been read: MARK_BYTES or more, or the whole file.

    `encoding` and `default` are those of `Decoder`, and `decoder` is None until text has been returned.
    """

    def __init__(self, start: bytes, read: Read, encoding: str | None, default: str) -> None:
        self.decoder: Decoder | None = None
        self.file_bytes, self.text_bytes = len(start), 0  # read so far
        self._read = read
        self._encodings = encoding, default
        self._decompressor = decompressor_of(start)
        self._start = bytearray()  # decompressed before there is a decoder
        self._is_over = len(start) < MARK_BYTES
        self._parts = self._texts(start)

    async def read(self) -> bytes:
        """Return the next part of the text, and no bytes at its end. Raises Unreadable, OSError.

        Cancelling it loses nothing.
        """
        while True:
            await asyncio.sleep(0)  # a long file must not delay Ctrl-C
            text = next(self._parts, None)
            if text:
                self.text_bytes += len(text)
                return text
            if text is None:
                if self._is_over:
                    return b""
                data = await self._read()
                self.file_bytes += len(data)
                self._is_over = not data
                self._parts = self._texts(data)

    def _texts(self, data: bytes) -> Iterator[bytes]:
        for part in (data,) if self._decompressor is None else self._decompressor.feed(data):
            yield from self._decoded(part, is_last=False)
        if self._is_over:
            if self._decompressor is not None:
                self._decompressor.end()
            yield from self._decoded(b"", is_last=True)

    def _decoded(self, part: bytes, *, is_last: bool) -> Iterator[bytes]:
        if self.decoder is None:
            self._start += part
            shows_line_ends = b"\n" in self._start or len(self._start) > 2 * PART_BYTES_MAX
            if not is_last and (len(self._start) < MARK_BYTES or not shows_line_ends):
                return
            part = bytes(self._start)
            check_is_text(part)
            self.decoder = Decoder(part, *self._encodings)
        yield from self.decoder.feed(part, is_last=is_last)
