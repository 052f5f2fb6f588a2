"""What a handler gets and returns: the request with its caller's client and its share of memory, and the replies."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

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

Chunk = tuple[bytes, ...]
"""Parts of a stream that nothing may come between. Their producer counts them against the quota of memory."""

ITEM_BYTES = 128
"""What an item of a reply counts besides its key and value."""
BATCH_COPIES = 4
"""How often a watch's unsent changes count. The SDK holds their source too, and has prefetched more."""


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


@dataclass(slots=True)
class _Batch:
    json: bytes
    held_bytes: int
    senders: int = 0


class Batches:
    """The JSON of the changes that are being sent. The SDK gives the watchers of the same keys the same objects.

    Encoding those for each watcher would stall the gateway for seconds, and exhaust its memory.
    """

    def __init__(self, memory: Quota) -> None:
        self._memory = memory
        self._sending: dict[tuple[int, int], _Batch] = {}

    @contextmanager
    def json_of(self, changes: list[raftkv.Change]) -> Iterator[bytes]:
        """Raise Busy. The caller keeps `changes` alive, so no other object gets the identity that is the key."""
        key = id(changes[0]), len(changes)
        if (batch := self._sending.get(key)) is None:
            json = msgspec.json.encode([_change(each) for each in changes])
            batch = _Batch(json, BATCH_COPIES * max(0, len(json) - limits.HELD_BYTES_FREE))
            self._memory.take(batch.held_bytes)
            self._sending[key] = batch
        batch.senders += 1
        try:
            yield batch.json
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


class Request(starlette.requests.Request):
    """`fields` has the headers by their lower-case names, with repeated ones joined by commas."""

    kv: raftkv.RaftKV

    def __init__(self, scope: Scope, receive: Receive, quotas: Quotas) -> None:
        super().__init__(scope, receive)
        self.connection: Connection = scope["state"]["connection"]
        self.quotas = quotas
        self.held_bytes = 0
        self.fields: dict[bytes, bytes] = {}
        for name, value in scope["headers"]:
            self.fields[name] = self.fields[name] + b"," + value if name in self.fields else value

    def hold(self, total_bytes: int) -> None:
        """Record how much memory the request uses from now on. Raise Busy if the gateway doesn't have that much."""
        total_bytes = max(0, total_bytes - limits.HELD_BYTES_FREE)
        self.quotas.memory.take(total_bytes - self.held_bytes)
        self.held_bytes = total_bytes


class Stream(NamedTuple):
    """A reply of any length. An error before its first chunk gets an ordinary reply.

    `frame` makes a chunk of a later error's JSON. If `has_end` is true, that error also breaks the connection, so that
    no client takes the reply for complete.
    """

    media_type: str
    chunks: AsyncGenerator[Chunk, None]
    frame: Callable[[bytes], bytes]
    has_end: bool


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


def _change(change: raftkv.Change) -> KeyChange:
    kind, key, value, revision, shard, ttl_s, type_name, operations = change
    data = None if value is None else to_data(value)
    return KeyChange(kind, to_data(key), revision, shard, data, ttl_s, type_name, operations)
