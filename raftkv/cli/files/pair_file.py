"""Reads key-value pairs from a file or pipe in any supported format, encoding and compression.

No record is returned until the checksums of a compressed file are verified and the first chunk is parsed. After that,
records are streamed, and memory use does not depend on the file size.
"""

from __future__ import annotations

import asyncio
import os
import stat
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, suppress

from raftkv.cli.files.compression import Decompressor, decompressor_of
from raftkv.cli.files.content import MARK_BYTES, Content, Read, read_from
from raftkv.cli.files.encodings import RAW
from raftkv.cli.files.recognition import FirstPart, Stated, is_recognisable, needs_more_rows, recognise
from raftkv.cli.files.records import Record, RecordReader, Unreadable
from raftkv.cli.lines import CHUNK_BYTES, LINE_BYTES_MAX, Input

FIRST_PART_BYTES = 1 << 20
"""The first part is longer if its first record is."""
FIRST_PART_S = 0.5
"""So long after the first whole line of a slow pipe, what has arrived is the first part, if it shows the format."""
SPOOLED_BYTES_MAX = 16 << 20
"""A compressed pipe is buffered to verify it: in memory up to this size, and beyond it in a temporary file."""


class PairFile:
    """Reads the pairs of one file, from `from_line` on. Call `open` first, and `close` in any case.

    After `open`, `how` tells the user how the file is read. `size_bytes` is None for a pipe.
    """

    _content: Content
    _reader: RecordReader

    def __init__(self, descriptor: int, stated: Stated, from_line: int = 1) -> None:
        self.how = ""
        self._descriptor = descriptor
        status = os.fstat(descriptor)
        self._is_regular = stat.S_ISREG(status.st_mode)
        self.size_bytes = status.st_size if self._is_regular else None
        self._stated = stated
        self._from_line = from_line
        self._first: list[Record] | None = None
        self._rest = b""  # of a long first part, not yet parsed
        self._is_read = self._is_over = False
        self._temporary = ExitStack()

    @property
    def line(self) -> int:
        """The number of the last line that was looked at."""
        return self._reader.line

    def position_of(self, record: Record) -> int:
        """Return about how far into the file a record ends, in bytes."""
        return self._content.file_bytes * record.end // max(1, self._content.text_bytes)

    async def open(self) -> None:
        """Verify the file, recognise its format, and parse its first part. Raises Unreadable, OSError."""
        read: Read = Input(self._descriptor).read
        start = b""
        while len(start) < MARK_BYTES and (data := await read()):
            start += data
        offset = os.lseek(self._descriptor, 0, os.SEEK_CUR) if self._is_regular else 0
        if (decompressor := decompressor_of(start)) is not None:
            if self._is_regular:
                await _verify(decompressor, start, read_from(self._descriptor, offset))
            else:
                read = await self._spooled(decompressor, start, read)
        self._content = self._content_of(start, read)
        part = await self._first_part()
        whole = _parts(self._content_of(start, read_from(self._descriptor, offset))) if self._is_regular else None
        self._reader, self.how = await recognise(part, self._stated, self._from_line, whole)
        text, self._rest = part.text[: 2 * FIRST_PART_BYTES], part.text[2 * FIRST_PART_BYTES :]
        self._first = list(self._records(text))

    def close(self) -> None:
        """Remove the temporary file, if there is one. The descriptor stays open."""
        self._temporary.close()

    async def more(self) -> Iterator[Record] | None:
        """Wait until more of the file arrives, and return the records in it; None at the end.

        Raises OSError and Unreadable. So does the iterator where a line is no pair, after those before it.
        """
        if self._first is not None:
            first, self._first = self._first, None
            return iter(first)
        if self._is_over:
            return None
        text, self._rest = self._rest, b""
        return self._records(text or await self._read())

    def _records(self, text: bytes) -> Iterator[Record]:
        yield from self._reader.feed(text)
        if self._is_read and not self._rest:
            self._is_over = True
            yield from self._reader.end()

    async def _read(self) -> bytes:
        text = await self._content.read()
        self._is_read = not text
        return text

    def _content_of(self, start: bytes, read: Read) -> Content:
        # With --format tsv, bytes outside ASCII stand for themselves.
        return Content(start, read, self._stated.encoding, RAW if self._stated.form == "tsv" else "utf-8")

    async def _first_part(self) -> FirstPart:
        text = await self._read()
        wanted_bytes = FIRST_PART_BYTES
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as timeout:
                    while len(text) < wanted_bytes and not self._is_read:
                        if timeout.when() is None and b"\n" in text and not self._is_regular:
                            timeout.reschedule(asyncio.get_running_loop().time() + FIRST_PART_S)
                        text += await self._read()
            decoder = self._content.decoder
            assert decoder is not None
            part = FirstPart(text, self._is_read, decoder.has_mark, decoder.line_end)
            if self._is_read or len(text) > LINE_BYTES_MAX:
                return part
            if is_recognisable(text, self._stated) and (
                len(text) >= FIRST_PART_BYTES or not needs_more_rows(part, self._stated, self._from_line)
            ):
                return part
            text += await self._read()
            wanted_bytes = len(text) + FIRST_PART_BYTES

    async def _spooled(self, decompressor: Decompressor, start: bytes, read: Read) -> Read:
        """Verify a compressed pipe to its end, and return a function that reads it again after `start`."""
        import tempfile

        spool = self._temporary.enter_context(tempfile.SpooledTemporaryFile(SPOOLED_BYTES_MAX))  # noqa: SIM115

        async def copy() -> bytes:
            data = await read()
            try:
                spool.write(data)
                spool.flush()
            except OSError as error:
                raise Unreadable(
                    f"can't buffer the compressed input to verify it: {error.strerror}; set TMPDIR, or import a file"
                ) from None
            return data

        async def read_copy() -> bytes:
            return spool.read(CHUNK_BYTES)

        await _verify(decompressor, start, copy)
        spool.seek(0)
        return read_copy


async def _verify(decompressor: Decompressor, data: bytes, read: Read) -> None:
    """Decompress a whole file, which begins with `data`. Raises Unreadable if it is damaged or truncated."""
    while data:
        for _ in decompressor.feed(data):
            await asyncio.sleep(0)  # a long file must not delay Ctrl-C
        data = await read()
    decompressor.end()


async def _parts(content: Content) -> AsyncIterator[bytes]:
    while text := await content.read():
        yield text
