"""`RaftKV`: the client of the key-value store for asyncio.

    async with RaftKV(["10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.3:7000"]) as kv:
        version = await kv.put(b"greeting", b"hello")
        found = await kv.get(b"greeting")            # Value(value=b'hello', version=1), or None
        await kv.put(b"session", b"…", ttl_s=1800)   # gone after half an hour

Every method may be called any number of times at once; requests share one connection per server. Keys and
values are bytes. Reads are linearizable; a write applies exactly once, however often it had to be sent.
What can be raised is in `raftkv.protocol.errors`; most often:

    Timeout          nothing was done before the deadline
    OutcomeUnknown   a write may have applied, or may still: read before you try again
    CasMismatch, VersionMismatch, TooLarge

Several keys at once are a transaction: `raftkv.client.transactions`.

In the child of a fork (gunicorn --preload, Celery, multiprocessing) a client is a new one, with connections of its own.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterable, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, TypeVar

from raftkv.client.cluster import TIMEOUT_S_DEFAULT, Cluster, bad_reply
from raftkv.client.retry import Call
from raftkv.client.scan import FIRST_PAGES_AT_ONCE, HELD_BYTES_MAX, PAGE_BYTES_MAX, Page, Pair, merged
from raftkv.client.tasks import gather_ordered
from raftkv.client.values import (
    ExpiringValue,
    Value,
    check_key,
    check_value,
    check_version,
    decode_value,
    expiring,
)
from raftkv.machines.commands import APPEND, APPEND_IF, CAS, CLEAR, DELETE, DELETE_IF, EXPIRE_IF, PUT, PUT_EXPIRING
from raftkv.machines.shard_map import NO_GROUP
from raftkv.machines.slots import shard_of
from raftkv.machines.txn_commands import ABSENT_MARK
from raftkv.protocol.errors import BadRequest, RaftKVError
from raftkv.protocol.limits import PAGES_SHARDS_MAX
from raftkv.protocol.messages import FOLLOWER_OK, KEYS_ONLY, ReadOp, Verb

if TYPE_CHECKING:
    import ssl

    # Imported where they are used: a program that uses no transactions starts faster without them.
    from raftkv.client.attempts import Attempts
    from raftkv.client.transactions import Transaction
    from raftkv.client.txn_status import TxnStatus

T = TypeVar("T")

__all__ = ["APPEND", "APPEND_IF", "CAS", "DELETE", "PUT", "PUT_EXPIRING", "ExpiringValue", "RaftKV", "Value"]
"""Programs import all of these from here, wherever they are defined."""


KEYS_OF_REQUEST = 512
KEYS_AT_ONCE = 64
"""`existing` asks for so many keys with one request, and gets so many at the same time where it has to."""


class RaftKV:
    """A client of the store, found through its controllers ("HOST:PORT" each).

    `timeout_s` is the deadline of each request; a scan makes one request for each page. With `reads='follower'` reads
    are spread over all replicas; they are as linearizable as the leader's, and somewhat slower. `rng` is for tests: in
    any other program the generator must be unpredictable, since it makes the client's id.
    """

    def __init__(
        self,
        controllers: Sequence[str],
        *,
        timeout_s: float = TIMEOUT_S_DEFAULT,
        ssl: ssl.SSLContext | None = None,
        rng: random.Random | None = None,
        reads: Literal["leader", "follower"] = "leader",
    ) -> None:
        if reads not in ("leader", "follower"):
            raise BadRequest(f"reads must be 'leader' or 'follower', not {reads!r}")
        self._cluster = Cluster(controllers, timeout_s=timeout_s, ssl=ssl, rng=rng)
        self._any_replica = reads == "follower"
        self._flags = FOLLOWER_OK if self._any_replica else 0

    async def get(self, key: bytes) -> Value | None:
        """Return the value of `key`; None if there is no such key."""
        check_key(key)
        call = self._cluster.call("get", key)
        found, _ = await self._read(call, await self._shard_of(call, key), ReadOp.GET, [key], decode_value)
        value: Value | None = found
        return value

    async def trace(self, key: bytes) -> tuple[bool, int]:
        """Return whether the key exists, and a number by which two calls tell whether it was written in between.

        If both calls return the same, the key wasn't written in between, not even put and deleted again. Now and then
        they return different numbers although it wasn't.
        """
        check_key(key)
        call = self._cluster.call("get", key)
        trace: tuple[bool, int] = await self._read(call, await self._shard_of(call, key), ReadOp.GET, [key], _trace)
        return trace

    async def put(
        self,
        key: bytes,
        value: bytes,
        *,
        if_version: int | None = None,
        ttl_s: float | None = None,
        expires_ms: int | None = None,
    ) -> int:
        """Store a value. Return its version.

        If `if_version` is given, the key must be at that version, or absent if it is 0: else raise VersionMismatch.

        The value expires `ttl_s` after the write. Or give the `expires_ms` of the value that was there, and the new one
        expires when the old one would have. Without either it never expires, even if the old one did.
        """
        check_key(key)
        check_value("the value", value)
        if if_version is not None:
            check_version(if_version)
        item = expiring(value, ttl_s, expires_ms)
        if type(item) is list:
            return await self._write("put", PUT_EXPIRING, key, [value, if_version, *item[1:]], int)
        return await self._write("put", PUT, key, [value, if_version], int)

    async def append(self, key: bytes, suffix: bytes, *, if_version: int | None = None) -> int:
        """Append `suffix` to the value, which keeps its expiry. Return the new version.

        An absent key gets `suffix` as its value. `if_version` is as in `put`, but a cluster that isn't upgraded to
        level 1 yet refuses it.
        """
        check_key(key)
        check_value("the suffix", suffix)
        if if_version is not None:
            check_version(if_version)
            return await self._write("append", APPEND_IF, key, [suffix, if_version], int)
        return await self._write("append", APPEND, key, [suffix], int)

    async def expire(self, key: bytes, ttl_s: float | None, *, if_version: int | None = None) -> int:
        """Let the value expire `ttl_s` from now, or never if `ttl_s` is None. Return its new version.

        The value isn't sent again, however large it is. Raise VersionMismatch if there is no such key, or if it isn't
        at `if_version`. A cluster that isn't upgraded to level 1 yet refuses this request.
        """
        check_key(key)
        if if_version is not None:
            check_version(if_version)
        term = expiring(b"", ttl_s, None)
        ttl_ms = term[1] if type(term) is list else 0
        return await self._write("expire", EXPIRE_IF, key, [if_version, ttl_ms], int)

    async def delete(self, key: bytes, *, if_version: int | None = None) -> bool:
        """Delete the key. Return whether it existed. `if_version` is as in `append`."""
        check_key(key)
        if if_version is not None:
            check_version(if_version)
            return await self._write("delete", DELETE_IF, key, [if_version], bool)
        return await self._write("delete", DELETE, key, [], bool)

    async def clear_shard(self, shard: int, prefix: bytes, *, spared: bytes = b"") -> None:
        """Delete the keys of a shard that begin with `prefix`, however many, but not those that begin with `spared`.

        They go at one instant, but for those that transactions hold, which follow. A cluster that isn't upgraded to
        level 1 yet refuses this request.
        """
        call = self._cluster.call("clear", prefix or None, is_write=True)
        held = await self._cluster.write(call, shard, CLEAR, [prefix, spared], list)
        await gather_ordered((self.delete(key) for key in held), KEYS_AT_ONCE)

    async def cas(self, key: bytes, expected: bytes, new: bytes) -> int:
        """Set the value to `new` if it is `expected`, else raise CasMismatch. Return the new version."""
        check_key(key)
        check_value("the expected value", expected)
        check_value("the new value", new)
        return await self._write("cas", CAS, key, [expected, new], int)

    async def scan(
        self, prefix: bytes = b"", *, after: bytes | None = None, limit: int | None = None
    ) -> AsyncGenerator[tuple[bytes, Value], None]:
        """Yield the pairs whose key begins with `prefix` and comes after the key `after`, in key order over all shards.

        The pairs are fetched page by page, as they are consumed. Each page shows its shard at one instant, but the
        pages are of different instants.
        """
        check_key(prefix)
        if after is not None:
            check_key(after)
        if limit is not None and limit < 0:
            raise BadRequest(f"the limit must not be negative, not {limit}")
        first = self._cluster.call("scan", prefix or None)
        shards = (await self._cluster.router.shard_map(first)).shards
        wanted = [shard_of(prefix, shards)] if _has_tag(prefix) else range(shards)

        async def page(shard: int, last: bytes | None, pairs_max: int, bytes_max: int) -> Page:
            call = self._cluster.call("scan", prefix or None)
            args = [prefix, last, pairs_max, bytes_max]
            got: Page = await self._read(call, shard, ReadOp.SCAN, args, lambda body: _page(body, prefix, last))
            return got

        async def first_pages(last: bytes | None, pairs_max: int) -> dict[int, Page]:
            return await self._first_pages(wanted, prefix, last, pairs_max) if len(wanted) > 1 else {}

        async for pair in merged(page, wanted, limit, after, first_pages):
            yield pair

    async def scan_shard(
        self, shard: int, prefix: bytes = b"", *, after: bytes | None = None, limit: int, keys_only: bool = False
    ) -> tuple[list[tuple[bytes, Value]], bytes | None]:
        """Return one page of a shard's pairs, and the key after which the next page begins; None at the end.

        Any page may be empty. This method is for callers that remember by themselves how far their scan is. With
        `keys_only` the values may be empty.
        """
        check_key(prefix)
        call = self._cluster.call("scan", prefix or None)
        args = [prefix, after, limit, PAGE_BYTES_MAX]
        page: Page = await self._read(
            call, shard, ReadOp.SCAN, args, lambda body: _page(body, prefix, after), KEYS_ONLY if keys_only else 0
        )
        return page.pairs, page.last_key

    async def scan_shards(
        self, shards: Sequence[int], prefix: bytes = b"", *, limit: int, keys_only: bool = False
    ) -> dict[int, tuple[list[tuple[bytes, Value]], bytes | None]]:
        """Return the first page of each of these shards, as `scan_shard` returns it, by shard.

        One request fetches the pages of many shards of a group. Pages may be missing, even all of them: get these with
        `scan_shard`.
        """
        check_key(prefix)
        return {
            shard: (page.pairs, page.last_key)
            for shard, page in (await self._first_pages(shards, prefix, None, limit, keys_only)).items()
        }

    async def _first_pages(
        self, shards: Sequence[int], prefix: bytes, after: bytes | None, pairs_max: int, keys_only: bool = False
    ) -> dict[int, Page]:
        """Fetch the first pages of these shards, with one request for many shards of a group. Return them by shard.

        Servers leave out pages that don't fit into the reply, or for which they would have to wait.
        """
        cluster = self._cluster
        owners = (await cluster.router.shard_map(cluster.call("scan", prefix or None))).owners
        by_group: dict[int, list[int]] = {}
        for shard in shards:
            by_group.setdefault(owners[shard], []).append(shard)
        requests = [
            theirs[at : at + PAGES_SHARDS_MAX]
            for gid, theirs in sorted(by_group.items())
            for at in range(0, len(theirs), PAGES_SHARDS_MAX)
            if gid != NO_GROUP
        ]
        bytes_max = min(PAGE_BYTES_MAX, HELD_BYTES_MAX // max(1, len(requests)))

        async def ask(some: list[int]) -> dict[int, Page]:
            args = [prefix, after, pairs_max, bytes_max, some]
            try:
                got: dict[int, Page] = await self._read(
                    cluster.call("scan", prefix or None),
                    some[0],
                    ReadOp.PAGES,
                    args,
                    lambda body: _pages(body, some, prefix, after),
                    KEYS_ONLY if keys_only else 0,
                )
            except BadRequest:  # release 0.1.0 doesn't know this request
                return {}
            return got

        found: dict[int, Page] = {}
        for pages in await gather_ordered((ask(some) for some in requests), FIRST_PAGES_AT_ONCE):
            found |= pages
        return found

    async def shard_count(self) -> int:
        """Return the cluster's number of shards, which never changes."""
        call = self._cluster.call("the shard map")
        return (await self._cluster.router.shard_map(call)).shards

    def transaction(self) -> Transaction:
        """Return a new transaction: `async with kv.transaction() as txn:`. See `raftkv.client.transactions`."""
        from raftkv.client.transactions import Transaction

        return Transaction(self._cluster, self._read)

    async def existing(self, keys: Iterable[bytes]) -> set[bytes]:
        """Return those of the keys that exist. No value is sent, and many keys of a group need one request.

        Each key is read linearizably, but not all at one instant.
        """
        shard_map = await self._cluster.router.shard_map(self._cluster.call("exists", None))
        by_group: dict[int, list[bytes]] = {}
        for key in dict.fromkeys(keys):
            check_key(key)
            by_group.setdefault(shard_map.owners[shard_of(key, shard_map.shards)], []).append(key)

        async def ask(some: list[bytes]) -> list[bytes]:
            call = self._cluster.call("exists", some[0])
            shard = shard_of(some[0], shard_map.shards)
            try:
                answers = await self._read(call, shard, ReadOp.EXISTS, [some], lambda body: _flags(body, len(some)))
            except BadRequest:  # release 0.1.0 doesn't know this request
                answers = []
            found = [key for key, exists in zip(some, answers, strict=False) if exists]
            # A group leaves out the keys that it would have to wait for, or has no longer.
            rest = some[len(answers) :]
            values = await gather_ordered((self.get(key) for key in rest), KEYS_AT_ONCE)
            return found + [key for key, value in zip(rest, values, strict=True) if value is not None]

        requests = (
            ask(theirs[at : at + KEYS_OF_REQUEST])
            for _, theirs in sorted(by_group.items())
            for at in range(0, len(theirs), KEYS_OF_REQUEST)
        )
        return {key for found in await gather_ordered(requests, FIRST_PAGES_AT_ONCE) for key in found}

    async def run_transaction(self, body: Callable[[Transaction], Awaitable[T]]) -> T:
        """Run `await body(txn)` in a transaction, commit it, and return what `body` has returned.

        After a conflict the transaction waits for its keys in a FIFO queue, and is retried. So `body` may run several
        times, also on stale values, and should do nothing but read and write in `txn`. Its result or exception reaches
        the caller only if what it read was current.

        If `body` raises, the transaction is aborted. CommitUnknown means that it may have been committed: then it isn't
        run again.
        """
        from raftkv.client.attempts import run_transaction

        return await run_transaction(self.attempts(), body)

    def attempts(self) -> Attempts:
        """Return an object with the steps of `run_transaction`, for callers that take them one by one.

        They need that if their `body` isn't a coroutine function.
        """
        from raftkv.client.attempts import Attempts

        return Attempts(self._cluster, self._read)

    async def txn_status(self, txid: bytes) -> TxnStatus:
        """Return what became of a transaction, as far as servers know. An open one may still be committed later."""
        from raftkv.client.txn_status import txn_status

        return await txn_status(self._cluster, self._read, txid)

    async def resolve_txn(self, txid: bytes) -> TxnStatus:
        """End a transaction for ever, and return whether it is committed or aborted. Use this after CommitUnknown.

        A transaction that isn't committed yet is aborted, even if its client is alive. Every shard has to answer. Raise
        Expired if the transaction is so old that nobody knows how it ended, Unavailable if no coordinator is
        registered, Timeout.
        """
        from raftkv.client.txn_status import resolve_txn

        return await resolve_txn(self._cluster, txid)

    @property
    def retries(self) -> int:
        """How often this client has sent a request again, or asked another server, since it was made."""
        return self._cluster.caller.retries

    def unsettled_writes(self, of: asyncio.Task[Any] | None = None) -> list[str]:
        """Return the writes in progress that may have applied already, as text for the user who cancels them.

        If `of` is given, return only the writes of that task.
        """
        return self._cluster.unsettled_writes(of)

    async def close(self) -> None:
        """Close the connections. Requests in progress fail."""
        await self._cluster.close()

    async def __aenter__(self) -> RaftKV:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        await self.close()

    # ---- inside

    async def _shard_of(self, call: Call, key: bytes) -> int:
        return shard_of(key, (await self._cluster.router.shard_map(call)).shards)

    async def _write(self, name: str, op: int, key: bytes, args: list[Any], result_type: type[T]) -> T:
        call = self._cluster.call(name, key, is_write=True)
        shard = await self._shard_of(call, key)
        return await self._cluster.write(call, shard, op, [key, *args], result_type)

    def _read(
        self, call: Call, shard: int, op: int, args: list[Any], decode: Any, flags: int = 0
    ) -> Coroutine[Any, Any, Any]:
        cluster = self._cluster
        flags |= self._flags
        return cluster.caller.ask(
            call,
            lambda call: cluster.router.route(call, shard),
            Verb.READ,
            lambda route: [route.config_num, flags, op, shard, *args],
            decode,
            any_replica=self._any_replica,
        )


