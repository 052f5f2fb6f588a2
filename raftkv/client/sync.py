"""`SyncRaftKV` and `SyncControllers`: the SDK without await. Each has an event loop of its own.

Any number of threads may use one object at once; a transaction or a scan belongs to one of them. In a thread that runs
an event loop, as a notebook does, a call blocks that loop. Ctrl-C ends the main thread's request, but not those of
other threads. It raises `Interrupted` if a write may have applied, and KeyboardInterrupt if none can have.
The object stays usable after both, and in the child of a fork, where it is a client of its own.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Literal, TypeVar, overload

from raftkv.client import writes
from raftkv.client.batches import BulkWrite, ByKey, Pairs, chunks
from raftkv.client.cluster import TIMEOUT_S_DEFAULT
from raftkv.client.controllers import Controllers, Status
from raftkv.client.kv import RaftKV, Value
from raftkv.client.members import MemberChange
from raftkv.client.runner import Runner
from raftkv.client.shortcut import Shortcut
from raftkv.client.values import Values, as_key, as_keys, expiring
from raftkv.protocol.errors import Interrupted, RaftKVError
from raftkv.protocol.member_messages import MemberOp

if TYPE_CHECKING:
    import ssl

    from raftkv.client.losses import Forecast
    from raftkv.client.sync_transactions import SyncTransaction
    from raftkv.client.txn_status import TxnStatus
    from raftkv.machines.shard_map import ShardMap

T = TypeVar("T")


class SyncRaftKV:
    """The blocking client of the store. `raftkv.connect` makes one; it serves all threads, and survives a fork.

    `controllers` are "HOST:PORT" each. `timeout_s` is the deadline of each request; a scan makes one request for each
    page. With `reads='follower'` reads are spread over all replicas; they are as linearizable as the leader's, and
    somewhat slower. `rng` is for tests: it makes the client's id, which must be unpredictable in any other program.

    Keys and values are bytes, or str, which is encoded as UTF-8. Results are bytes.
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
        self._kv = RaftKV(controllers, timeout_s=timeout_s, ssl=ssl, rng=rng, reads=reads)
        self._runner = Runner(self._kv)
        self._shortcut = Shortcut(self._kv, self._runner)

    def get(self, key: bytes | str) -> Value | None:
        """Return the key's value and version, or None if it doesn't exist. The read is atomic and linearizable."""
        return self._shortcut.get(as_key(key))

    def put(
        self,
        key: bytes | str,
        value: bytes | str,
        *,
        if_version: int | None = None,
        ttl_s: float | None = None,
        expires_ms: int | None = None,
    ) -> int:
        """Store a value atomically, and return its version.

        If `if_version` is given, the key must be at that version, or absent if it is 0: else raise VersionMismatch.

        The value expires `ttl_s` after the write. Or give the `expires_ms` of the value that was there, and the new one
        expires when the old one would have. Without either it never expires, even if the old one did.
        """
        return self._shortcut.write(writes.put(key, value, if_version, ttl_s, expires_ms))

    def append(self, key: bytes | str, suffix: bytes | str, *, if_version: int | None = None) -> int:
        """Atomically append `suffix` to the value, which keeps its expiry. Return the new version.

        An absent key gets `suffix` as its value. `if_version` is as in `put`, and needs cluster version (level) 1.
        """
        return self._shortcut.write(writes.append(key, suffix, if_version))

    def incr(self, key: bytes | str, by: int = 1) -> int:
        """Atomically add `by`, which may be negative, to the key's counter. Return the sum.

        A counter is a signed 64-bit integer in decimal, such as b"42". An absent key counts as 0, and the key keeps its
        expiry. Raise BadCounter if the value is something else, or if the sum would overflow.

        Below cluster version (level) 2 this runs a transaction, which is slower and may raise CommitUnknown.
        """
        return self._shortcut.write(writes.incr(key, by), lambda: self._kv.incr(key, by))

    def expire(self, key: bytes | str, ttl_s: float | None, *, if_version: int | None = None) -> int:
        """Atomically let the value expire `ttl_s` from now, or never if `ttl_s` is None. Return its new version.

        The value isn't sent again, however large it is. Raise VersionMismatch if there is no such key, or if it isn't
        at `if_version`. This needs cluster version (level) 1.
        """
        return self._shortcut.write(writes.expire(key, ttl_s, if_version))

    def delete(self, key: bytes | str, *, if_version: int | None = None) -> bool:
        """Delete the key atomically. Return whether it existed. `if_version` is as in `append`."""
        return self._shortcut.write(writes.delete(key, if_version))

    def cas(self, key: bytes | str, expected: bytes | str, new: bytes | str) -> int:
        """Atomically set the value to `new` if it is `expected`, else raise CasMismatch. Return the new version."""
        return self._shortcut.write(writes.cas(key, expected, new))

    def get_many(self, keys: Iterable[bytes | str]) -> Values:
        """Return a dict from those keys that exist to their values, in the order of `keys`.

        Its keys are bytes, but lookups accept a str, too. One request reads hundreds of keys. This is not atomic: each
        key is read linearizably, and a transaction may commit between two reads.
        """
        return self._runner.run(self._kv.get_many(as_keys(keys)))  # an iterator runs here: it may use the client

    def existing(self, keys: Iterable[bytes | str]) -> set[bytes]:
        """Return those of the keys that exist, without fetching their values. Like `get_many`, this is not atomic."""
        return self._runner.run(self._kv.existing(as_keys(keys)))

    @overload  # given the union, mypy rejects a dict literal that mixes bytes and str
    def put_many(self, mapping: ByKey[bytes | str], *, ttl_s: float | None = None) -> None: ...
    @overload
    def put_many(self, mapping: Pairs, *, ttl_s: float | None = None) -> None: ...
    def put_many(self, mapping: ByKey[bytes | str] | Pairs, *, ttl_s: float | None = None) -> None:
        """Store any number of pairs: a mapping, or an iterable of (key, value). With `ttl_s` each value expires.

        An iterable is read some megabytes ahead of the writes. If a key occurs twice, the later value wins.

        This is not atomic: pairs are written in batches. After OutcomeUnknown, or an error in the input, any subset of
        them may be stored, and calling it again is safe. For an atomic write, use `commit_if`.
        """
        expiring(b"", ttl_s, None)
        with BulkWrite("put_many") as bulk:
            try:
                for chunk in chunks(mapping):  # an iterator runs here: it may use the client
                    self._runner.run(self._kv._put_chunk(bulk, chunk, ttl_s))
            except KeyboardInterrupt:
                if bulk.has_begun:
                    raise Interrupted(bulk.name) from None
                raise

    def commit_if(self, versions: ByKey[int], writes: ByKey[bytes | str | None]) -> None:
        """Atomically apply `writes` if every key of `versions` is at its version; 0 means that it must be absent.

        A value of None deletes its key. If a version differs, nothing is written, and VersionMismatch names the `key`.
        This is a transaction, with the limits and the errors of `run_transaction`.
        """
        self._runner.run(self._kv.commit_if(versions, writes))

    def scan(
        self,
        prefix: bytes | str = b"",
        *,
        after: bytes | str | None = None,
        limit: int | None = None,
        start: bytes | str | None = None,
        end: bytes | str | None = None,
    ) -> Generator[tuple[bytes, Value], None, None]:
        """Yield (key, value) for the keys that begin with `prefix`, in byte order: at most `limit`.

        `start` is an inclusive lower bound, `after` an exclusive one, and `end` an exclusive upper bound. Pages are
        fetched as the pairs are consumed, and other requests may be made in between. This is not atomic: only each page
        is a consistent snapshot of its shard.
        """
        batches = self._kv._scanner(prefix).batches(after, limit, start, end)

        async def following() -> list[tuple[bytes, Value]] | None:
            return await anext(batches, None)

        try:
            while (batch := self._runner.run(following())) is not None:
                yield from batch
        finally:
            if not self._runner.closed and not self._runner.is_inside:  # else the loop finalizes the generator
                self._runner.run(batches.aclose())

    def count(self, prefix: bytes | str = b"", *, progress: Callable[[int], object] | None = None) -> int:
        """Return how many keys begin with `prefix`. This scans the keys, without their values, and is not atomic.

        `progress` is called now and then with the number so far. It must not use the client.
        """
        return self._runner.run(self._kv.count(prefix, progress=progress))

    def delete_prefix(self, prefix: bytes | str, *, progress: Callable[[int], object] | None = None) -> int:
        """Delete the keys that begin with `prefix`, and return how many. An empty prefix deletes ALL keys.

        This is not atomic: keys are deleted in batches, and one that is created meanwhile may stay. After
        OutcomeUnknown some may be deleted, and calling it again is safe. `progress` is as in `count`.
        """
        return self._runner.run(self._kv.delete_prefix(prefix, progress=progress))

    def transaction(self) -> SyncTransaction:
        """Return a new transaction, which is atomic and strictly serializable. Use it as a context manager.

        It commits at the end of the block, and aborts if an exception leaves the block. This is one attempt: after
        Conflict or Aborted nothing was written. `run_transaction` retries instead.
        """
        from raftkv.client.sync_transactions import SyncTransaction

        return SyncTransaction(self._kv.transaction(), self._runner)

    def run_transaction(self, body: Callable[[SyncTransaction], T]) -> T:
        """Run `body(txn)` in a transaction, commit it atomically, and return what `body` has returned.

        After a conflict the transaction waits for its keys in a FIFO queue, and is retried. So `body` may run several
        times, also on stale values, and should do nothing but read and write in `txn`. Its result or exception reaches
        the caller only if what it read was current.

        If `body` raises, the transaction is aborted. CommitUnknown means that it may have been committed: then it isn't
        run again. `body` is an `async def` for the asyncio client, and a plain function for the blocking one.
        """
        from raftkv.client.sync_transactions import run_transaction

        return run_transaction(self._kv.attempts(), self._runner, body)

    def txn_status(self, txid: bytes) -> TxnStatus:
        """Return a transaction's state, as far as the servers know it. An open one may still be committed later."""
        return self._runner.run(self._kv.txn_status(txid))

    def resolve_txn(self, txid: bytes) -> TxnStatus:
        """End a transaction permanently, and return whether it is committed or aborted. Use this after CommitUnknown.

        A transaction that isn't committed yet is aborted, even if its client is alive. Every shard has to answer. Raise
        Expired if the transaction is so old that its outcome is forgotten, Unavailable if no coordinator is
        registered, or Timeout.
        """
        return self._runner.run(self._kv.resolve_txn(txid))

    def close(self) -> None:
        """Close the connections; the object can't be used any more. Requests of other threads fail."""
        try:
            self._runner.close()
        finally:
            self._shortcut.close()

    def __enter__(self) -> SyncRaftKV:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        self.close()


