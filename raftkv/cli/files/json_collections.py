"""Collections in JSON Lines. A collection takes one line, or several consecutive ones:

    {"key": "jobs", "type": "list", "length": 3, "offset": 0, "elements": ["a", "b"]}
    {"key": "jobs", "type": "list", "length": 3, "offset": 2, "elements": ["c"]}

`length` is that of the whole collection, so missing lines are noticed. An element of a hash is [field, value], of a
sorted set [member, score], and of a stream [id, [field, value, …]]. A stream also has `last_id`. Bytes and the expiry
time are as in `json_pairs`. There is no member `value`, so no reader takes a line for a string.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from raftkv.cli.files.records import EXPIRES, Part, Record, Unreadable, excerpt
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.output.forms import json_bytes, json_score
from raftkv.cli.output.results import count
from raftkv.machines.collections.operations import HASH, LIST, SET, SORTED_SET, STREAM, TYPE_NAMES

if TYPE_CHECKING:
    from raftkv.client.collections import Contents

LINE_ELEMENTS = 1_000
LINE_CHARS = 256 * 1024
"""A line ends after so many elements, or their size."""

_SHAPES = {
    HASH: "[field, value]",
    LIST: "a string",
    SET: "a string",
    SORTED_SET: '[member, score], with a number, "inf" or "-inf" as the score',
    STREAM: '["MS-SEQ", [field, value, …]]',
}
_ID = re.compile(r"([0-9]{1,20})-([0-9]{1,20})")


def id_text(entry_id: bytes) -> str:
    """Return the ID of a stream entry as Redis prints it."""
    return f"{int.from_bytes(entry_id[:8])}-{int.from_bytes(entry_id[8:])}"


def elements_in(kind: int, chunk: list[Any]) -> Iterator[Any]:
    """Iterate over a chunk: over its pairs for a hash or sorted set, and otherwise over its items."""
    return zip(chunk[::2], chunk[1::2], strict=True) if kind in (HASH, SORTED_SET) else iter(chunk)


def summary_of(part: Part) -> str:
    return f"({TYPE_NAMES[part.kind]}, {count(part.length, 'element')})"


# ---- writing


async def encode_collection(key: bytes, contents: Contents, expires_ms: int | None) -> AsyncIterator[bytes]:
    """Yield the lines of a collection. Raise what reading it raises."""
    kind = contents.found.kind
    head: dict[str, Any] = {"key": json_bytes(key), "type": TYPE_NAMES[kind], "length": contents.length, "offset": 0}
    if contents.last_id is not None:
        head["last_id"] = id_text(contents.last_id)
    if expires_ms is not None:
        head[EXPIRES] = expires_ms
    texts: list[str] = []
    size_chars = 0

    def line() -> bytes:
        return f'{_dumps(head)[:-1]}, "elements": [{", ".join(texts)}]}}'.encode()

    async for chunk in contents.chunks:
        for element in elements_in(kind, chunk):
            if len(texts) == LINE_ELEMENTS or size_chars >= LINE_CHARS:
                yield line()
                head["offset"] += len(texts)
                texts, size_chars = [], 0
            texts.append(_dumps([id_text(element[0]), _to_json(element[1])] if kind == STREAM else _to_json(element)))
            size_chars += len(texts[-1])
    yield line()


_dumps = json.JSONEncoder(ensure_ascii=False).encode


def _to_json(item: Any) -> Any:
    if type(item) is not bytes:
        return json_score(item) if type(item) is float else [_to_json(each) for each in item]
    value = json_bytes(item)
    if len(item) > LINE_CHARS and len(_dumps(value)) > 2 * len(item):  # escapes could exceed Import's line limit
        return {"b64": base64.b64encode(item).decode()}
    return value


# ---- reading


def is_collection(found: Any) -> bool:
    """Whether a JSON value is meant as a line of a collection."""
    if type(found) is not dict or "value" in found:
        return False
    return "key" in found and "elements" in found and ("type" in found or "offset" in found)


def part_in(found: dict[str, Any]) -> Part:
    """Validate a line, whose numbers are floats. Without `length` and `offset` it is the whole collection."""
    if found.get("type") not in TYPE_NAMES[1:]:
        raise Unreadable(f'"type" is not one of {", ".join(TYPE_NAMES[1:])}: {_shown(found.get("type"))}')
    kind, items = TYPE_NAMES.index(found["type"]), found["elements"]
    if type(items) is not list:
        raise Unreadable(f'"elements" is not an array: {_shown(items)}')
    if ("length" in found) != ("offset" in found):
        raise Unreadable('a collection needs both "length" and "offset", or neither')
    length, offset = _number_in(found, "length", len(items)), _number_in(found, "offset", 0)
    if offset + len(items) > length:
        raise Unreadable(f'there are more elements than "length" says: {offset + len(items)} instead of {length}')
    if not items and (kind != STREAM or length):
        raise Unreadable('"elements" is empty, which only those of an empty stream may be')
    last_id = None
    if kind == STREAM and ("last_id" in found or not items):
        try:
            last_id = id_of(found.get("last_id", "0-0"))
        except (TypeError, ValueError, OverflowError):
            raise Unreadable(f'"last_id" is not an ID such as "1700000000000-0": {_shown(found["last_id"])}') from None
    return Part(kind, length, offset, [_element_of(kind, item) for item in items], last_id)


def _number_in(found: dict[str, Any], name: str, default: int) -> int:
    number = found.get(name, float(default))
    if type(number) is not float or not number.is_integer() or number < 0:
        raise Unreadable(f'"{name}" is not a number of elements: {_shown(number)}')
    return int(number)


def _element_of(kind: int, item: Any) -> list[Any]:
    with suppress(TypeError, ValueError, OverflowError):
        if kind in (LIST, SET):
            return [_bytes_of(item)]
        first, second = item if type(item) is list else [None, None]
        if kind == HASH:
            return [_bytes_of(first), _bytes_of(second)]
        if kind == SORTED_SET and (type(second) is float or second in ("inf", "+inf", "-inf")):
            return [_bytes_of(first), score_of(second)]
        if kind == STREAM and type(second) is list and second and len(second) % 2 == 0:
            return [id_of(first), [_bytes_of(each) for each in second]]
    raise Unreadable(
        f"an element of a {TYPE_NAMES[kind]} is not {_SHAPES[kind]}: {_shown(item)}; "
        'write text and numbers in quotes, and binary data as {"b64": "…"}'
    )


def _bytes_of(item: Any) -> bytes:
    is_binary = type(item) is dict and list(item) == ["b64"]
    return base64.b64decode(item["b64"], validate=True) if is_binary else str.encode(item)


def score_of(number: float | str | bytes) -> float:
    """Return a score as a sorted set stores it: -0.0 becomes 0.0."""
    return float(number) + 0.0


def id_of(text: Any) -> bytes:
    match = _ID.fullmatch(text)
    if match is None:
        raise ValueError(text)
    return int(match[1]).to_bytes(8) + int(match[2]).to_bytes(8)


def _shown(value: Any) -> str:
    return excerpt(_dumps(value).encode(errors="replace"))


class Continuity:
    """Checks that the lines of each collection are complete and in order. Both methods raise Unreadable."""

    def __init__(self) -> None:
        self._open: tuple[bytes, Part] | None = None
        """The key and the latest part of a collection that has more lines."""
        self._first_line = 0
        self._entry_id = b""

    def check(self, record: Record) -> Record:
        """Return the record. Until a collection is complete, an import can only resume at its first line."""
        part = record.part
        if part is None or not part.offset:
            # An interrupted export that was resumed has the beginning of a collection, and then all of it.
            if self._open is not None and record.key != self._open[0]:
                self.end(record.line)
            self._open, self._first_line, self._entry_id = None, record.line, bytes(16)
        elif self._open is None:
            raise Unreadable(
                f"this line continues the {TYPE_NAMES[part.kind]} {show_word(record.key)} at element {part.offset}, "
                'but its earlier lines are missing; start at its line with "offset": 0',
                record.line,
            )
        else:
            key, before = self._open
            if (record.key, part.kind, part.length, part.offset) != (key, before.kind, before.length, before.end):
                self.end(record.line)
        if part is None:
            return record
        if part.kind == STREAM:
            self._check_ids(part, record.line)
        self._open = (record.key, part) if part.end < part.length else None
        return record if self._open is None else record._replace(lines_read=self._first_line - 1)

    def end(self, line: int) -> None:
        """Check that no collection is incomplete before `line`."""
        if self._open is not None:
            key, part = self._open
            raise Unreadable(
                f"the {TYPE_NAMES[part.kind]} {show_word(key)} from line {self._first_line} is incomplete, with "
                f"{part.end} of {part.length} elements: the file is truncated, or lines are missing or out of order",
                line,
            )

    def _check_ids(self, part: Part, line: int) -> None:
        for entry_id, _ in part.elements:
            if entry_id <= self._entry_id:
                raise Unreadable(f"the ID {id_text(entry_id)} is not above {id_text(self._entry_id)}", line)
            self._entry_id = entry_id
        if part.last_id is not None and part.last_id < self._entry_id:
            raise Unreadable(f'"last_id" is below the ID {id_text(self._entry_id)}', line)
