"""Requests on collections, for the Redis gateway and the command line. This is not part of the public API.

`machines/collections/operations.py` describes the operations and their replies.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import msgpack

from raftkv.client.core import ClientCore
from raftkv.client.ranges.groups import Pair
from raftkv.client.ranges.scan import key_range
from raftkv.client.rpc.cluster import bad_reply
from raftkv.client.values import Collection, Value, as_key, decode_value
from raftkv.machines.collections import operations as op
from raftkv.machines.collections.copying import Chunks
from raftkv.machines.collections.operations import Operation, encode_operations
from raftkv.machines.commands.base import NO_SESSION
from raftkv.machines.commands.keys import Operate
from raftkv.machines.records import Found
from raftkv.protocol.errors import Conflict, TooLarge
from raftkv.protocol.limits import TXN_BYTES_MAX
from raftkv.protocol.requests.reads import NO_FLAGS, TRACED, TYPED, UNCONFIRMED, Get, KeyRead, Query, ReadNodes
from raftkv.protocol.requests.watches import WatchChange

if TYPE_CHECKING:
    from raftkv.client.txn.core import TransactionCore

T = TypeVar("T")

CHUNK_ELEMENTS = 1_000
AT_ONCE_ELEMENTS = 100_000
"""About the most that one read may return."""
WAIT_SLACK_S = 0.5
"""A server ends waits periodically, so one may last this much longer."""


class Change(NamedTuple):
    """A key holds a collection of type `kind` with `length` elements. All are 0 if a wait has ended without one."""

    version: int
    kind: int
    length: int


class Contents(NamedTuple):
    """One version of a collection. Its `chunks` raise Conflict if it changes before all of them are read.

    They are as `Chunks` describes, except that the last ID of a stream is in `last_id`.
    """

    found: Collection
    length: int
    last_id: bytes | None
    chunks: AsyncGenerator[list[Any], None]


class Collections:
    """Reads and writes collections with the connections and sessions of `kv`."""

    def __init__(self, kv: ClientCore) -> None:
        self._kv = kv
        self._cluster = kv._cluster

    # ---- reads

    def scan(self, prefix: bytes, *, after: bytes | None = None) -> AsyncGenerator[list[Pair], None]:
        """Like `RaftKV.scan`, but in batches, and with collections."""
        return self._kv._scanner(key_range(prefix, after=after), is_typed=True).batches(None)

    async def get(self, key: bytes, txn: TransactionCore | None = None) -> Value | None:
        """Like `RaftKV.get` or `txn.get`, but return a `Collection` instead of raising WrongType."""
        key = as_key(key)
        if txn is not None:
            return await txn._get(key)
        found, _ = await self._read("get", key, lambda shard: Get(TYPED, shard, key), decode_value)
        return found

    async def traced(self, key: bytes) -> Found:
        """Read a key as `Reads.traced` does."""
        return await self._read("get", key, lambda shard: Get(TYPED | TRACED, shard, key), _found)

    async def query(self, key: bytes, operations: list[Operation]) -> tuple[int, list[Any]]:
        """Apply operations that only read, atomically. Return the key's version, and their replies."""
        encoded = encode_operations(operations)
        version, replies = await self._read("read", key, lambda shard: Query(NO_FLAGS, shard, key, encoded), _answer)
        return version, decode_replies(replies, len(operations))

    async def pages(
        self, key: bytes, version: int, numbers: list[int], txn: TransactionCore | None = None
    ) -> dict[int, bytes]:
        """Return the first of these pages, and maybe more. Raise Conflict unless the key is still at `version`.

        If `txn` reads from a snapshot, the pages come from there.
        """
        call, read = self._cluster.call("read", key), self._kv._read if txn is None else txn._read_at
        shard = await self._kv._shard_of(call, key)
        pages = await read(call, ReadNodes(UNCONFIRMED, shard, key, version, numbers), _pages)
        return dict(zip(numbers, pages, strict=False))

    async def chunks(self, key: bytes, found: Collection) -> AsyncGenerator[list[Any], None]:
        """Yield the elements as `Chunks` describes. Raise Conflict if the key has changed since it was `found`."""
        for chunk in found.chunks or ():
            yield chunk
        chunks, count = Chunks(found.kind), CHUNK_ELEMENTS
        while found.chunks is None and not chunks.is_done:
            version, (reply,), count = await self._next_chunk(key, chunks, count, [])
            if version != found.version:
                raise Conflict([key])
            if chunk := chunks.take(reply):
                yield chunk

    async def contents(self, key: bytes, found: Collection, count: int = CHUNK_ELEMENTS) -> Contents | None:
        """Read the current version of a collection that was `found` earlier; None if the key is gone.

        The first `count` elements are read atomically with the length, if they fit into one reply. So no concurrent
        write disturbs the reader of a small collection. Raise Conflict if the key has another type by now.
        """
        kind, chunks = found.kind, Chunks(found.kind)
        others = [[op.LENGTH, kind], [op.STREAM_LAST_ID]]
        version, (reply, length, last_id), count = await self._next_chunk(key, chunks, count, others)
        last_id = last_id if kind == op.STREAM else None
        if length == op.WRONG_TYPE:
            raise Conflict([key])
        if not length and last_id is None:
            return None
        latest = found if version == found.version else await self.get(key)  # its expiry may have changed, too
        latest = latest if isinstance(latest, Collection) and latest.kind == kind else found
        current = Collection(b"", version)
        current.kind, current.ttl_s, current.expires_ms = kind, latest.ttl_s, latest.expires_ms
        current._read_s = latest._read_s

        async def all_chunks(reply: Any, count: int) -> AsyncGenerator[list[Any], None]:
            left = length * (2 if kind in (op.HASH, op.SORTED_SET) else 1)
            while True:
                yield (chunk := chunks.take(reply))
                left -= len(chunk)
                if left <= 0 or chunks.is_done:
                    return
                now, (reply,), count = await self._next_chunk(key, chunks, count, [])
                if now != version:
                    raise Conflict([key])

        return Contents(current, length, last_id, all_chunks(reply, min(count, CHUNK_ELEMENTS)))

    async def _next_chunk(
        self, key: bytes, chunks: Chunks, count: int, others: list[Operation]
    ) -> tuple[int, list[Any], int]:
        """Query the next chunk and `others`. Also return `count`, which is reduced until the reply fits."""
        while True:
            try:
                return *await self.query(key, [chunks.next_read(count), *others]), count
            except TooLarge:
                if count == 1:
                    raise
                count = max(1, count // 8)

    async def wait(self, key: bytes, version: int, wait_s: float) -> Change:
        """Wait for about `wait_s` until the key holds a collection at another version. The result is only a hint."""
        cluster = self._cluster
        call = cluster.call("wait", key, timeout_s=cluster.timeout_s + wait_s)
        call.wait_s = wait_s + WAIT_SLACK_S
        shard = await self._kv._shard_of(call, key)
        request = WatchChange(NO_FLAGS, key, shard, int(wait_s * 1000), version)
        return await cluster.caller.ask(call, lambda call: cluster.router.route(call, shard), request, _change)

    async def _read(self, name: str, key: bytes, in_shard: Callable[[int], KeyRead], decode: Callable[[Any], T]) -> T:
        call = self._cluster.call(name, key)
        return await self._kv._read(call, in_shard(await self._kv._shard_of(call, key)), decode)

    # ---- writes

    async def operate(self, key: bytes, operations: list[Operation]) -> list[Any]:
        """Apply the operations atomically and exactly once, and return their replies."""
        replies = await self._kv._write("write", Operate(*NO_SESSION, key, encoded_within_limit(operations)), bytes)
        return decode_replies(replies, len(operations))

    def begin(self, shard: int, key: bytes, encoded: bytes, cluster_time_ms: int) -> Operate | None:
        """Return an `Operate` for a caller that submits it to a log itself; None if the session is full.

        `end` must follow, after a `retry` if the outcome is unknown.
        """
        sessions = self._cluster.sessions
        session = sessions.of_shard(shard)
        seq = session.try_begin()
        if seq is None:
            return None
        return Operate(shard, sessions.client_id, seq, session.first_unacked, cluster_time_ms, key, encoded)

    async def retry(self, command: Operate) -> bytes:
        """Resend a command of `begin` that may have been applied, and return its packed replies."""
        call = self._cluster.call("write", command.key, is_write=True)
        call.unknown = True
        return await self._cluster._send(call, command, bytes)

    def end(self, command: Operate) -> None:
        self._cluster.sessions.of_shard(command.shard).end(command.seq)


def encoded_within_limit(operations: list[Operation]) -> bytes:
    encoded = encode_operations(operations)
    if len(encoded) > TXN_BYTES_MAX:
        raise TooLarge("the command", TXN_BYTES_MAX)
    return encoded


def decode_replies(packed: bytes, count: int) -> list[Any]:
    try:
        replies = msgpack.unpackb(packed)
    except (ValueError, TypeError, msgpack.UnpackException):
        replies = None
    if type(replies) is not list or len(replies) != count:
        raise bad_reply("an operation on a collection")
    return replies


def _found(body: Any) -> Found:
    decode_value(body)
    return Found.from_wire(body)


def _answer(body: Any) -> Any:
    if type(body) is not list or [type(item) for item in body] != [int, bytes]:
        raise bad_reply("a read of a collection")
    return body


def _pages(body: Any) -> Any:
    if type(body) is not list or {type(page) for page in body} != {bytes}:
        raise bad_reply("a read of a collection")
    return body


def _change(body: Any) -> Change:
    if type(body) is not list or [type(item) for item in body] != [int, int, int]:
        raise bad_reply("a wait")
    return Change(*body)
