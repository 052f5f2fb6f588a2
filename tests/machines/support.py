"""Helpers of the machines' tests: a replica that is a machine with a dict as its engine, and clients of it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Generic, TypeVar

import msgpack

from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.coordinator import CoordinatorMachine
from raftkv.machines.machine import SessionedMachine
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.slots import shard_of
from raftkv.raft.entry import Entry, EntryKind
from raftkv.storage.engine import Overlay, Range
from tests.wire import CONFIG, DRAIN, GIVE_UP, INIT, JOIN, LEAVE, LEAVE_DRAINED, LIFT, MAP_TIME, MOVE

CLUSTER_ID = b"cluster-id-16-by"
ADDRESSES = ["h:1", "h:2", "h:3"]


class DictEngine:
    """A storage engine in a dict, with what machines need of one."""

    def __init__(self, rows: Mapping[bytes, bytes] | None = None) -> None:
        self.rows: dict[bytes, bytes] = dict(rows or {})

    def get(self, key: bytes) -> bytes | None:
        return self.rows.get(key)

    def head(self, key: bytes) -> bytes | None:
        row = self.get(key)
        return None if row is None else row[:17]

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        return iter(sorted((key, row) for key, row in self.rows.items() if start <= key < end))

    def scan_back(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        return reversed(list(self.scan(start, end)))

    def reach(self, start: bytes, end: bytes, skips_max: int, is_reverse: bool = False) -> Any:
        from raftkv.storage.engine import Reach  # this module also runs with earlier releases, which lack it

        return Reach(None, 0)

    def write(self, changes: Mapping[bytes, bytes | None], range_deletes: Sequence[tuple[bytes, bytes]] = ()) -> None:
        for start, end in range_deletes:
            for key in [key for key in self.rows if start <= key < end]:
                del self.rows[key]
        for key, row in changes.items():
            if row is None:
                self.rows.pop(key, None)
            else:
                self.rows[key] = row

    def take_pause_s(self) -> float:
        return 0.0

    def set_loading(self, is_loading: bool) -> None:
        return None

    async def flush(self) -> None:
        return None

    async def checkpoint(self, directory: str, keys: Sequence[bytes] = ()) -> list[bytes | None]:
        raise NotImplementedError("a machine makes no checkpoints")

    @property
    def deleted_bytes(self) -> int:
        return 0

    @property
    def deletions(self) -> int:
        return 0

    def take_waste(self, free_bytes: int, dead: Sequence[Range] = ()) -> Any:
        return list(dead), 0

    async def reclaim(self, ranges: Sequence[Range]) -> None:
        return None

    def close(self) -> None:
        self.rows = {}

    async def abandon(self) -> None:
        self.close()


def encode(commands: Any) -> bytes:
    """Encode a command or a list of commands. Each may be an array or an instance of its class."""
    return msgpack.packb(commands, default=lambda command: msgpack.unpackb(command.encode()))


M = TypeVar("M", bound=SessionedMachine | CoordinatorMachine)


class Replica(Generic[M]):
    """A machine with its engine. It makes entries of commands, applies them, and writes what they change."""

    def __init__(self, machine: M) -> None:
        self.machine = machine
        self.engine = DictEngine()
        self.index = 0
        self.timestamp_ms = 0
        machine.load(self.engine)

    def apply(self, entry: Entry, commands: Sequence[Any] | None = None) -> list[list[Any]]:
        """Apply the entry. `commands`, if given, must come from the machine's codec."""
        view = Overlay(self.engine)
        results = self.machine.apply(view, entry, commands)
        self.engine.write(view.changes, view.range_deletes)
        return results

    def entry(self, commands: Sequence[Any], kind: int = EntryKind.COMMANDS) -> Entry:
        self.index += 1
        return Entry.make(1, self.index, kind, self.timestamp_ms, encode(commands))

    def run(self, *commands: Any) -> list[list[Any]]:
        """Apply the commands as one entry, from their encoded form."""
        return self.apply(self.entry(commands))

    def run_one(self, command: Any) -> list[Any]:
        (result,) = self.run(command)
        return result

    def decode(self, command: Any) -> Any:
        """Return the command as the machine gets it."""
        return self.machine.codec.decode(encode(command))

    def validate(self, command: Any, expected: type) -> None:
        """Check the command as a leader does for a request that carries commands of class `expected`."""
        self.machine.validate(self.decode(command), expected)

    def tick(self, advance_ms: int) -> None:
        self.timestamp_ms += advance_ms
        self.apply(self.entry([], EntryKind.TICK))


