"""Reads key-value pairs from a file or pipe in any supported format, encoding and compression.

No record is returned until the checksums of a compressed file are verified and the first part is parsed. After that,
records are streamed, and memory use does not depend on the file size. A configuration file is parsed whole instead.
The first part depends only on the content, never on how fast a pipe delivers it.
"""

from __future__ import annotations

import math
import os
import re
import stat
from collections.abc import Iterator
from contextlib import ExitStack
from typing import IO

from raftkv.cli.files.compression import Compression, compression_of
from raftkv.cli.files.content import MARK_BYTES, Content, Read, read_from
from raftkv.cli.files.documents import DocumentRecords
from raftkv.cli.files.encodings import RAW
from raftkv.cli.files.framing import ExportRecords, Framing
from raftkv.cli.files.recognition import FirstPart, Stated, form_named, is_recognisable, recognise
from raftkv.cli.files.records import Record, RecordReader, Unreadable
from raftkv.cli.interpreter.lines import LINE_BYTES_MAX, Input

FIRST_PART_BYTES = 1 << 20
"""The first part is a multiple of this if its first record is longer."""
STREAMED_FORMATS = ("tsv", "text", "scan", "jsonl")
"""With one of these as --format, the first part of a pipe is its first line, so records are returned as they arrive."""
SPOOLED_BYTES_MAX = 16 << 20
"""A compressed pipe is buffered to verify it: in memory up to this size, and beyond it in a temporary file."""
_FIRST_LINE = re.compile(rb"\s*+[^\n]*\n")


class PairFile:
    """Reads the pairs of one file, from `from_line` on. Call `open` first, and `close` in any case.

    After `open`, `how` tells the user how the file is read. `size_bytes` is None for a pipe. `known` has the
    records whose sizes must be checked before anything is stored.

    `path` is None for standard input. The file `has_known_end` if a truncated one is refused, or if it is a
    configuration file on disk, which no interrupted program is likely to have written.
    """

    database = None
    keys_max = math.inf
    """A configuration file with more keys raises TooLarge before all of it is parsed."""
    has_distinct_keys = False
    _file: IO[bytes]
    _content: Content
    _reader: RecordReader

    def __init__(self, descriptor: int, stated: Stated, from_line: int = 1, path: bytes | None = None) -> None:
        self.how = ""
        self.is_resumable = True
        self.known: list[Record] = []
        self.has_known_end = False
        self._path = path
        self._descriptor = descriptor
        status = os.fstat(descriptor)
        self._is_regular = stat.S_ISREG(status.st_mode)
        self.size_bytes = status.st_size if self._is_regular else None
        self._offset = os.lseek(descriptor, 0, os.SEEK_CUR) if self._is_regular else 0
        self._compression: Compression | None = None
        self._stated = stated
        self._from_line = from_line
        self._first: list[Record] | None = None
        self._rest = b""  # read, but not yet parsed
        self._is_read = self._is_over = False
        self._temporary = ExitStack()

    @property
    def line(self) -> int:
        """The number of the last line that was looked at."""
        return self._reader.line

    def position_of(self, record: Record) -> int:
        """Return about how far into the file a record ends, in bytes; 0 for a pipe."""
        file_bytes = self._file.tell() - self._offset if self._is_regular else 0
        return file_bytes * record.end // max(1, self._content.text_bytes)

    async def open(self) -> None:
        """Verify the file, recognise its format, and parse its first part. Raises Unreadable, OSError."""
        read: Read = Input(self._descriptor).read
        start = b""
        while len(start) < MARK_BYTES and (data := await read()):
            start += data
        self._compression = compression_of(start)
        if self._is_regular or self._compression:
            self._file = await self._seekable(start, read)
            if self._compression:
                verify = self._rewound()
                while await verify():
                    pass
            read = self._rewound()
            start = await read()
        self._content = self._content_of(start, read)
        part = await self._first_part()
        named = None if self._path is None else form_named(self._path)
        self._reader, self.how, self.has_known_end = recognise(part, self._stated, self._from_line, named)
        if isinstance(self._reader, ExportRecords) and (self._is_regular or self._compression):
            await self._check_framing()
        if isinstance(self._reader, DocumentRecords):
            self._reader.keys_max = self.keys_max
        text, self._rest = part.text[: 2 * FIRST_PART_BYTES], part.text[2 * FIRST_PART_BYTES :] + self._rest
        try:
            self._first = list(self._records(text))
            if isinstance(self._reader, DocumentRecords):
                await self._read_document()
        except Unreadable as error:
            if self._stated.form or not isinstance(self._reader, DocumentRecords):
                raise
            raise Unreadable(f"{error} (the file's name selected --format {named})", error.line) from None

    async def _check_framing(self) -> None:
        """Refuse a truncated export before anything is stored. This only counts its lines."""
        position, framing = self._file.tell(), Framing()
        read = self._rewound()
        content = self._content_of(await read(), read)
        while text := await content.read():
            for _ in framing.feed(text):
                pass
        framing.end()
        self._file.seek(position)

    async def _read_document(self) -> None:
        while (records := await self.more()) is not None:
            self.known += records
        self._first, self.is_resumable, self.size_bytes = self.known, False, None
        self.has_known_end = self._is_regular and self._path is not None

    def _rewound(self) -> Read:
        self._file.seek(self._offset)
        return read_from(self._file, self._compression)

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
        """Read the first part, and leave what has arrived beyond it in `_rest`."""
        is_streamed = self._stated.form in STREAMED_FORMATS and not (self._is_regular or self._compression)
        text, size_bytes = bytearray(await self._read()), FIRST_PART_BYTES
        while True:
            if is_streamed and (line := _FIRST_LINE.match(text)):
                size_bytes = line.end()
                break
            if len(text) > size_bytes:
                if size_bytes > LINE_BYTES_MAX or is_recognisable(bytes(text[:size_bytes]), self._stated):
                    break
                size_bytes += FIRST_PART_BYTES
            elif self._is_read:
                break
            else:
                text += await self._read()
        self._rest, decoder = bytes(text[size_bytes:]), self._content.decoder
        assert decoder is not None
        return FirstPart(bytes(text[:size_bytes]), self._is_read, decoder.line_end)

    async def _seekable(self, data: bytes, read: Read) -> IO[bytes]:
        """Return the regular file, or a temporary copy of the pipe, of which `data` has already been read."""
        if self._is_regular:
            return self._temporary.enter_context(os.fdopen(self._descriptor, "rb", closefd=False))
        import tempfile

        spool = self._temporary.enter_context(tempfile.SpooledTemporaryFile(SPOOLED_BYTES_MAX))  # noqa: SIM115
        while data:
            try:
                spool.write(data)
                spool.flush()
            except OSError as error:
                raise Unreadable(
                    f"can't buffer the compressed input to verify it: {error.strerror}; set TMPDIR, or import a file"
                ) from None
            data = await read()
        return spool
