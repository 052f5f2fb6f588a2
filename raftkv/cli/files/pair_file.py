"""Reads key-value pairs from a file or pipe in any supported format, encoding and compression.

No record is returned until the checksums of a compressed file are verified and the first chunk is parsed. After that,
records are streamed, and memory use does not depend on the file size. A configuration file is parsed whole instead.
"""

from __future__ import annotations

import asyncio
import os
import stat
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, suppress
from typing import IO

from raftkv.cli.files.compression import Compression, compression_of
from raftkv.cli.files.content import MARK_BYTES, Content, Read, read_from
from raftkv.cli.files.documents import DOCUMENTS, DocumentRecords
from raftkv.cli.files.encodings import RAW
from raftkv.cli.files.framing import Framing, begins_export
from raftkv.cli.files.recognition import FirstPart, Stated, is_recognisable, needs_more_rows, recognise
from raftkv.cli.files.records import Record, RecordReader, Unreadable
from raftkv.cli.files.tables import TableRecords
from raftkv.cli.lines import LINE_BYTES_MAX, Input

FIRST_PART_BYTES = 1 << 20
"""The first part is longer if its first record is."""
FIRST_PART_S = 0.5
"""So long after the first whole line of a slow pipe, what has arrived is the first part, if it shows the format."""
SPOOLED_BYTES_MAX = 16 << 20
"""A compressed pipe is buffered to verify it: in memory up to this size, and beyond it in a temporary file."""


class PairFile:
    """Reads the pairs of one file, from `from_line` on. Call `open` first, and `close` in any case.

    After `open`, `how` tells the user how the file is read. `size_bytes` is None for a pipe. `known` has the
    records whose sizes must be checked before anything is stored.

    `named` is the format that the file's name suggests. It applies only if detection refuses the file, because scripts
    rely on what detection reads. With `is_strict`, a file that the two read differently is refused.
    """

    database = None
    has_distinct_keys = False
    _file: IO[bytes]
    _content: Content
    _reader: RecordReader

    def __init__(
        self, descriptor: int, stated: Stated, from_line: int = 1, named: str | None = None, *, is_strict: bool = False
    ) -> None:
        self.how = ""
        self.is_resumable = True
        self.known: list[Record] = []
        self._named = None if stated.form or stated.is_table else named
        self._is_strict = is_strict
        self._descriptor = descriptor
        status = os.fstat(descriptor)
        self._is_regular = stat.S_ISREG(status.st_mode)
        self.size_bytes = status.st_size if self._is_regular else None
        self._offset = os.lseek(descriptor, 0, os.SEEK_CUR) if self._is_regular else 0
        self._compression: Compression | None = None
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
        if begins_export(part.text):
            self._named = None
            if self._is_regular or self._compression:
                await self._check_framing()
        elif not self._stated.form and part.is_whole and not part.lines():
            raise Unreadable("the input is empty, as after a failed export: if that is intended, specify --format")
        elif self._stated.form in DOCUMENTS:
            await self._open_document(self._stated.form, part.text)
            return
        try:
            self._reader, self.how = await self._recognise(part)
            text, self._rest = part.text[: 2 * FIRST_PART_BYTES], part.text[2 * FIRST_PART_BYTES :]
            self._first = list(self._records(text))
        except Unreadable as refusal:
            if self._named is None:
                if form := self._document_form(part):
                    raise Unreadable(f"{refusal}; --format {form} can read this file", refusal.line) from None
                raise
            try:
                await self._open_document(self._named, part.text)
            except Unreadable as error:
                raise Unreadable(f"{error} (the file's name selected --format {self._named})", error.line) from None
        else:
            if self._named is not None:
                self._report_name(self._named, part, self._first)
            elif self._is_strict and type(self._reader) is TableRecords and (form := self._document_form(part)):
                raise Unreadable(f"the file can be read as csv and as {form}: specify --format")

    async def _check_framing(self) -> None:
        """Refuse a truncated export before anything is stored. This only counts its lines."""
        position, framing = self._file.tell(), Framing()
        async for text in self._whole_text():
            for _ in framing.feed(text):
                pass
        framing.end()
        self._file.seek(position)

    async def _recognise(self, part: FirstPart) -> tuple[RecordReader, str]:
        """Detection may read a regular file once more, to its end."""
        if not self._is_regular:
            return await recognise(part, self._stated, self._from_line)
        position = self._file.tell()
        try:
            return await recognise(part, self._stated, self._from_line, self._whole_text())
        finally:
            self._file.seek(position)

    async def _whole_text(self) -> AsyncIterator[bytes]:
        read = self._rewound()
        content = self._content_of(await read(), read)
        while text := await content.read():
            yield text

    def _rewound(self) -> Read:
        self._file.seek(self._offset)
        return read_from(self._file, self._compression)

    def _document_form(self, part: FirstPart) -> str | None:
        """Return a format of configuration files that can read the text, unless the user has stated another."""
        is_stated = self._stated.form or self._stated.is_table
        return None if is_stated else next((form for form in DOCUMENTS if _pairs_as(form, part)), None)

    async def _open_document(self, form: str, text: bytes) -> None:
        if self._stated.is_table:
            raise Unreadable(f"--format {form} has no header or selectable columns: omit those options")
        if self._from_line > 1:
            raise Unreadable(f"{form} files are read whole: omit --from-line")
        self._reader, self.how = DocumentRecords(form), DOCUMENTS[form]
        self._reader.feed(text)
        while not self._is_read:
            self._reader.feed(await self._read())
        self._first = self.known = list(self._reader.end())
        self._is_over, self.is_resumable, self.size_bytes = True, False, None

    def _report_name(self, named: str, part: FirstPart, detected: list[Record]) -> None:
        """Tell the user that the file is not read as its name suggests, unless that would give the same pairs."""
        if _pairs_as(named, part) == [record[:2] for record in detected]:
            return
        if self._is_strict:
            raise Unreadable(f"the file is named like {named}, but reads as {self.how.split(';')[0]}: specify --format")
        self.how += f"; NOT read as {named}, despite its name: --format {named} does that"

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


def _pairs_as(form: str, part: FirstPart) -> list[tuple[bytes, bytes | None]] | None:
    """Return the pairs in the complete lines of a configuration file; None if they aren't valid in this format."""
    document = DocumentRecords(form)
    try:
        document.feed(part.text if part.is_whole else part.text[: part.text.rfind(b"\n") + 1])
        return [record[:2] for record in document.end()]
    except Unreadable:
        return None