class Client:
    """A client that numbers its commands for each shard, as the SDK does. One is in flight unless told otherwise."""

    def __init__(self, name: int, *, shards: int = 10, timestamp_ms: int = 0) -> None:
        self.client_id = name.to_bytes(16, "big")
        self.shards = shards
        self.timestamp_ms = timestamp_ms
        self._seqs: dict[int, int] = {}

    def command(
        self,
        op: int,
        *args: Any,
        shard: int | None = None,
        seq: int | None = None,
        first_unacked: int | None = None,
        timestamp_ms: int | None = None,
    ) -> list[Any]:
        """Return the next command of this client. `shard` defaults to that of the key, which is `args[0]`."""
        if shard is None:
            shard = shard_of(args[0], self.shards)
        if seq is None:
            seq = self._seqs.get(shard, 0) + 1
            self._seqs[shard] = seq
        return [
            op,
            shard,
            self.client_id,
            seq,
            seq if first_unacked is None else first_unacked,
            self.timestamp_ms if timestamp_ms is None else timestamp_ms,
            *args,
        ]


def one_group(gid: int = 1, shards: int = 10, num: int = 1) -> ShardMap:
    return ShardMap(num, (gid,) * shards, {gid: tuple(ADDRESSES)})


def config_command(config: ShardMap) -> list[Any]:
    return [CONFIG, config.encode()]


def cluster_time_command(cluster_time_ms: int) -> list[Any]:
    return [MAP_TIME, cluster_time_ms]


def kv_replica(gid: int = 1, *, config: ShardMap | None = None, **options: Any) -> Replica[KvMachine]:
    """Return a replica that has taken configuration 1, which gives it all ten shards unless `config` says otherwise."""
    replica = Replica(KvMachine(gid, **options))
    assert replica.run_one(config_command(config or one_group(gid)))[0] == 0
    return replica


def read_key(machine: KvMachine, engine: Any, shard: int, key: bytes) -> tuple[Any, ...]:
    """Return (value or None, version), followed by the remaining time and the expiry if the value expires."""
    found = machine.reads.get(engine, shard, key)
    assert machine.reads.value(engine, shard, key) == found.value
    return (None, found.version) if found.value is None else tuple(found.to_wire())


def outcome_in(replica: Replica[KvMachine], shard: int, txid: bytes) -> Any:
    """Return a transaction's outcome in a shard, or None. Raise WrongGroup unless the shard is served."""
    return replica.machine.participants.outcome(replica.engine, replica.machine.placement.served(shard), txid)


class Controllers(Replica[ShardMapMachine]):
    """A replica of the controllers, with one client."""

    def __init__(self, shards: int = 10, *, init: bool = True) -> None:
        super().__init__(ShardMapMachine())
        self.client = Client(1)
        if init:
            assert self.run_one([INIT, CLUSTER_ID, shards]) == [0, 0]

    @property
    def latest(self) -> ShardMap:
        return self.machine.config(-1)

    def join(self, *gids: int) -> list[Any]:
        return self.run_one(self.client.command(JOIN, [[gid, addresses_of(gid)] for gid in gids], shard=-1))

    def leave(self, *gids: int, force: bool = False) -> list[Any]:
        return self.run_one(self.client.command(GIVE_UP if force else LEAVE, list(gids), shard=-1))

    def begin_last_leave(self, *gids: int, config_num: int | None = None) -> list[Any]:
        num = self.machine.config_num if config_num is None else config_num
        return self.run_one(self.client.command(DRAIN, list(gids), num, shard=-1))

    def cancel_last_leave(self, leave_num: int) -> list[Any]:
        return self.run_one(self.client.command(LIFT, leave_num, shard=-1))

    def finish_last_leave(self, leave_num: int, *gids: int) -> list[Any]:
        return self.run_one(self.client.command(LEAVE_DRAINED, list(gids), leave_num, shard=-1))

    def move(self, shard: int, gid: int) -> list[Any]:
        return self.run_one(self.client.command(MOVE, shard, gid, shard=-1))


def addresses_of(gid: int) -> list[str]:
    return [f"host-{gid}:{port}" for port in (3, 1, 2)]


def check_config(config: ShardMap, gids: Iterable[int]) -> None:
    """Check that a configuration has exactly these groups, their addresses in order, and evenly spread shards."""
    expected = sorted(gids)
    assert list(config.groups) == expected
    for gid in expected:
        assert list(config.groups[gid]) == addresses_of(gid)
    if not expected:
        assert set(config.owners) == {0}
        return
    counts = [len(config.shards_of(gid)) for gid in expected]
    assert sum(counts) == config.shards, "a shard is on a group that doesn't exist"
    assert max(counts) - min(counts) <= 1, config


def past_owners(replica: Any, shard: int) -> list[int]:
    """Return all past owners of a shard, according to the replica of a group."""
    while replica.machine.shards.past.read_earlier(replica.engine):
        pass
    return replica.machine.shards.past_owners(shard)
