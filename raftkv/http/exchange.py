"""What a handler gets and returns: the request with its caller's client and its share of memory, and the replies."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import groupby, zip_longest
from operator import attrgetter
from typing import NamedTuple, TypeVar, cast

import msgspec
import starlette.requests
from starlette.responses import Response
from starlette.types import Receive, Scope

import raftkv
from raftkv.http import limits
from raftkv.http.connection import Connection
from raftkv.http.messages import Item, KeyChange, to_data
from raftkv.http.problems import Problem
from raftkv.protocol.durations import parse_lifetime
from raftkv.protocol.runtime.meters import Meter

T = TypeVar("T")
Chunk = tuple[bytes, ...]
"""Parts of a stream that nothing may come between. Their producer counts them against the quota of memory."""

PIECE_BYTES = 64 * 1024
"""A long reply is sent in pieces, so that its connection can tell a slow reader from a stalled one."""
ITEM_BYTES = 128
"""What an item of a reply counts besides its key and value."""
COPIES = 4
"""How often a JSON body and a watch's unsent changes count. They also exist decoded, and in the SDK's buffers."""


class Quota:
    """Something of which a gateway has only `most`. `refusal` describes the shortage."""

    def __init__(self, most: int, refusal: str) -> None:
        self.left = most
        self._refusal = refusal

    def take(self, amount: int) -> None:
        if amount > self.left:
            raise raftkv.Busy(self._refusal)
        self.left -= amount

    @contextmanager
    def one(self) -> Iterator[None]:
        self.take(1)
        try:
            yield
        finally:
            self.left += 1


class Piece(NamedTuple):
    """The changes of one event: the index of the last one in its batch, and their JSON without the brackets."""

    last: int
    json: bytes


@dataclass(slots=True)
class _Batch:
    pieces: list[Piece]
    held_bytes: int
    senders: int = 0


class Batches:
    """The JSON of the changes that are being sent. The SDK gives the watchers of the same keys the same objects.

    Encoding those for each watcher would stall the gateway for seconds, and exhaust its memory.
    """

    def __init__(self, memory: Quota) -> None:
        self._memory = memory
        self._sending: dict[tuple[int, int, bool], _Batch] = {}

    @contextmanager
    def pieces_of(self, changes: list[raftkv.Change], *, is_listing: bool) -> Iterator[list[Piece]]:
        """Raise Busy. The caller keeps `changes` alive, so no other object gets the identity that is the key."""
        key = id(changes[0]), len(changes), is_listing
        if (batch := self._sending.get(key)) is None:
            pieces = list(_split(changes, is_listing))
            size = sum([len(each.json) for each in pieces])
            batch = _Batch(pieces, COPIES * max(0, size - limits.HELD_BYTES_FREE))
            self._memory.take(batch.held_bytes)
            self._sending[key] = batch
        batch.senders += 1
        try:
            yield batch.pieces
        finally:
            batch.senders -= 1
            if not batch.senders:
                self._memory.left += self._sending.pop(key).held_bytes


class Quotas:
    def __init__(self) -> None:
        self.memory = Quota(limits.HELD_BYTES_MAX, "the gateway's memory for bodies and unsent replies is full")
        self.watchers = Quota(limits.WATCHERS_MAX, "the gateway has reached its limit of watchers")
        self.snapshots = Quota(limits.SNAPSHOTS_MAX, "the gateway has reached its limit of snapshots")
        self.batches = Batches(self.memory)


class Request(starlette.requests.Request, Meter):
    """`fields` has the headers by their lower-case names, with repeated ones joined by commas.

    As the meter of its task, a request also holds what the SDK reads for it.
    """

    kv: raftkv.RaftKV

    def __init__(self, scope: Scope, receive: Receive, quotas: Quotas) -> None:
        super().__init__(scope, receive)
        self.connection: Connection = scope["state"]["connection"]
        self.quotas = quotas
        self.held_bytes = self._kept_bytes = 0
        self._pages: dict[int, int] = {}
        self.fields: dict[bytes, bytes] = {}
        for name, value in scope["headers"]:
            self.fields[name] = self.fields[name] + b"," + value if name in self.fields else value

    def hold(self, total_bytes: int) -> None:
        """Record how much memory the request uses from now on. Raise Busy if the gateway doesn't have that much."""
        self.hold_more(total_bytes - self.held_bytes)
        self._kept_bytes = 0
        self._pages.clear()

    def hold_more(self, size_bytes: int) -> None:
        total_bytes, free = self.held_bytes + size_bytes, limits.HELD_BYTES_FREE
        self.quotas.memory.take(max(total_bytes, free) - max(self.held_bytes, free))
        self.held_bytes = total_bytes

    def note_page(self, source: int, size_bytes: int) -> None:
        self.hold_more(size_bytes - self._pages.get(source, 0))
        self._pages[source] = size_bytes

    def note_kept(self, size_bytes: int) -> None:
        self._kept_bytes += size_bytes
        check_read_bytes(self._kept_bytes)
        self.hold_more(size_bytes)

    def reply(self, message: object) -> Response:
        """Like `json_reply`, but encode and hold the `deferred` items one by one. JSON may take six bytes per byte."""
        items: list[Callable[[], object]] = []

        def mark(item: Callable[[], object]) -> msgspec.Raw:
            items.append(item)
            return msgspec.Raw(b"\0")  # which JSON never contains

        parts, part = [], bytearray()
        for text, item in zip_longest((msgspec.json.encode(message, enc_hook=mark) + b"\n").split(b"\0"), items):
            part += text
            if item is not None:
                part += msgspec.json.encode(item())
            if item is None or len(part) >= PIECE_BYTES:
                self.hold_more(len(part))
                parts.append(bytes(part))
                part.clear()
        return LongReply(parts) if len(parts) > 1 else Response(parts[0], 200, None, "application/json")


