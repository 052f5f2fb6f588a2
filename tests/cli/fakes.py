"""An SDK in memory for the tests of the command line: it answers, delays and fails as told."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from io import BytesIO
from types import SimpleNamespace
from typing import Any, NamedTuple, TypeVar

from raftkv.cli.interpreter.programs import command_table
from raftkv.cli.interpreter.session import Session, Settings
from raftkv.cli.output.printers import Printer
from raftkv.client.admin.losses import Forecast
from raftkv.client.admin.members import MemberChange
from raftkv.client.ranges.names import Name, delimiters_of
from raftkv.client.txn.core import TxnPhase
from raftkv.machines.counters import incremented
from raftkv.machines.shard_map import ShardMap
from raftkv.protocol.errors import Aborted, CasMismatch, RaftKVError, Unavailable, VersionMismatch
from raftkv.protocol.member_messages import MemberOp

T = TypeVar("T")


class FakeValue(NamedTuple):
    """A value with its version."""

    value: bytes
    version: int
    ttl_s: float | None = None
    expires_ms: int | None = None


def expiry(ttl_s: float | None, expires_ms: int | None) -> tuple[float | None, int | None]:
    """Both times of a value, by a clock that stands at 0."""
    if ttl_s is not None:
        return ttl_s, round(ttl_s * 1000)
    return (None, None) if expires_ms is None else (expires_ms / 1000, expires_ms)


@dataclass
class FakeKv:
    """Keys in a dict; `errors[key]` is raised, `delays_s[key]` waited for, `order` is what ran when."""

    data: dict[bytes, FakeValue] = field(default_factory=dict)
    errors: dict[bytes, RaftKVError] = field(default_factory=dict)
    delays_s: dict[bytes, float] = field(default_factory=dict)
    gates: dict[bytes, asyncio.Event] = field(default_factory=dict)
    order: list[tuple[str, bytes]] = field(default_factory=list)
    in_flight: int = 0
    in_flight_max: int = 0
    revision: int = 0
    closed: bool = False
    committed: list[bytes] = field(default_factory=list)
    aborted: list[bytes] = field(default_factory=list)

    async def _enter(self, verb: str, key: bytes) -> None:
        self.in_flight += 1
        self.in_flight_max = max(self.in_flight_max, self.in_flight)
        try:
            await asyncio.sleep(self.delays_s.get(key, 0))
            if key in self.gates:
                await self.gates[key].wait()
        finally:
            self.in_flight -= 1
        self.order.append((verb, key))
        if key in self.errors:
            raise self.errors[key]

    def _store(self, key: bytes, value: bytes, ttl_s: float | None = None, expires_ms: int | None = None) -> int:
        self.revision += 1
        self.data[key] = FakeValue(value, self.revision, *expiry(ttl_s, expires_ms))
        return self.revision

    async def get(self, key: bytes) -> FakeValue | None:
        await self._enter("get", key)
        return self.data.get(key)

    async def put(
        self,
        key: bytes,
        value: bytes,
        *,
        if_version: int | None = None,
        ttl_s: float | None = None,
        expires_ms: int | None = None,
        keep_ttl: bool = False,
    ) -> int:
        await self._enter("put", key)
        if if_version is not None and if_version != (self.data[key].version if key in self.data else 0):
            raise VersionMismatch(self.data[key].version if key in self.data else 0)
        if keep_ttl and key in self.data:
            expires_ms = self.data[key].expires_ms
        return self._store(key, value, ttl_s, expires_ms)

    async def expire(self, key: bytes, ttl_s: float | None) -> int:
        await self._enter("expire", key)
        if key not in self.data:
            raise VersionMismatch(0)
        return self._store(key, self.data[key].value, ttl_s)

    async def append(self, key: bytes, suffix: bytes) -> int:
        await self._enter("append", key)
        found = self.data.get(key)
        return self._store(key, (found.value if found else b"") + suffix)

    async def delete(self, key: bytes, *, if_version: int | None = None) -> bool:
        await self._enter("delete", key)
        version = self.data[key].version if key in self.data else 0
        if if_version not in (None, version):
            raise VersionMismatch(version)
        return self.data.pop(key, None) is not None

    async def cas(self, key: bytes, expected: bytes, new: bytes) -> int:
        await self._enter("cas", key)
        found = self.data.get(key)
        if found is None or found.value != expected:
            raise CasMismatch(found.value if found else None, found.version if found else 0)
        return self._store(key, new)

    async def scan(
        self, prefix=b"", *, after=None, limit=None, start=None, end=None, reverse=False, keys_only=False, skipped=None
    ) -> AsyncIterator[tuple[bytes, Any]]:
        assert not reverse
        await self._enter("scan", prefix)
        keys = sorted(key for key in self.data if key.startswith(prefix) and (after is None or key > after))
        for key in [key for key in keys if key >= (start or b"") and (end is None or key < end)][:limit]:
            if key in self.errors:
                raise self.errors[key]
            if key in self.gates:
                await self.gates[key].wait()
            yield key, self.data[key]

    async def ls(self, prefix, limit):
        async for batch in self._names(prefix, None):
            for each in batch[:limit]:
                yield each.name

    async def _names(self, prefix, delimiter):
        await self._enter("ls", prefix)
        keys = [key for key in self.data if key.startswith(prefix)]
        if keys:
            yield sorted({Name.of(key, prefix, delimiters_of(delimiter)) for key in keys})

    async def incr(self, key: bytes, by: int = 1, **times: float | None) -> int:
        return await self.run_transaction(lambda txn: txn.incr(key, by, **times))

    async def count(self, prefix=b"", *, start=None, end=None, progress=None) -> int:
        return len([key async for key, _ in self.scan(prefix, start=start, end=end)])

    async def delete_prefix(self, prefix=b"", *, all=False, progress=None) -> int:
        deleted = 0
        await self._enter("scan", prefix)
        for key in sorted(key for key in self.data if key.startswith(prefix)):
            deleted += await self.delete(key)
            progress(deleted)
        return deleted

    async def get_many(self, keys: Iterable[bytes], *, atomic: bool = True) -> dict[bytes, FakeValue]:
        return {key: found for key in keys if (found := await self.get(key)) is not None}

    async def existing(self, keys: Iterable[bytes], *, atomic: bool = True) -> set[bytes]:
        return set(keys) & self.data.keys()

    def with_timeout(self, timeout_s: float) -> FakeKv:
        return self

    def snapshot(self) -> FakeSnapshot:
        return FakeSnapshot(self)

    async def retention(self, prefix: bytes = b"") -> list[Any]:
        return []

    async def shard_count(self) -> int:
        return 4

    def transaction(self) -> FakeTransaction:
        return FakeTransaction(self)

    async def run_transaction(self, body: Callable[[Any], Awaitable[T]]) -> T:
        while True:
            txn = self.transaction()
            await txn.begin()
            result = await body(txn)
            if not txn._versions.keys() & self.data.keys():
                await txn.commit()
                return result

    async def txn_status(self, txid: bytes) -> str:
        await self._enter("status", txid)
        return "committed" if txid in self.committed else "unknown"

    async def resolve_txn(self, txid: bytes) -> str:
        await self._enter("resolve", txid)
        return "committed" if txid in self.committed else "aborted"

    def unsettled_writes(self) -> list[str]:
        return ["a write"] * self.in_flight

    async def close(self) -> None:
        self.closed = True


class FakeSnapshot:
    """Reads the live keys. `errors[b"snapshot"]` of the client is raised when it is taken."""

    def __init__(self, kv: FakeKv) -> None:
        self._view = kv

    async def __aenter__(self) -> FakeSnapshot:
        await self._view._enter("snapshot", b"snapshot")
        return self

    async def close(self) -> None:
        self._view.order.append(("close", b"snapshot"))


class FakeCollections:
    """The typed reads of a store that has only strings."""

    def __init__(self, kv: FakeKv) -> None:
        self._kv = kv

    async def get(self, key: bytes, txn: FakeTransaction | None = None) -> FakeValue | None:
        return await (txn or self._kv).get(key)

    async def scan(self, prefix: bytes, **bounds: Any) -> AsyncIterator[list[Any]]:
        async for pair in self._kv.scan(prefix, **bounds):
            yield [pair]


class FakeTransaction:
    """Writes into a copy; `errors[b"commit"]` and `errors[b"begin"]` of the client are raised there."""

    def __init__(self, kv: FakeKv) -> None:
        self._kv = kv
        self._data: dict[bytes, FakeValue] = {}
        self._written: set[bytes] = set()
        self.timeout_s = 0.0
        self.txid = b""
        self.phase = TxnPhase.NEW
        self.locked: list[bytes] = []
        self._cluster = SimpleNamespace(router=SimpleNamespace(cluster_version=0))
        self._writes = {}
        self._versions = {}
        """The keys that a bulk write assumes to be absent."""

    async def begin(self) -> None:
        await self._kv._enter("begin", b"begin")
        self.txid = (len(self._kv.committed) + len(self._kv.aborted) + 1).to_bytes(16)
        self._data = dict(self._kv.data)
        self.phase = TxnPhase.OPEN

    async def _enter(self, verb: str, key: bytes) -> None:
        if self.phase is TxnPhase.ABORTED:
            raise Aborted("it lost its locks")
        await self._kv._enter(f"txn {verb}", key)

    async def get(self, key: bytes, *, for_update: bool = False) -> FakeValue | None:
        await self._enter("get", key)
        self.locked += [key] if for_update else []
        return self._data.get(key)

    async def put(self, key, value, *, ttl_s=None, expires_ms=None, keep_ttl=False) -> None:
        await self._enter("put", key)
        if keep_ttl and key in self._data:
            expires_ms = self._data[key].expires_ms
        self._written.add(key)
        self._data[key] = FakeValue(value, 0, *expiry(ttl_s, expires_ms))

    def _write_all(self, items) -> None:
        """The keys' errors and delays apply at the commit."""
        self._writes.update(items)

    async def read_ahead(self, keys) -> None:
        await asyncio.sleep(0)

    async def _get(self, key: bytes) -> FakeValue | None:
        return self._data.get(key)

    async def append(self, key: bytes, suffix: bytes) -> None:
        await self._enter("append", key)
        found = self._data.get(key)
        self._written.add(key)
        self._data[key] = FakeValue((found.value if found else b"") + suffix, 0)

    async def incr(self, key: bytes, by: int = 1, *, ttl_s: float | None = None, max_ttl_s: None = None) -> int:
        assert max_ttl_s is None, "only the real client is tested with it"
        found = await self.get(key)
        total = incremented(found and found.value, by)
        await self.put(key, b"%d" % total, ttl_s=None if found else ttl_s, keep_ttl=True)
        return total

    async def expire(self, key: bytes, ttl_s: float | None) -> None:
        if (found := await self.get(key)) is None:
            raise VersionMismatch(0)
        await self.put(key, found.value, ttl_s=ttl_s)

    async def delete(self, key: bytes) -> None:
        await self._enter("delete", key)
        self._written.add(key)
        self._data.pop(key, None)

    async def scan(self, prefix: bytes, **options: Any) -> AsyncIterator[tuple[bytes, Any]]:
        await self._enter("scan", prefix)
        async for pair in FakeKv(self._data).scan(prefix, **options):
            yield pair

    async def count(self, prefix: bytes, *, start=None, end=None) -> int:
        return len([key async for key, _ in self.scan(prefix, start=start, end=end)])

    async def delete_prefix(self, prefix=b"", *, all=False) -> int:
        return len([await self.delete(key) async for key, _ in self.scan(prefix)])

    async def lock(self, *keys: bytes) -> None:
        await self._enter("lock", keys[0])
        self.locked += keys

    async def commit(self) -> None:
        for key, item in self._writes.items():
            value, ttl_ms = item[:2] if type(item) is list else (item, None)
            await self.put(key, value, ttl_s=ttl_ms and ttl_ms / 1000)
        await self._enter("commit", b"commit")
        for key in self._written:
            self._kv.data.pop(key, None)
            if key in self._data:
                self._kv.data[key] = self._data[key]
        self._kv.committed.append(self.txid)
        self.phase = TxnPhase.COMMITTED

    async def abort(self) -> None:
        self._kv.aborted.append(self.txid)
        self.phase = TxnPhase.ABORTED


