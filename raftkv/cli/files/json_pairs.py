"""Key-value pairs in JSON: a sequence of objects, an array of objects, or one object with a member for each key.

Export and `-o json` write JSON Lines: `{"key": …, "value": …}`. UTF-8 data is a string, and other data is
`{"b64": "…"}`. `expires_unix_ms` is the expiry time. Other members are ignored. `json_collections` describes the
lines of collections.

Numbers, booleans, arrays and objects in other programs' files are stored as their JSON source text. Null means that
there is no value. `stores` decodes the exports of other key-value stores.
"""

from __future__ import annotations

import base64
import binascii
import codecs
import json
import re
from collections.abc import Callable, Generator, Iterator
from enum import Enum
from typing import Any

from msgspec import DecodeError, Raw
from msgspec.json import decode as decode_json
from msgspec.json import encode as encode_json

from raftkv.cli.files.json_collections import Continuity, is_collection, part_in
from raftkv.cli.files.records import EXPIRES, NO_VALUE, Incomplete, Part, Record, Unreadable
from raftkv.cli.files.stores import STORES
from raftkv.cli.interpreter.lines import LINE_BYTES_MAX
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.output.forms import json_bytes
from raftkv.protocol.limits import VALUE_BYTES_MAX


class Shape(Enum):
    """How the pairs are arranged."""

    OBJECTS = "one JSON object per key"
    ARRAY = "an array with one JSON object per key"
    MEMBERS = "one JSON object with a member per key"
    ETCD = "the output of etcdctl get -w json"


def encode_jsonl(key: bytes, value: bytes, expires_ms: int | None = None) -> bytes:
    """Return a pair as a line of JSON."""
    if expires_ms is None:
        try:  # a tenth of the time of `dumps`
            return b'{"key": %b, "value": %b}' % (encode_json(key.decode()), encode_json(value.decode()))
        except UnicodeDecodeError:
            pass
    pair: dict[str, Any] = {"key": json_bytes(key), "value": json_bytes(value)}
    if expires_ms is not None:
        pair[EXPIRES] = expires_ms
    return json.dumps(pair, ensure_ascii=False).encode()


def _refuse_constant(name: str) -> None:
    raise ValueError(f"{name} is not a valid value")


_DECODER = json.JSONDecoder(parse_int=float, parse_constant=_refuse_constant)
"""A number is stored as its text. Unlike `int`, `float` accepts any number of digits."""
_TOO_DEEP = "the JSON is nested too deeply"
_TOO_LONG = f"a value is longer than {LINE_BYTES_MAX} bytes"
_SPACE = re.compile(r"[ \t\r\n]*")
_REST_OF_NUMBER = re.compile(r"[-+.eE0-9]*\Z")
"""What may still belong to a number, if more text is to come. Behind any other value it only matches nothing."""
_LINE_ENDS = re.compile(r"[ \t\r]*(?:,[ \t\r]*)?(?:\n|\Z)")
_LONGEST_TOKEN = 16
"""An error so near to the end of the text may be a token of which a part has arrived, such as `fal` or `\\u00`."""
_LONG_CHARS = 1 << 20
"""A value of which more has arrived is parsed only when it is complete: its objects may be 30 times its size."""
_OVERSIZED_CHARS = 3 * VALUE_BYTES_MAX
"""If a longer string makes an object too long, only that record is refused, instead of the rest of the file."""
_IN_STRING = re.compile(r'(?:[^"\\\n]++|\\.)*+', re.DOTALL)

Steps = Generator[None, None, Any]
"""A part of the parser. It yields when more text has to arrive, and returns what it has read."""


_BETWEEN = re.compile(r"[\s,\[]*")


def _is_unfinished(text: str) -> bool:
    """Return whether a text ends inside its first value. This creates no objects."""
    try:
        decode_json(text.rstrip("-+.eE0123456789"), type=Raw)
    except (DecodeError, RecursionError) as error:
        return "truncated" in str(error)
    return False


def first_objects(text: str, most: int) -> tuple[list[dict[str, Any]], str]:
    """Return the complete objects that a text or its array begins with, and the text after them."""
    found: list[dict[str, Any]] = []
    at = 0
    while len(found) < most and (between := _BETWEEN.match(text, at)) and text.startswith("{", between.end()):
        if len(text) - at > _LONG_CHARS and _is_unfinished(text[between.end() :]):
            break
        try:
            value, at = _DECODER.raw_decode(text, between.end())
        except (ValueError, RecursionError):
            break
        found.append(value)
    return found, text[at:].strip()