class LongReply(Response):
    """JSON in `parts`. Joining them would double the memory, and fragment the heap."""

    def __init__(self, parts: list[bytes]) -> None:
        super().__init__(None, 200, {"content-length": str(sum(map(len, parts)))}, "application/json")
        self.parts = parts


class Stream(NamedTuple):
    """A reply of any length. An error before its first chunk gets an ordinary reply.

    `frame` makes a chunk of a later error's JSON. If `has_end` is true, that error also breaks the connection, so that
    no client takes the reply for complete.
    """

    media_type: str
    chunks: AsyncGenerator[Chunk, None]
    frame: Callable[[bytes], bytes]
    has_end: bool


def check_read_bytes(read_bytes: int) -> None:
    if read_bytes > limits.TXN_READ_BYTES_MAX:
        advice = "read fewer keys, or use /v1/snapshot"
        raise raftkv.TooLarge("the data that the transaction reads", limits.TXN_READ_BYTES_MAX, advice=advice)


def deferred(item: Callable[[], T]) -> T:
    """Return a placeholder for `Request.reply`, so that a request that is refused midway has encoded nothing."""
    return cast(T, item)


def json_reply(message: object, headers: Mapping[str, str] | None = None) -> Response:
    return Response(msgspec.json.encode(message) + b"\n", 200, headers, "application/json")


def item_of(key: bytes, found: raftkv.Value, *, keys_only: bool = False) -> Item:
    return Item(to_data(key), found.version, None if keys_only else to_data(found.value), found.ttl_s)


def ttl_s_of(ttl: float | str | msgspec.UnsetType | None, keep_ttl: bool = False) -> float | None:
    if ttl is None or ttl is msgspec.UNSET:
        return None
    if keep_ttl:
        raise Problem("bad_request", "specify either ttl or keep_ttl, not both")
    try:
        return parse_lifetime(str(ttl))
    except ValueError as error:
        raise Problem("bad_request", str(error)) from None


def _split(changes: list[raftkv.Change], is_listing: bool) -> Iterator[Piece]:
    """Divide a batch into events of up to EVENT_BYTES_MAX. What a transaction has changed in a shard stays together."""
    piece, count = bytearray(), 0
    for _, group in groupby(changes, id if is_listing else attrgetter("shard", "revision")):
        encoded = [msgspec.json.encode(_change(each)) for each in group]
        json = b",".join(encoded)
        if piece and len(piece) + len(json) >= limits.EVENT_BYTES_MAX:
            yield Piece(count - 1, bytes(piece))
            piece.clear()
        piece += b"," + json if piece else json
        count += len(encoded)
    yield Piece(count - 1, bytes(piece))


def _change(change: raftkv.Change) -> KeyChange:
    kind, key, value, revision, shard, ttl_s, type_name, operations = change
    data = None if value is None else to_data(value)
    return KeyChange(kind, to_data(key), revision, shard, data, ttl_s, type_name, operations)