@dataclass
class FakeControllers:
    """A shard map that Join and the like record calls of; `statuses[address]` answers Status."""

    shard_map: ShardMap = field(default_factory=lambda: ShardMap.initial(10))
    statuses: dict[str, Mapping[str, Any]] = field(default_factory=dict)
    calls: list[tuple[str, Any]] = field(default_factory=list)
    error: RaftKVError | None = None
    coordinator_groups: dict[int, Sequence[str]] = field(default_factory=dict)
    silent: bool = False
    forecasts: list[Forecast] = field(default_factory=list)

    def _call(self, name: str, details: Any) -> int:
        self.calls.append((name, details))
        if self.error is not None:
            raise self.error
        return self.shard_map.num + 1

    async def join(self, groups: Mapping[int, Sequence[str]]) -> int:
        return self._call("join", dict(groups))

    async def _former_addresses(self, gid: int) -> tuple[str, ...]:
        return ()

    async def leave(self, gids: Sequence[int], *, force: bool = False) -> int:
        return self._call("leave by force" if force else "leave", list(gids))

    async def foresee_loss(self, gids: Sequence[int], *, role: str = "shardkv") -> Forecast:
        self._call("foresee", (role, list(gids)))
        return self.forecasts.pop(0) if len(self.forecasts) > 1 else self.forecasts[0]

    async def give_up_lost(self, forecast: Forecast) -> int:
        return self._call("give up", forecast)

    async def move(self, shard: int, gid: int) -> int:
        return self._call("move", (shard, gid))

    async def query(self, num: int | None = None) -> ShardMap:
        self._call("query", num)
        return self.shard_map

    async def wait_beyond(self, num: int) -> ShardMap:
        if not self.silent and self.shard_map.num <= num:
            await asyncio.sleep(0.02)  # a held back answer
        if self.silent:
            raise Unavailable("nobody answers")
        return self.shard_map

    async def coordinators(self) -> Mapping[int, Sequence[str]]:
        return self.coordinator_groups

    async def status_of(self, address: str) -> Mapping[str, Any]:
        if address not in self.statuses:
            raise ConnectionRefusedError(address)
        return self.statuses[address]

    async def health_of(self, address: str) -> Mapping[str, Any]:
        return await self.status_of(address)

    async def raise_level(self, number: int) -> None:
        """Every daemon follows at once."""
        self._call("raise level", number)
        self.statuses = {address: {**answer, "level": number} for address, answer in self.statuses.items()}

    async def change_members(
        self, role: str, gid: int, op: MemberOp, place: int, address: str | None = None, *, seen: int = -1
    ) -> MemberChange:
        self._call(op.name.lower(), (role, gid, place, address, seen))
        return MemberChange(-1, True)

    async def transfer(self, address: str, target: int | None = None) -> None:
        self._call("transfer", (address, target))

    def unsettled_writes(self) -> list[str]:
        return []

    async def close(self) -> None:
        self.calls.append(("close", None))


