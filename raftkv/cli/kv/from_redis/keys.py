"""Turns the keys of one Redis database into records. Sizes are requested first, so that replies stay small."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Iterator
from typing import Any, TypeVar

from raftkv.cli.files.json_collections import id_of, id_text, score_of
from raftkv.cli.files.records import AN_ELEMENT, Part, Record, too_large
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.kv.from_redis.server import CHANGING, Command, MayBeUnknown, MayFail, Server
from raftkv.cli.output.results import count
from raftkv.machines.collections.operations import HASH, LIST, SET, SORTED_SET, STREAM, STRING, TYPE_NAMES
from raftkv.protocol.cluster_versions import DATABASES_PREFIX
from raftkv.protocol.limits import VALUE_BYTES_MAX
from raftkv.redis.execution.databases import DATABASES, PREFIXES

T = TypeVar("T")

REPLY_BYTES = 1 << 20
"""The approximate size of the replies to one pipeline."""
SCAN_KEYS = 2_000
SHORT_BYTES = 1_024
PAGE_ELEMENTS = 1_000
SKEWED_ELEMENTS = 32
UNKNOWN_ELEMENT_BYTES = 16 * 1024
"""The assumed size of an element if the server doesn't answer MEMORY USAGE."""
OVERSIZED_BYTES = 32 * VALUE_BYTES_MAX
"""A collection whose average element takes more memory than this is refused without being read."""
OBJECT_BYTES = 64
"""What Python adds to each string of an element."""

_SHORT_END = b"%d" % (SHORT_BYTES - 1)
_KINDS = {name.encode(): kind for kind, name in enumerate(TYPE_NAMES)}
_LENGTHS = {HASH: b"HLEN", LIST: b"LLEN", SET: b"SCARD", SORTED_SET: b"ZCARD", STREAM: b"XLEN"}
_HYPERLOGLOG = "a HyperLogLog is copied as a string, but PFADD and PFCOUNT are not supported"


