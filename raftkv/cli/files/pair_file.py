"""Reads the pairs of a file or pipe, whatever its format, encoding and compression.

The first part is read and understood as a whole before any pair of it is given out. From then on pairs are given out as
they arrive, and memory doesn't grow with the file.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

from raftkv.cli.files.compression import Decompressor, decompressor_of
from raftkv.cli.files.encodings import RAW, Decoder
from raftkv.cli.files.recognition import FirstPart, Stated, recognise
from raftkv.cli.files.records import Record, RecordReader
from raftkv.cli.lines import Input

FIRST_PART_BYTES = 1 << 20
FIRST_PART_S = 0.5
"""So long after the first whole line of a slow pipe, what has arrived is the first part."""
_LONGEST_MARK = 4


class PairFile:
    """Reads the pairs of one file, from `from_line` on. First it has to be opened.

    `how` then tells the user how the file is read.
    """

    def __init__(self, descriptor: int, stated: Stated, from_line: int = 1) -> None:
        self.how = ""
        self._bytes_read = 0  # of the file, and of the text in it
        self._text_read = 0
        self._input = Input(descriptor)
        self._stated = stated
        self._from_line = from_line
        self._decompressor: Decompressor | None = None
        self._decoder: Decoder | None = None
        self._start = b""  # what has been unpacked before there is a decoder
        self._reader: RecordReader | None = None
        self._first: list[Record] | None = None
        self._is_over = False

    @property
    def line(self) -> int:
        """The number of the last line that was looked at."""
        return 0 if self._reader is None else self._reader.line

    def position_of(self, record: Record) -> int:
        """Return about how far into the file a record ends, in bytes."""
        return self._bytes_read * record.end // max(1, self._text_read)

    async def open(self) -> None:
        """Read the first part, recognise the file's format, and check all pairs in it. Raises Unreadable, OSError."""
        start = b""
        while len(start) < _LONGEST_MARK and not self._is_over:
            start += await self._read()
        self._decompressor = decompressor_of(start)
        text = b"".join(self._texts(start))
        deadline_s: float | None = None
        while len(text) < FIRST_PART_BYTES and not self._is_over:
            if deadline_s is None and b"\n" in text:
                deadline_s = asyncio.get_running_loop().time() + FIRST_PART_S
            try:
                async with asyncio.timeout_at(deadline_s):
                    data = await self._read()
            except TimeoutError:
                break
            text += b"".join(self._texts(data))
        has_mark = self._decoder is not None and self._decoder.has_mark
        part = FirstPart(text, self._is_over, has_mark)
        self._reader, self.how = recognise(part, self._stated, self._from_line)
        self._first = list(self._reader.feed(text))
        if self._is_over:
            self._first += self._reader.end()

    async def more(self) -> Iterator[Record] | None:
        """Wait until more of the file arrives, and return the pairs in it; None at the end.

        Raises OSError. The iterator raises Unreadable where a line is no pair, after those before it.
        """
        assert self._reader is not None
        if self._first is not None:
            first, self._first = self._first, None
            return iter(first)
        return None if self._is_over else self._records(await self._read(), self._reader)

    async def _read(self) -> bytes:
        data = await self._input.read()
        self._bytes_read += len(data)
        self._is_over = not data
        return data

    def _records(self, data: bytes, reader: RecordReader) -> Iterator[Record]:
        for text in self._texts(data):
            yield from reader.feed(text)
        if self._is_over:
            yield from reader.end()

    def _texts(self, data: bytes) -> Iterator[bytes]:
        """Yield the text that the next bytes of the file give, unpacked and as UTF-8."""
        for part in (data,) if self._decompressor is None else self._decompressor.feed(data):
            yield from self._decoded(part, is_last=False)
        if self._is_over:
            if self._decompressor is not None:
                self._decompressor.end()
            yield from self._decoded(b"", is_last=True)

    def _decoded(self, part: bytes, *, is_last: bool) -> Iterator[bytes]:
        if self._decoder is None:
            self._start += part
            if len(self._start) < _LONGEST_MARK and not is_last:
                return
            # Whoever says tsv means what it always was: bytes outside ASCII stand for themselves.
            default = RAW if self._stated.form == "tsv" else "utf-8"
            self._decoder, part = Decoder(self._start, self._stated.encoding, default), self._start
        for text in self._decoder.feed(part, is_last=is_last):
            self._text_read += len(text)
            yield text