class SyncControllers:
    """The blocking client of the controllers: the shard map, the members of groups, and the status of daemons."""

    def __init__(
        self,
        controllers: Sequence[str],
        *,
        timeout_s: float = TIMEOUT_S_DEFAULT,
        ssl: ssl.SSLContext | None = None,
        rng: random.Random | None = None,
    ) -> None:
        self._controllers = Controllers(controllers, timeout_s=timeout_s, ssl=ssl, rng=rng)
        self._runner = Runner(self._controllers)

    def join(self, groups: Mapping[int, Sequence[str]]) -> int:
        """Add groups, given as the addresses of their replicas by gid. Return the number of the new configuration.

        Shards move to the new groups, and are served meanwhile. Raise GroupExists, BadRequest.
        """
        return self._runner.run(self._controllers.join(groups))

    def leave(self, gids: Sequence[int], *, force: bool = False) -> int:
        """Remove groups. Return the number of the new configuration. Raise NoSuchGroup, LastGroup.

        The last group leaves only if it says that its shards are empty. With `force` it isn't asked, and all data is
        given up; this is refused (BadRequest) while one of its replicas answers.
        """
        return self._runner.run(self._controllers.leave(gids, force=force))

    def foresee_loss(self, gids: Sequence[int], *, role: str = "shardkv") -> Forecast:
        """Return what is lost if groups whose disks are all gone are declared lost. This changes nothing.

        With role "coordinator" they are groups of coordinators. Raise BadRequest if one of their replicas answers,
        LastGroup if no group that serves shards would be left, and Unavailable if that can't be found out now.
        """
        return self._runner.run(self._controllers.foresee_loss(gids, role=role))

    def give_up_lost(self, forecast: Forecast) -> int:
        """Declare the groups of a fresh `foresee_loss` forecast lost. Return the latest configuration's number.

        Their shards go to others, and what the forecast calls lost begins again, empty. Raise BadRequest if the shard
        map has changed since then.
        """
        return self._runner.run(self._controllers.give_up_lost(forecast))

    def change_members(
        self, role: str, gid: int, op: MemberOp, place: int, address: str | None = None, *, seen: int = -1
    ) -> MemberChange:
        """Begin to replace, add or remove the replica with ID `place`, and return once the request is committed.

        The group's leader goes on with it; `raftkv.client.members` says how far it is. `role` is that of the group's
        daemons, and `gid` is ignored for controllers. The daemon that is to come waits at `address`, by default that of
        the replica that it replaces. `seen` is the index of the membership that the caller has decided by, or -1.

        Repeating a change in progress is harmless. Raise BadRequest if the group refuses, and says why; NoSuchGroup.
        """
        return self._runner.run(self._controllers.change_members(role, gid, op, place, address, seen=seen))

    def move(self, shard: int, gid: int) -> int:
        """Move one shard to a group. Return the number of the new configuration. Raise BadShard, NoSuchGroup."""
        return self._runner.run(self._controllers.move(shard, gid))

    def query(self, num: int | None = None) -> ShardMap:
        """Return configuration `num` of the shard map, or the latest one. Raise NoSuchConfig."""
        return self._runner.run(self._controllers.query(num))

    def coordinators(self) -> dict[int, tuple[str, ...]]:
        """Return the addresses of each group of coordinators that has registered, by gid."""
        return self._runner.run(self._controllers.coordinators())

    def status(self) -> dict[str, Status | RaftKVError]:
        """Return the status of each controller by address, or the error if a controller doesn't answer."""
        return self._runner.run(self._controllers.status())

    def status_of(self, address: str) -> Status:
        """Return the status of the daemon at `address`, whatever its role.

        The daemon is asked only once, since no other one can answer for it. Raise Unavailable if it doesn't answer.
        """
        return self._runner.run(self._controllers.status_of(address))

    def close(self) -> None:
        """Close the connections; the object can't be used any more. Requests of other threads fail."""
        self._runner.close()

    def __enter__(self) -> SyncControllers:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        self.close()
