"""The types shared by the file readers: records and parse errors."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import chain
from typing import Any, NamedTuple, Protocol

from raftkv.cli.interpreter.words import show_word
from raftkv.cli.output.forms import printable
from raftkv.machines.collections.operations import STREAM
from raftkv.protocol.errors import TooLarge
from raftkv.protocol.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX

EXPIRES = "expires_unix_ms"
NO_VALUE = "skipped: the value is null"
AN_ELEMENT = "an element"
ENTRY_BYTES_MAX = VALUE_BYTES_MAX + 1_024
ENTRY_STRINGS_MAX = 130_000
"""What `decode_operations` accepts as the fields and values of one stream entry."""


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

    A `refusal` says why the key can't be stored as it is; if there is a `value`, that much of it can. The first
    `database_bytes` of the key name its Redis database.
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
    refusal: str = ""
    database_bytes: int = 0

    @property
    def is_continuation(self) -> bool:
        """Whether it adds to the collection of the previous record, instead of replacing its key."""
        return self.part is not None and self.part.offset > 0

    @property
    def place(self) -> str:
        """How a message names the record: by its line, if it has one, and its key."""
        database = re.sub(rb"\D", b"", self.key[: self.database_bytes]).decode()
        key = f"key {show_word(self.key[self.database_bytes :], 200)}{database and f' (db {database})'}"
        return f"line {self.line}: {key}" if self.line else key

    def oversize(self) -> str:
        """Return which size limit the record exceeds, or an empty string."""
        if len(self.key) > KEY_BYTES_MAX:
            return too_large("the key", len(self.key), KEY_BYTES_MAX)
        if len(self.value or b"") > VALUE_BYTES_MAX:
            return too_large("the value")
        if self.part is None or 4 * self.size_bytes <= VALUE_BYTES_MAX:  # JSON's size counts characters
            return ""
        if self.part.kind != STREAM:
            sizes = [len(item) for element in self.part.elements for item in element if type(item) is bytes]
            return too_large(AN_ELEMENT, max(sizes)) if max(sizes, default=0) > VALUE_BYTES_MAX else ""
        for _, fields in self.part.elements:
            if len(fields) > ENTRY_STRINGS_MAX:
                return f"an entry has more than {ENTRY_STRINGS_MAX // 2:,} fields"
            if max(map(len, fields)) > VALUE_BYTES_MAX or sum(map(len, fields)) + len(fields) > ENTRY_BYTES_MAX:
                return too_large("an entry", sum(map(len, fields)))
        return ""


class Unreadable(Exception):
    """A file, or one `line` of it, can't be read as pairs; str() says why. Line 0 stands for the whole file."""

    def __init__(self, why: str, line: int = 0) -> None:
        super().__init__(why)
        self.line = line


class Unsupported(Unreadable):
    """The source is well-formed, but the cluster can't store a record, or the source's server refuses a request."""


class Incomplete(Unreadable):
    """The source is known to lack keys, or to be out of date."""


class Unavailable(Unreadable):
    """The source's server doesn't answer."""


class Unwritable(Exception):
    """A format can't represent a pair; str() says why."""


def too_large(what: str, size_bytes: int = 0, limit: int = VALUE_BYTES_MAX) -> str:
    return f"{what} is larger than {limit:,} bytes" + (f" (it has {size_bytes:,})" if size_bytes else "")


def check_keys(number: int, keys_max: float) -> None:
    """Raise TooLarge if a source has more keys than the transaction that is to write it."""
    if number > keys_max:
        raise TooLarge("the number of the transaction's keys", int(keys_max))


def pair_record(name: str, text: str, line: int) -> Record:
    """Return the record of a pair in a document."""
    key, value = name.encode("utf-8", "surrogateescape"), text.encode("utf-8", "surrogateescape")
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