class JsonRecords:
    """Reads pairs from JSON of one `shape`.

    `key` and `value` name the members that hold them in an object, unless the objects are entries of another `store`.
    If `value` is None, the whole object is the value. Pairs that begin before `from_line` are left out.
    """

    def __init__(
        self, shape: Shape, key: str = "key", value: str | None = "value", from_line: int = 1, store: str | None = None
    ) -> None:
        self.line = 1
        self._store = store
        self._names = key, value
        self._from_line = from_line
        self._decoder = codecs.getincrementaldecoder("utf-8")()
        self._text = ""
        self._at = 0
        self._passed = 0  # characters before the present text
        self._is_last = False
        self._continuity = Continuity()
        self._steps = self._document(shape)

    def feed(self, text: bytes) -> Iterator[Record]:
        return self._records(text, False)

    def end(self) -> Iterator[Record]:
        return self._records(b"", True)

    def _records(self, text: bytes, is_last: bool) -> Iterator[Record]:
        try:
            more = self._decoder.decode(text, is_last)
        except UnicodeDecodeError:
            raise Unreadable("invalid JSON: the text is not UTF-8", self.line) from None
        self._passed += self._at
        self._text, self._at, self._is_last = self._text[self._at :] + more, 0, is_last
        try:
            for record in self._steps:
                if record is None:
                    return
                if record.line >= self._from_line:
                    yield self._continuity.check(record)
            self._continuity.end(self.line)
        except Unreadable as error:
            error.line = error.line or self.line
            raise

    # ---- The parser. It runs until it has no more text, and goes on with the next `feed`.

    def _objects(self) -> Iterator[Record | None]:
        """Read objects one after another."""
        while self.line < self._from_line:  # these lines may hold anything
            end = self._text.find("\n", self._at) + 1
            self._at = end or len(self._text)
            if end:
                self.line += 1
            elif self._is_last:
                return
            else:
                yield None
        while (yield from self._next_char()):
            yield from self._object()

    def _document(self, shape: Shape) -> Iterator[Record | None]:
        if shape is Shape.OBJECTS:
            yield from self._objects()
        elif shape is Shape.ARRAY:
            yield from self._elements("[]", self._object)
        elif shape is Shape.MEMBERS:
            yield from self._elements("{}", self._member)
        else:
            while (yield from self._next_char()):  # responses may have been appended to each other
                yield from self._elements("{}", self._etcd_member)
        if (yield from self._next_char()):
            raise self._error("extra data after the end of the document")

    def _elements(self, brackets: str, read: Callable[[], Iterator[Record | None]]) -> Iterator[Record | None]:
        """Read an array or an object, each element with `read`."""
        if (yield from self._next_char()) != brackets[0]:
            raise self._error(f"expected {brackets[0]}")
        self._at += 1
        is_first = True
        while (yield from self._goes_on(brackets[1], is_first)):
            is_first = False
            yield from read()

    def _object(self) -> Iterator[Record | None]:
        """Read an object that holds one pair."""
        line = self.line
        found, text = yield from self._value()
        try:
            if self._names == ("key", "value") and self._store is None and is_collection(found):
                key = _key_in(found, text, "key")
                record = self._record(line, key, b"", len(text), _expiry_in(found, text), part=part_in(found))
            else:
                key, value, expires_ms, refusal = self._pair_in(found, text)
                record = self._record(line, key, value, len(text), expires_ms, refusal)
        except Unreadable as error:
            raise Unreadable(str(error), line) from None
        except RecursionError:  # parts of it are parsed or quoted further down the stack
            raise Unreadable(_TOO_DEEP, line) from None
        yield record

    def _member(self) -> Iterator[Record | None]:
        """Read a member that is one pair."""
        line = self.line
        name = yield from self._name()
        value, text = yield from self._value()
        yield self._record(line, _encoded(name, "a name"), _bytes_of(value, text, f'"{name}"'), len(text))

    def _etcd_member(self) -> Iterator[Record | None]:
        """Read a member of etcd's RangeResponse."""
        name = yield from self._name()
        if name == "kvs":
            yield from self._elements("[]", self._object)
            return
        if name not in ("header", "more", "count"):
            raise Unreadable(f'unexpected member "{name}" in etcdctl output; --format json stores each member as a key')
        value, _ = yield from self._value()
        if name == "more" and value:
            raise Incomplete("etcd has more keys than this response holds: export them without --limit")

    def _name(self) -> Steps:
        """Read the name of a member, and go to its value."""
        name, _ = yield from self._value()
        if type(name) is not str or (yield from self._next_char()) != ":":
            raise self._error("expected a member name and a colon")
        self._at += 1
        yield from self._next_char()
        return name

    def _next_char(self) -> Steps:
        """Go to the next character that is no space, and return it; an empty string at the end of the text."""
        while True:
            match = _SPACE.match(self._text, self._at)
            assert match is not None
            self.line += self._text.count("\n", self._at, match.end())
            self._at = match.end()
            if self._at < len(self._text):
                return self._text[self._at]
            if self._is_last:
                return ""
            yield

    def _goes_on(self, closes: str, is_first: bool) -> Steps:
        """Go to the next pair of a document. Return False if it closes instead."""
        char = yield from self._next_char()
        if char == "," and not is_first:
            self._at += 1
            char = yield from self._next_char()
            if char == closes:
                raise self._error("trailing comma")
        elif char != closes and char and not is_first:
            raise self._error("a comma is missing")
        if not char:
            raise self._error("unexpected end of input")
        self._at += char == closes
        return char != closes

    def _value(self) -> Steps:
        """Read the value at the present position, and return it with its text."""
        is_long = False
        while True:
            try:
                value, end = _DECODER.raw_decode(self._text, self._at)
            except json.JSONDecodeError as error:
                is_cut = error.msg.startswith("Unterminated") or error.pos + _LONGEST_TOKEN > len(self._text)
                if self._is_last or not is_cut:
                    position = min(error.pos, len(self._text.rstrip()))
                    self.line += self._text.count("\n", self._at, position)
                    self._at = position
                    raise self._error(error.msg) from None
            except RecursionError:
                raise Unreadable(_TOO_DEEP, self.line) from None
            except ValueError as error:
                raise self._error(str(error)) from None
            else:
                if self._is_last or not _REST_OF_NUMBER.match(self._text, end):
                    text = self._text[self._at : end]
                    self.line += text.count("\n") if "\n" in text else 0  # searching is much faster
                    self._at = end
                    return value, text
            if is_long and len(self._text) - self._at > LINE_BYTES_MAX:  # it is malformed only for msgspec
                raise Unreadable(_TOO_LONG, self.line)
            yield
            if is_long := len(self._text) - self._at > _LONG_CHARS:
                yield from self._long_value()

    def _long_value(self) -> Steps:
        """Wait until the value at the present position is complete or malformed, or the text ends."""
        while _is_unfinished(text := self._text[self._at : self._at + LINE_BYTES_MAX]):
            if len(text) == LINE_BYTES_MAX:
                text = text.replace("\\\\", "__").replace('\\"', "__")  # each remaining quote opens or closes a string
                start = text.rfind('"') + 1
                if text.count('"') % 2 == 0 or len(text) - start <= _OVERSIZED_CHARS:
                    raise Unreadable(_TOO_LONG, self.line)
                yield from self._shorten_string(self._at + start)
                continue
            if self._is_last:
                return
            while len(self._text) - self._at < min(2 * len(text), LINE_BYTES_MAX) and not self._is_last:
                yield

    def _shorten_string(self, start: int) -> Steps:
        """Replace an oversized string, which begins at `start`, by one that is still refused, but fits in memory."""
        head, self._at = self._text[self._at : start] + "A" * (2 * VALUE_BYTES_MAX), start
        while True:
            match = _IN_STRING.match(self._text, self._at)
            assert match is not None
            self._at = match.end()
            if self._is_last or self._text.startswith(('"', "\n"), self._at):
                break
            yield
        self._passed += self._at - len(head)
        self._text, self._at = head + self._text[self._at :], 0

    # ---- from values to pairs

    def _pair_in(self, found: Any, text: str) -> tuple[bytes, bytes | None, int | None, str]:
        """Return key, value, expiry and refusal of the pair in an object. Raises Unreadable."""
        if type(found) is not dict:
            raise Unreadable(f"expected a JSON object: {show_word(text.encode(errors='replace'))}")
        if self._store is not None:
            entry = STORES[self._store](found)
            return entry.key, entry.value, None, entry.refusal
        key_name, value_name = self._names
        for name in self._names:
            if name is not None and name not in found:
                if found.keys() & {"raftkv_export", "raftkv_export_end"}:
                    raise Unreadable(
                        "this line belongs to an export, but the file doesn't begin with the export's header on one "
                        "line: it is truncated or edited; to import it anyway, remove this line"
                    )
                raise Unreadable(
                    f'there is no "{name}" among the members {", ".join(found) or "(none)"}; '
                    "select the members to store with --key NAME and --value NAME or --record"
                )
        if value_name is None:
            return _key_in(found, text, key_name), text.encode(), _expiry_in(found, text), ""
        key, value = found[key_name], found[value_name]
        if type(key) is not str or type(value) is not str:
            texts = dict(_members(text))
            key = _bytes_of(key, texts[key_name], f'"{key_name}"', is_key=True)
            value = _bytes_of(value, texts[value_name], f'"{value_name}"')
        else:
            key, value = _encoded(key, f'"{key_name}"'), _encoded(value, f'"{value_name}"')
        return key, value, _expiry_in(found, text), ""

    def _record(
        self,
        line: int,
        key: bytes,
        value: bytes | None,
        size: int,
        expires_ms: int | None = None,
        refusal: str = "",
        part: Part | None = None,
    ) -> Record:
        ends = _LINE_ENDS.match(self._text, self._at)
        is_over = ends is not None and (self._is_last or ends[0].endswith("\n"))
        lines_read = self.line if is_over else line - 1
        remark = NO_VALUE if value is None and not refusal else ""
        return Record(key, value, line, lines_read, size, self._passed + self._at, expires_ms, remark, part, refusal)

    def _error(self, why: str) -> Unreadable:
        near = self._text[self._at : self._at + 40].partition("\n")[0]
        if near.startswith(("#", "//")):
            return Unreadable(f"JSON has no comments: remove {near!r}", self.line)
        return Unreadable(f"invalid JSON: {why}" + (f" at {near!r}" if near else ""), self.line)