@dataclass
class Fakes:
    """A connector that hands out one of each, and remembers the timeouts that were asked for."""

    kv_client: FakeKv = field(default_factory=FakeKv)
    controllers_client: FakeControllers = field(default_factory=FakeControllers)
    timeouts_s: list[float] = field(default_factory=list)
    has_user: bool = False

    def replace_secret(self, user: str, secret: str) -> bool:
        return user == "me"

    def backups(self, controllers: Sequence[str], timeout_s: float) -> Any:
        raise AssertionError("backups are tested with real daemons")

    def kv(self, controllers: Sequence[str], timeout_s: float) -> FakeKv:
        self.timeouts_s.append(timeout_s)
        return self.kv_client

    def collections(self, kv: FakeKv) -> FakeCollections:
        return FakeCollections(kv)

    def controllers(self, controllers: Sequence[str], timeout_s: float) -> FakeControllers:
        self.timeouts_s.append(timeout_s)
        return self.controllers_client


class Shell:
    """A session on fakes with a printer into memory."""

    def __init__(self, program: str = "raftkv-kv", output: str = "plain") -> None:
        self.fakes = Fakes()
        self.out = BytesIO()
        self.table = command_table(program)
        self.session = Session(Settings(program, ("c:1",), output=output), self.fakes)
        self.printer = Printer(output, self.out)
