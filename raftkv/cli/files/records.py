"""The types shared by the file readers: records and parse errors."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Any, NamedTuple, Protocol

from raftkv.cli.output.forms import printable
from raftkv.cli.words import show_word
from raftkv.machines.collections.operations import STREAM
from raftkv.protocol.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX

EXPIRES = "expires_unix_ms"
NO_NEWLINE = "no trailing newline: if the file was truncated, this value is incomplete"
NO_VALUE = "skipped: the value is null"


class Part(NamedTuple):
    """The elements from `offset` on of a collection that has `length` of them. `kind` is its type.

    Each element is a flat list, or for a stream an entry, as in the chunks of `machines/collections/copying.py`.
    """

    kind: int
    length: int
    offset: int
    elements: list[list[Any]]
    last_id: bytes | None = None

    @property
    def end(self) -> int:
        return self.offset + len(self.elements)

    @property
    def chunk(self) -> list[Any]:
        """The elements as one chunk. That of a stream's last part ends with its last ID."""
        chunk = list(self.elements if self.kind == STREAM else chain.from_iterable(self.elements))
        return chunk if self.last_id is None or self.end < self.length else [*chunk, [self.last_id, None]]


class Record(NamedTuple):
    """A key and its value as a file has them.

    The record begins on `line`, and with it everything is read that stands on the lines up to `lines_read`. `end` is
    about how many bytes of text have been read by then. `expires_ms` is when the pair expires, in Unix time, or None.
    A `remark` is reported to the user with the line number. If `value` is None nothing is stored, and it says why.
    The record of a collection has a `part`, and an empty `value`. `line` is 0 in a directory and in TOML.
    """

    key: bytes
    value: bytes | None
    line: int
    lines_read: int
    size_bytes: int
    end: int
    expires_ms: int | None = None
    remark: str = ""
    part: Part | None = None

    @property
    def is_continuation(self) -> bool:
        """Whether it adds to the collection of the previous record, instead of replacing its key."""
        return self.part is not None and self.part.offset > 0

    @property
    def place(self) -> str:
        """Where a message says that the record is: its line, or its key if it has no line."""
        return f"line {self.line}" if self.line else f"key {show_word(self.key, 200)}"


class Unreadable(Exception):
    """A file, or one `line` of it, can't be read as pairs; str() says why. Line 0 stands for the whole file."""

    def __init__(self, why: str, line: int = 0) -> None:
        super().__init__(why)
        self.line = line


class Misread(Unreadable):
    """A line of a pipe shows that earlier lines, which are already stored, may have been read in the wrong format."""


class Unwritable(Exception):
    """A format can't represent a pair; str() says why."""


def pair_record(name: str, text: str, line: int) -> Record:
    """Return the record of a pair in a document. Raises Unreadable if it is too large to store."""
    key, value = name.encode("utf-8", "surrogateescape"), text.encode("utf-8", "surrogateescape")
    if len(key) > KEY_BYTES_MAX:
        raise Unreadable(f"the key {excerpt(key)} is larger than {KEY_BYTES_MAX:,} bytes", line)
    if len(value) > VALUE_BYTES_MAX:
        raise Unreadable(f"the value of {excerpt(key)} is larger than {VALUE_BYTES_MAX:,} bytes", line)
    return Record(key, value, line, 0, len(key) + len(value), 0)


def excerpt(text: bytes) -> str:
    """Return the beginning of a text for a message, with backslashes and quotes as the file has them."""
    return printable(text[:60]) + ("…" if len(text) > 60 else "")


class RecordReader(Protocol):
    """Reads records from text in UTF-8 that arrives in parts.

    Both methods yield the records that are complete, and raise Unreadable where a line is none.
    """

    @property
    def line(self) -> int:
        """The number of the last line that has been looked at."""

    def feed(self, text: bytes) -> Iterator[Record]: ...
    def end(self) -> Iterator[Record]: ...