def _key_in(found: dict[str, Any], text: str, name: str) -> bytes:
    if type(found[name]) is str:  # its text isn't needed, which takes a second parse
        return _encoded(found[name], f'"{name}"')
    key = _bytes_of(found[name], dict(_members(text))[name], f'"{name}"', is_key=True)
    assert key is not None
    return key


def _expiry_in(found: dict[str, Any], text: str) -> int | None:
    if EXPIRES not in found:
        return None
    expires = dict(_members(text))[EXPIRES]
    if not expires.isdecimal() or len(expires) > 18:
        raise Unreadable(f'"{EXPIRES}" is not a time in milliseconds: {expires[:40]}')
    return int(expires)


def _members(text: str) -> Iterator[tuple[str, str]]:
    """Yield the name and the text of each member of an object, whose own `text` must be right."""
    at = 1
    while (at := _after_space(text, at)) < len(text) - 1:
        name, at = _DECODER.raw_decode(text, at)
        at = _after_space(text, _after_space(text, at) + 1)  # behind the colon
        _, end = _DECODER.raw_decode(text, at)
        yield name, text[at:end]
        at = _after_space(text, end) + 1  # behind the comma


def _after_space(text: str, at: int) -> int:
    match = _SPACE.match(text, at)
    assert match is not None
    return match.end()


def _bytes_of(value: Any, text: str, what: str, *, is_key: bool = False) -> bytes | None:
    """Return what to store for a JSON value with this `text`; None for null. Raises Unreadable."""
    if type(value) is str:
        return _encoded(value, what)
    if type(value) is dict and list(value) == ["b64"]:
        try:
            return base64.b64decode(value["b64"], validate=True)
        except (TypeError, ValueError, binascii.Error):
            raise Unreadable(f'{what} is not {{"b64": "…"}} with base64 in it') from None
    if is_key and type(value) is dict and len(value) == 1:
        ((name, inner),) = value.items()
        if name.startswith("$") and type(inner) is str:  # {"$oid": "…"}, as MongoDB writes it
            return _encoded(inner, what)
    if is_key and (value is None or type(value) in (dict, list)):
        raise Unreadable(f"{what} is not a valid key: {show_word(text.encode(errors='replace'))}")
    return None if value is None else _encoded(text, what)


def _encoded(text: str, what: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise Unreadable(f"{what} contains an unpaired surrogate: \\u{ord(_lone(text)):04x}") from None


def _lone(text: str) -> str:
    return next(char for char in text if "\ud800" <= char <= "\udfff")