def _has_tag(prefix: bytes) -> bool:
    """Whether `prefix` has a whole hash tag, like {user1}. Then all keys that begin with it are in one shard."""
    opened = prefix.find(b"{")
    return opened >= 0 and prefix.find(b"}", opened + 1) > opened + 1


def _trace(body: Any) -> tuple[bool, int]:
    """Return the result of `RaftKV.trace`, made from the reply to a get.

    For an absent key, servers of release 0.1.0 only say at which revision any key of the shard was deleted last. So
    there the number also changes when another key is deleted.
    """
    found, version = decode_value(body)
    if found is not None:
        return True, version
    return False, body[2] if len(body) > 2 and type(body[2]) is int else version & ~ABSENT_MARK


def _flags(body: Any, most: int) -> list[bool]:
    if type(body) is not list or len(body) > most or not all(type(exists) is bool for exists in body):
        raise bad_reply("exists")
    return body


def _pages(body: Any, shards: Sequence[int], prefix: bytes, after: bytes | None) -> dict[int, Page]:
    if type(body) is not list or not all(type(item) is list and len(item) > 2 for item in body):
        raise bad_reply("a scan")
    wanted = set(shards)
    if not all(type(shard) is int and shard in wanted for shard, *_ in body):
        raise bad_reply("a scan")
    return {shard: _page(page, prefix, after) for shard, *page in body}


def _page(body: Any, prefix: bytes, after: bytes | None) -> Page:
    """Decode one page of a scan. Raise an error unless its keys ascend from `after` on: the merge relies on that."""
    problem: RaftKVError = bad_reply("a scan")
    if type(body) is not list or len(body) < 2 or type(body[0]) is not list or type(body[1]) not in (bool, bytes):
        raise problem
    pairs: list[Pair] = []
    for item in body[0]:
        if type(item) is not list or len(item) < 3:
            raise problem
        key = item[0]
        value, _ = decode_value(item[1:], "a scan")
        if type(key) is not bytes or value is None:
            raise problem
        if not key.startswith(prefix) or (after is not None and key <= after):
            raise problem
        pairs.append((key, value))
        after = key
    more = body[1]
    if more is False:
        return Page(pairs, None)
    if more is True and pairs:
        return Page(pairs, after)
    if more is not True and (after is None or more > after):
        return Page(pairs, more)
    raise problem  # the same page again: the scan would never end
