"""`SyncRaftKV` and `SyncControllers`: the SDK without await. Each has an event loop of its own.

They are for programs and threads that don't run asyncio. Any number of threads may use one object at once; a
transaction or a scan belongs to one of them. Ctrl-C ends the main thread's request, but neither the connection nor the
requests of other threads. It raises `Interrupted` if a write may have applied, and KeyboardInterrupt if none can have.
The object stays usable after both, and in the child of a fork, where it is a client of its own.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Literal, TypeVar

from raftkv.client.cluster import TIMEOUT_S_DEFAULT
from raftkv.client.controllers import Controllers, Status
from raftkv.client.kv import RaftKV, Value
from raftkv.client.members import MemberChange
from raftkv.client.runner import Runner
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.member_messages import MemberOp

if TYPE_CHECKING:
    import ssl

    from raftkv.client.losses import Forecast
    from raftkv.client.sync_transactions import SyncTransaction
    from raftkv.client.txn_status import TxnStatus
    from raftkv.machines.shard_map import ShardMap

T = TypeVar("T")


class SyncRaftKV:
    """`RaftKV` without await."""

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

    def get(self, key: bytes) -> Value | None:
        """See `RaftKV.get`."""
        return self._runner.run(self._kv.get(key))

    def put(
        self,
        key: bytes,
        value: bytes,
        *,
        if_version: int | None = None,
        ttl_s: float | None = None,
        expires_ms: int | None = None,
    ) -> int:
        """See `RaftKV.put`."""
        return self._runner.run(self._kv.put(key, value, if_version=if_version, ttl_s=ttl_s, expires_ms=expires_ms))

    def append(self, key: bytes, suffix: bytes, *, if_version: int | None = None) -> int:
        """See `RaftKV.append`."""
        return self._runner.run(self._kv.append(key, suffix, if_version=if_version))

    def expire(self, key: bytes, ttl_s: float | None, *, if_version: int | None = None) -> int:
        """See `RaftKV.expire`."""
        return self._runner.run(self._kv.expire(key, ttl_s, if_version=if_version))

    def delete(self, key: bytes, *, if_version: int | None = None) -> bool:
        """See `RaftKV.delete`."""
        return self._runner.run(self._kv.delete(key, if_version=if_version))

    def cas(self, key: bytes, expected: bytes, new: bytes) -> int:
        """See `RaftKV.cas`."""
        return self._runner.run(self._kv.cas(key, expected, new))

    def existing(self, keys: Iterable[bytes]) -> set[bytes]:
        """See `RaftKV.existing`."""
        return self._runner.run(self._kv.existing(keys))

    def scan(
        self, prefix: bytes = b"", *, after: bytes | None = None, limit: int | None = None
    ) -> Iterator[tuple[bytes, Value]]:
        """Yield pairs as `RaftKV.scan` does. Other requests may be made between two pairs."""
        pairs = self._kv.scan(prefix, after=after, limit=limit)

        async def following() -> tuple[bytes, Value] | None:
            return await anext(pairs, None)

        try:
            while (pair := self._runner.run(following())) is not None:
                yield pair
        finally:
            if not self._runner.closed:
                self._runner.run(pairs.aclose())

    def transaction(self) -> SyncTransaction:
        """Return a new transaction: `with kv.transaction() as txn:`. See `RaftKV.transaction`."""
        from raftkv.client.sync_transactions import SyncTransaction

        return SyncTransaction(self._kv.transaction(), self._runner)

    def run_transaction(self, body: Callable[[SyncTransaction], T]) -> T:
        """Run `body`, which doesn't await, in a transaction. See `RaftKV.run_transaction`."""
        from raftkv.client.sync_transactions import run_transaction

        return run_transaction(self._kv.attempts(), self._runner, body)

    def txn_status(self, txid: bytes) -> TxnStatus:
        """As `RaftKV.txn_status`."""
        return self._runner.run(self._kv.txn_status(txid))

    def resolve_txn(self, txid: bytes) -> TxnStatus:
        """As `RaftKV.resolve_txn`."""
        return self._runner.run(self._kv.resolve_txn(txid))

    def close(self) -> None:
        """Close the connections; the object can't be used any more. Requests of other threads fail."""
        self._runner.close()

    def __enter__(self) -> SyncRaftKV:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        self.close()


class SyncControllers:
    """`Controllers` without await."""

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
        """See `Controllers.join`."""
        return self._runner.run(self._controllers.join(groups))

    def leave(self, gids: Sequence[int], *, force: bool = False) -> int:
        """See `Controllers.leave`."""
        return self._runner.run(self._controllers.leave(gids, force=force))

    def foresee_loss(self, gids: Sequence[int], *, role: str = "shardkv") -> Forecast:
        """See `Controllers.foresee_loss`."""
        return self._runner.run(self._controllers.foresee_loss(gids, role=role))

    def give_up_lost(self, forecast: Forecast) -> int:
        """See `Controllers.give_up_lost`."""
        return self._runner.run(self._controllers.give_up_lost(forecast))

    def change_members(
        self, role: str, gid: int, op: MemberOp, place: int, address: str | None = None, *, seen: int = -1
    ) -> MemberChange:
        """See `Controllers.change_members`."""
        return self._runner.run(self._controllers.change_members(role, gid, op, place, address, seen=seen))

    def move(self, shard: int, gid: int) -> int:
        """See `Controllers.move`."""
        return self._runner.run(self._controllers.move(shard, gid))

    def query(self, num: int | None = None) -> ShardMap:
        """See `Controllers.query`."""
        return self._runner.run(self._controllers.query(num))

    def coordinators(self) -> dict[int, tuple[str, ...]]:
        """See `Controllers.coordinators`."""
        return self._runner.run(self._controllers.coordinators())

    def status(self) -> dict[str, Status | RaftKVError]:
        """See `Controllers.status`."""
        return self._runner.run(self._controllers.status())

    def status_of(self, address: str) -> Status:
        """As `Controllers.status_of`."""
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