class _Collection:
    """The position in a collection that is read in pages. A stream must also be given its XINFO, by `describe`."""

    def __init__(self, name: bytes, kind: int, length: int, size_bytes: int | None) -> None:
        self.name = name
        self.kind = kind
        self.is_done = False
        self.refusal = ""
        self._length = length
        self._last_id: bytes | None = None
        element_bytes = size_bytes // max(1, self._length) + 1 if size_bytes else UNKNOWN_ELEMENT_BYTES
        self.is_oversized = element_bytes > OVERSIZED_BYTES and kind != STREAM  # its size includes its consumer groups
        self._count = max(1, min(PAGE_ELEMENTS, REPLY_BYTES // element_bytes))
        self.page_bytes = min(self._count, self._length) * element_bytes
        self._offset = 0
        self._cursor = b"0"

    @property
    def has_shrunk(self) -> bool:
        return self.is_done and self._offset < self._length

    def describe(self, reply: list[Any]) -> None:
        info = dict(zip(reply[::2], reply[1::2], strict=True))
        self._last_id = id_of(info[b"last-generated-id"].decode())
        if info[b"groups"]:
            self.refusal = f"it has {count(info[b'groups'], 'consumer group')}, which RaftKV doesn't support"

    def expect(self, total_bytes: int, first_page_bytes: int) -> None:
        """Take small pages if the collection is much larger than its first page suggests: any may be the large one."""
        if total_bytes - first_page_bytes * self._length // max(1, self._offset) > SKEWED_ELEMENTS * VALUE_BYTES_MAX:
            self._count = min(self._count, SKEWED_ELEMENTS)

    def next_read(self) -> Command:
        name, kind = self.name, self.kind
        if kind in (HASH, SET):
            return (b"HSCAN" if kind == HASH else b"SSCAN", name, self._cursor, b"COUNT", self._count)
        if kind == STREAM:
            return (b"XRANGE", name, self._cursor, b"+", b"COUNT", self._count)
        ranks = (name, self._offset, self._offset + self._count - 1)
        return (b"LRANGE", *ranks) if kind == LIST else (b"ZRANGE", *ranks, b"WITHSCORES")

    def take(self, reply: Any) -> tuple[Part, int]:
        """Advance by the reply to `next_read`. Return its elements, and their size in memory."""
        kind, elements = self.kind, list[list[Any]]()
        if kind in (HASH, SET):
            self._cursor, reply = reply
        strings = [text for _, fields in reply for text in fields] if kind == STREAM else reply
        if kind == STREAM:
            elements = [[id_of(entry_id.decode()), fields] for entry_id, fields in reply]
        elif kind in (LIST, SET):
            elements = [[element] for element in reply]
        else:
            pairs = zip(reply[::2], reply[1::2], strict=True)
            elements = [[first, second if kind == HASH else score_of(second)] for first, second in pairs]
        offset, self._offset = self._offset, self._offset + len(elements)
        self.is_done = self._cursor == b"0" if kind in (HASH, SET) else not elements or self._offset >= self._length
        if kind == STREAM and not self.is_done:
            entry_id, _ = elements[-1]
            self._cursor = id_text((int.from_bytes(entry_id) + 1).to_bytes(17)[1:]).encode()
        length = self._offset if self.is_done else max(self._length, self._offset + 1)  # a scan may repeat elements
        size_bytes = sum(map(len, strings)) + OBJECT_BYTES * len(strings)
        has_vanished = self._length and not length
        return Part(kind, length, offset, elements, None if has_vanished else self._last_id), size_bytes


class Database:
    """Reads the database `number`, which the server has selected.

    `position` counts the keys that were listed, and is the `end` of the records.
    """

    def __init__(self, server: Server, number: int, position: int) -> None:
        self.position = position
        self._server = server
        self._number = number
        self._prefix = PREFIXES[number] if number < DATABASES else b""
        self._expires_ms: dict[bytes, int] = {}
        """The expiry times of the current keys that have one; 0 if a key is gone."""

    async def records(self) -> AsyncIterator[list[Record]]:
        """Yield all records in batches, which may be empty. The parts of a collection are consecutive."""
        page = await self._server.ask(_scans(b"0"))
        while page:
            (cursor, names), typed = page
            self.position += len(names)
            now_ms = int(time.time() * 1000)
            following = [] if cursor == b"0" else _scans(cursor)  # in the same pipeline, to save a round trip
            replies = await self._server.ask([*((b"PTTL", name) for name in names), *following])
            ttls, page = zip(names, replies, strict=False), replies[len(names) :]
            self._expires_ms = {name: 0 if ttl_ms < 0 else now_ms + ttl_ms for name, ttl_ms in ttls if ttl_ms != -1}
            kinds, others = await self._kinds(names, typed[1] if typed else [])
            yield others
            async for records in self._strings([name for name, kind in kinds.items() if not kind]):
                yield records
            async for records in self._collections({name: kind for name, kind in kinds.items() if kind}):
                yield records

    async def _kinds(self, names: list[bytes], strings: list[bytes]) -> tuple[dict[bytes, int], list[Record]]:
        """Return the keys to read with their types, and the records of those that are refused or gone."""
        usual = {name for name in strings if name < DATABASES_PREFIX} if self._number < DATABASES else set()
        kinds, others = dict.fromkeys(usual.intersection(names), STRING), []
        rest = [name for name in names if name not in kinds]
        for name, type_name in zip(rest, await self._server.ask([(b"TYPE", name) for name in rest]), strict=True):
            if type_name == b"none":
                others.append(self._vanished(name))
            elif refusal := self._refusal(name, type_name):
                others.append(self._record(name, None, refusal))
            else:
                kinds[name] = _KINDS[type_name]
        return kinds, others

    def _refusal(self, name: bytes, type_name: bytes) -> str:
        if self._number >= DATABASES:
            return f"it is in database {self._number}, but RaftKV has only the databases 0 to {DATABASES - 1}"
        if type_name not in _KINDS:
            return f"its type {show_word(type_name)} is not supported"
        is_reserved = not self._number and name.startswith(DATABASES_PREFIX)
        return "its name is reserved for the other databases" if is_reserved else ""

    async def _strings(self, names: list[bytes]) -> AsyncIterator[list[Record]]:
        """Read the beginning of each string, which is mostly all of it. An empty one may also have vanished."""
        starts = await self._server.ask([(b"GETRANGE", name, b"0", _SHORT_END) for name in names])
        rest = [name for name, start in zip(names, starts, strict=True) if not 0 < len(start) < SHORT_BYTES]
        yield [self._record(*pair) for pair in zip(names, starts, strict=True) if 0 < len(pair[1]) < SHORT_BYTES]
        sizes = list(zip(rest, await self._server.ask([(b"STRLEN", name) for name in rest]), strict=True))
        yield [self._record(name, None, too_large("the value", size)) for name, size in sizes if size > VALUE_BYTES_MAX]
        for group in _grouped([(name, size) for name, size in sizes if size <= VALUE_BYTES_MAX]):
            values = zip(group, await self._server.ask([(b"GET", name) for name in group]), strict=True)
            yield [self._vanished(name) if value is None else self._record(name, value) for name, value in values]

    async def _collections(self, kinds: dict[bytes, int]) -> AsyncIterator[list[Record]]:
        lengths = [(_LENGTHS[kind], name) for name, kind in kinds.items()]
        sizes = [MayFail((b"MEMORY", b"USAGE", name, b"SAMPLES", PAGE_ELEMENTS)) for name in kinds]
        replies = await self._server.ask([*lengths, *sizes])
        collections = list(map(_Collection, kinds, kinds.values(), replies[: len(kinds)], replies[len(kinds) :]))
        yield [self._record(each.name, None, too_large(AN_ELEMENT)) for each in collections if each.is_oversized]
        for group in _grouped([(each, each.page_bytes) for each in collections if not each.is_oversized]):
            streams = [each for each in group if each.kind == STREAM]  # XINFO contains two whole entries
            infos = await self._server.ask([(b"XINFO", b"STREAM", each.name) for each in streams])
            for stream, info in zip(streams, infos, strict=True):
                if info is not None:
                    stream.describe(info)
            pages = await self._next_pages(group)
            yield [record for each, page in zip(group, pages, strict=True) if each.is_done for record in page]
            for each, page in zip(group, pages, strict=True):
                if each.is_done:
                    continue
                if each.kind in (LIST, STREAM):  # for other types, an exact size would block Redis for long
                    (total_bytes,) = await self._server.ask([MayFail((b"MEMORY", b"USAGE", each.name, b"SAMPLES", 0))])
                    each.expect(total_bytes or 0, sum(record.size_bytes for record in page))
                yield page
                while not each.is_done:
                    (page,) = await self._next_pages([each])
                    yield page

    async def _next_pages(self, group: list[_Collection]) -> list[list[Record]]:
        """Return the next record of each collection, or none if a scan's page is empty."""
        replies = zip(group, await self._server.ask([each.next_read() for each in group]), strict=True)
        parts = {each: each.take(reply) for each, reply in replies}
        if b"HPTTL" not in self._server.unknown:
            await self._check_field_ttls({each: part for each, (part, _) in parts.items() if part.kind == HASH})
        pages = []
        for each, (part, size_bytes) in parts.items():
            if not part.length and part.last_id is None:
                pages.append([self._vanished(each.name)])
            elif part.offset and each.has_shrunk and not (part.kind == HASH and each.refusal):  # fields expire
                pages.append([self._record(each.name, None, f"it has shrunk while it was read: {CHANGING}", part)])
            else:
                record = self._record(each.name, b"", each.refusal, part, size_bytes)
                pages.append([record] if part.elements or each.is_done else [])
        return pages

    async def _check_field_ttls(self, parts: dict[_Collection, Part]) -> None:
        fields = {each: [field for field, _ in part.elements] for each, part in parts.items() if part.elements}
        commands = [
            MayBeUnknown((b"HPTTL", each.name, b"FIELDS", len(names), *names)) for each, names in fields.items()
        ]
        for each, ttls in zip(fields, await self._server.ask(commands), strict=True):
            if any(ttl_ms >= 0 for ttl_ms in ttls or ()):
                each.refusal = "some of its fields have TTLs, which RaftKV doesn't support"

    def _vanished(self, name: bytes) -> Record:
        return self._record(name, b"")._replace(expires_ms=0)

    def _record(
        self, name: bytes, value: bytes | None, refusal: str = "", part: Part | None = None, size_bytes: int = 0
    ) -> Record:
        key, expires_ms = self._prefix + name, self._expires_ms.get(name)
        remark = _HYPERLOGLOG if value and value[:4] == b"HYLL" else ""
        size_bytes += len(key) + len(value or b"")
        return Record(key, value, 0, 0, size_bytes, self.position, expires_ms, remark, part, refusal, len(self._prefix))


def _scans(cursor: bytes) -> list[Command]:
    """The second scan only saves a TYPE for each string. Redis before 6 refuses it."""
    scan = (b"SCAN", cursor, b"COUNT", SCAN_KEYS)
    return [scan, MayFail((*scan, b"TYPE", b"string"))]


def _grouped(sized: list[tuple[T, int]]) -> Iterator[list[T]]:
    """Divide items with their sizes into groups of about REPLY_BYTES."""
    group, total_bytes = list[T](), 0
    for item, size_bytes in sized:
        group.append(item)
        total_bytes += size_bytes
        if total_bytes >= REPLY_BYTES:
            yield group
            group, total_bytes = [], 0
    if group:
        yield group
