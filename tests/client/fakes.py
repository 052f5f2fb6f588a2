"""A scripted cluster for the SDK's tests: real connections and frames, no Raft behind them.

Each server answers from a shared state, unless a rule says otherwise: a rule is a function that gets a
request and returns True if it has dealt with it (answered, dropped, closed the connection).
"""

from __future__ import annotations

import asyncio
import itertools
import random
import socket
import weakref
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Any

import msgpack

from raftkv.client.kv import RaftKV
from raftkv.machines.key_ranges import KeyRange, subtree_of
from raftkv.machines.records import RangePage
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shard_states import ShardState
from raftkv.machines.slots import shard_of
from raftkv.protocol import errors
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.messages import (
    KIND_HELLO,
    Hello,
    Verb,
    decode_hello,
    decode_request,
    encode_error_reply,
    encode_hello_reply,
    encode_reply,
    request_in,
)
from raftkv.protocol.replies.losses import NOTHING_LOST, encode_losses
from raftkv.protocol.replies.restores import NO_RESTORE
from raftkv.protocol.replies.transactions import State
from raftkv.protocol.requests.reads import (
    COUNT_ONLY,
    REVERSE,
    Exists,
    Get,
    Gets,
    KeysRead,
    Range,
    ReadOutcome,
    ReadShards,
    Scan,
    ScanShards,
)
from raftkv.protocol.transport.connection import Connection, Server
from tests.protocol.request_samples import decoded
from tests.virtual import run_virtual
from tests.wire import APPEND, APPEND_IF, CAS, DELETE, DELETE_SLICE, INCR, PUT, CoordinateOp, ReadOp

CLUSTER_ID = b"C" * 16
CLUSTER_VERSION = PRESENT.cluster_version(PRESENT.highest)


@dataclass
class Asked:
    """One request as a server got it."""

    server: FakeServer
    connection: Connection
    request_id: int
    verb: int
    body: list[Any]

    @property
    def command(self) -> list[Any]:
        """The command of a WRITE or CONTROL."""
        decoded: list[Any] = msgpack.unpackb(self.body[-1])
        return decoded

    def reply(self, body: Any) -> None:
        self.connection.send(encode_reply(self.request_id, body))

    def refuse(self, error: errors.RaftKVError) -> None:
        self.connection.send(encode_error_reply(self.request_id, *error.to_wire()))


Rule = Callable[[Asked], bool]


class FakeServer:
    """One daemon. `requests` are all it got; `rules` are asked in order, before the default answer."""

    def __init__(self, cluster: FakeCluster, role: str, gid: int, replica: int) -> None:
        self.cluster = cluster
        self.hello = Hello(
            cluster_id=CLUSTER_ID,
            role=role,
            gid=gid,
            replica=replica,
            store_id=b"S" * 16,
            cluster_version=CLUSTER_VERSION.number,
        )
        self.rules: list[Rule] = []
        self.requests: list[Asked] = []
        self.hellos: list[Hello] = []
        self.says_hello = True
        self.state = "follower"
        self.port = 0
        self._server: Server | None = None
        self._is_running = False

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    async def start(self) -> None:
        if not self.port:
            reservation = socket.socket()  # never listens, but keeps other processes off the port during a stop
            weakref.finalize(self, reservation.close)
            reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reservation.bind(("127.0.0.1", 0))
            self.port = reservation.getsockname()[1]
        self._server = await Server.listen("127.0.0.1", self.port, self._on_connection)
        self._is_running = True

    def stop(self) -> None:
        """Reset every connection and refuse new ones."""
        assert self._server is not None
        self._server.abort()
        self._is_running = False

    def asked(self, verb: int) -> list[Asked]:
        return [request for request in self.requests if request.verb == verb]

    @property
    def connections(self) -> int:
        assert self._server is not None
        return len(self._server.connections)

    def greet(self) -> None:
        """Say the hello that was held back to whoever is connected."""
        assert self._server is not None
        for connection in self._server.connections:
            connection.send(encode_hello_reply(self.hello))

    def _on_connection(self, connection: Connection) -> None:
        connection.on_frame = self._on_frame
        connection.on_lost = lambda connection, error: None

    def _on_frame(self, connection: Connection, frame: list[Any]) -> None:
        if frame[0] == KIND_HELLO:
            self.hellos.append(decode_hello(frame))
            if self.says_hello:
                connection.send(encode_hello_reply(self.hello))
            if request := request_in(frame):
                self._on_frame(connection, request)
            return
        self._handle(Asked(self, connection, *decode_request(frame)))

    def _handle(self, asked: Asked) -> None:
        self.requests.append(asked)
        for rule in self.rules:
            if rule(asked):
                return
        self.answer(asked)

    def answer(self, asked: Asked) -> None:
        """What a well-behaved server says."""
        try:
            if asked.verb == Verb.RELAY:
                self._relay(asked)
            else:
                asked.reply(self._body(asked))
        except errors.RaftKVError as error:
            asked.refuse(error)

    def _relay(self, asked: Asked) -> None:
        leader = self.cluster.leaders.get(self.hello.gid)
        if leader is None:
            raise errors.NotLeader(None)
        if not leader._is_running:
            raise errors.Unavailable(f"the leader at {leader.address} is not reachable from this replica")
        verb, *body = asked.body
        leader._handle(Asked(leader, asked.connection, asked.request_id, verb, body))

    def _body(self, asked: Asked) -> Any:
        if asked.verb in (Verb.STATUS, Verb.HEALTH):
            return {
                "role": self.hello.role,
                "gid": self.hello.gid,
                "replica": self.hello.replica,
                "state": self.state,
                "address": self.address,
                "members": {str(self.hello.replica): self.address},
                "term": 1,
                "version": self.hello.release,
                "level": self.hello.cluster_version,
                "levels": PRESENT.first[: self.hello.highest + 1],
            }
        if asked.verb == Verb.COORDINATE and asked.body[0] == CoordinateOp.STATUS:
            reply = self.cluster.coordinate(asked.body)
            if reply[0] != State.UNKNOWN:  # a follower knows only what is logged
                return reply
        leader = self.cluster.leaders.get(self.hello.gid)
        if leader is not self:
            raise errors.NotLeader(leader.address if leader is not None else None)
        if asked.verb == Verb.CONFIG:
            return self.cluster.config(self.cluster.shard_map)
        if asked.verb == Verb.CONTROL:
            return self.cluster.control(asked.command)
        if asked.verb == Verb.WRITE:
            decoded(Verb.WRITE, asked.body)
            return self.cluster.write(self.hello.gid, asked.command)
        if asked.verb == Verb.TXN:
            return self.cluster.txn(self.hello.gid, asked.command)
        if asked.verb == Verb.COORDINATE:
            return self.cluster.coordinate(asked.body)
        assert asked.verb == Verb.READ
        return self.cluster.read(self.hello.gid, asked.body)


@dataclass
class FakeCluster:
    """Three controllers, and groups of three; the state that they would replicate is here."""

    shards: int = 4
    gids: tuple[int, ...] = (1, 2)
    cluster_time_ms: int = 1_000
    controllers: list[FakeServer] = field(default_factory=list)
    groups: dict[int, list[FakeServer]] = field(default_factory=dict)
    leaders: dict[int, FakeServer | None] = field(default_factory=dict)
    replies: dict[tuple[int, bytes, int], list[Any]] = field(default_factory=dict)
    acknowledged: dict[tuple[int, bytes], int] = field(default_factory=dict)
    data: dict[bytes, tuple[bytes, int]] = field(default_factory=dict)
    revision: int = 0
    holders: dict[int, int] = field(default_factory=dict)
    """The groups that say they serve shards which the map gives to others."""
    applied: list[list[Any]] = field(default_factory=list)

    async def start(self) -> None:
        self.controllers = [FakeServer(self, "controller", 0, replica) for replica in range(3)]
        self.groups = {gid: [FakeServer(self, "shardkv", gid, replica) for replica in range(3)] for gid in self.gids}
        for server in self.servers:
            await server.start()
        self.leaders = {gid: self.groups[gid][0] for gid in self.gids}
        self.leaders[0] = self.controllers[0]
        self.shard_map = self.make_map(1)

    def make_map(self, num: int, owners: tuple[int, ...] | None = None) -> ShardMap:
        if owners is None:
            owners = tuple(self.gids[shard % len(self.gids)] for shard in range(self.shards))
        return ShardMap(num, owners, {gid: tuple(s.address for s in servers) for gid, servers in self.groups.items()})

    @property
    def servers(self) -> list[FakeServer]:
        return [*self.controllers, *(server for servers in self.groups.values() for server in servers)]

    @property
    def addresses(self) -> list[str]:
        return [server.address for server in self.controllers]

    def stop(self) -> None:
        for server in self.servers:
            server.stop()

    def asked(self, verb: int) -> list[Asked]:
        return [asked for server in self.servers for asked in server.asked(verb)]

    def everywhere(self, gid: int, rule: Rule) -> None:
        for server in self.groups[gid] if gid else self.controllers:
            server.rules.append(rule)

    def write(self, gid: int, command: list[Any]) -> list[Any]:
        op, shard, client_id, seq, first_unacked, _timestamp, key, *args = command
        if self.shard_map.owner(shard) != gid:
            raise errors.WrongGroup(self.shard_map.num, -1)
        known = self.replies.get((shard, client_id, seq))
        if known is not None:
            return known
        if seq < self.acknowledged.get((shard, client_id), 0):
            raise errors.Expired("its reply was acknowledged before")
        self.acknowledged[shard, client_id] = max(first_unacked, self.acknowledged.get((shard, client_id), 0))
        self.applied.append(command)
        result = self._delete_slice(shard, key, *args) if op == DELETE_SLICE else self._apply(op, key, args)
        self.replies[shard, client_id, seq] = result
        return result

    def _apply(self, op: int, key: bytes, args: list[Any]) -> list[Any]:
        value, version = self.data.get(key, (None, 0))
        if op in (PUT, APPEND_IF) and args[1] is not None and args[1] != version:
            return errors.VersionMismatch(version).to_result()
        if op == CAS and value != args[0]:
            return errors.CasMismatch(value, version).to_result()
        self.revision += 1
        if op == DELETE:
            self.data.pop(key, None)
            return [0, value is not None, self.revision]
        if op == INCR:
            count = int(value or 0) + args[0]
            self.data[key] = (b"%d" % count, self.revision)
            return [0, count, self.revision]
        appended = (value or b"") + args[0]
        new = {PUT: args[0], APPEND: appended, APPEND_IF: appended, CAS: args[-1]}[op]
        self.data[key] = (new, self.revision)
        return [0, self.revision]

    def _delete_slice(self, shard: int, prefix: bytes, low: bytes, high: bytes | None, keys_max: int) -> list[Any]:
        keys = self._keys_in([shard], KeyRange(prefix, low, high))
        for key in keys[:keys_max]:
            self._apply(DELETE, key, [b""])
        return [0, [len(keys[:keys_max]), [], next(iter(keys[keys_max:]), None)]]

    def _keys_in(self, shards: list[int], keys: KeyRange) -> list[bytes]:
        return sorted(key for key in self.data if keys.holds(key) and shard_of(key, self.shards) in shards)

    def _range(self, gid: int, read: Range, served: list[int]) -> list[Any]:
        page = RangePage()
        page.unserved = [shard for shard in read.shards if shard not in served]
        page.origin = [gid, self.shard_map.num, self.revision]
        keys = self._keys_in([*{*read.shards} & {*served}], KeyRange(read.prefix, read.low, read.high))
        if read.range_flags == COUNT_ONLY:
            page.count = len(keys)
            return page.to_wire()
        names: dict[bytes, bytes] = {}
        for key in reversed(keys) if read.range_flags == REVERSE else keys:
            subtree = subtree_of(key, read.prefix, read.delimiters)
            names.setdefault(key if subtree is None else subtree.prefix, key)
        for key in names.values():
            if page.count == read.max_pairs:
                page.resume = key + b"\0" if read.range_flags == REVERSE else key
                break
            value, version = self.data[key]
            page.count += 1
            page.keys.append(key)
            page.values.append(value)
            page.versions.append(version)
        return page.to_wire()

    def _found(self, key: bytes) -> list[Any]:
        return list(self.data.get(key, (None, 0, 0)))

    def read(self, gid: int, body: list[Any]) -> Any:
        read = decoded(Verb.READ, body)
        served = [shard for shard in range(self.shards) if self.holders.get(shard, self.shard_map.owner(shard)) == gid]
        if isinstance(read, ReadShards):
            return [self.shard_map.num, [[shard, int(ShardState.SERVING), 0, 0] for shard in served]]
        if isinstance(read, ReadOutcome) and read.shard in served:
            return None
        if read.shard not in served:
            raise errors.WrongGroup(self.shard_map.num, -1)
        if isinstance(read, Get):
            return self._found(read.key)
        if isinstance(read, KeysRead):
            found = map(self._found, takewhile(lambda key: shard_of(key, self.shards) in served, read.keys))
            if isinstance(read, Gets):
                return list(found)
            return [value is not None if isinstance(read, Exists) else version for value, version, *_ in found]
        if isinstance(read, Range):
            return self._range(gid, read, served)
        if isinstance(read, ScanShards):
            pages = []
            for shard in read.shards:
                if self.shard_map.owner(shard) == gid:
                    bounds = [read.prefix, read.after_key, read.max_pairs, read.max_bytes]
                    pages.append([shard, *self.read(gid, [-1, 0, ReadOp.SCAN, shard, *bounds])])
            return pages
        assert isinstance(read, Scan)
        low = b"" if read.after_key is None else read.after_key + b"\0"
        keys = self._keys_in([read.shard], KeyRange(read.prefix, low))
        page = keys[: read.max_pairs]
        return [[[key, *self.data[key]] for key in page], len(keys) > len(page)]

    def config(self, shard_map: ShardMap) -> list[Any]:
        """The reply to a CONFIG, with this map."""
        state = [0, self.coordinator_groups(), [CLUSTER_VERSION.number, CLUSTER_VERSION.release], self.addresses, []]
        return [shard_map.encode(), self.cluster_time_ms, *state, encode_losses(NOTHING_LOST), NO_RESTORE, [0, 0]]

    def coordinator_groups(self) -> list[Any]:
        """The registered coordinator groups, as [gid, addresses]."""
        return []

    def txn(self, gid: int, command: list[Any]) -> list[Any]:
        raise errors.BadRequest("there are no transactions here")

    def coordinate(self, body: list[Any]) -> list[Any]:
        raise errors.BadRequest("there are no transactions here")

    def control(self, command: list[Any]) -> list[Any]:
        client_id, seq = command[2], command[3]
        known = self.replies.get((-1, client_id, seq))
        if known is None:
            self.applied.append(command)
            known = self.replies[-1, client_id, seq] = [0, 7]
        return known


def with_cluster(
    test: Callable[[FakeCluster], Awaitable[None]], make: type[FakeCluster] | None = None, **options: Any
) -> None:
    """Run the test against a new cluster in virtual time, and check that it leaves no task behind."""

    async def run() -> None:
        cluster = (make or FakeCluster)(**options)
        await cluster.start()
        try:
            await test(cluster)
        finally:
            cluster.stop()
            await asyncio.sleep(0)
        left = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
        assert not left, left

    run_virtual(run())


def first(count: int, then: Rule) -> Rule:
    """`then`, for the first `count` requests only."""
    left = count

    def rule(asked: Asked) -> bool:
        nonlocal left
        if left == 0 or not then(asked):
            return False
        left -= 1
        return True

    return rule


def drop(asked: Asked) -> bool:
    """The request is lost."""
    return True


def apply_and_drop(asked: Asked) -> bool:
    """The request is carried out; its reply is lost."""
    asked.server._body(asked)
    return True


def apply_and_reset(asked: Asked) -> bool:
    """Carried out; then the connection breaks before the reply."""
    asked.server._body(asked)
    asked.connection.abort()
    return True


def reset(asked: Asked) -> bool:
    asked.connection.abort()
    return True


def refusing(error: errors.RaftKVError) -> Rule:
    def rule(asked: Asked) -> bool:
        asked.refuse(error)
        return True

    return rule


def on_verb(verb: int, rule: Rule) -> Rule:
    return lambda asked: asked.verb == verb and rule(asked)


def keys_of_shard(shard: int, shards: int = 4) -> list[bytes]:
    return [key for key in (b"key%d" % n for n in range(100)) if shard_of(key, shards) == shard]


SHARDS = 4


def key_of(gid: int, n: int = 0) -> bytes:
    """The nth key that group `gid` serves (shards go round the groups 1 and 2)."""
    keys = (b"key%d" % number for number in itertools.count())
    mine = (key for key in keys if shard_of(key, SHARDS) % 2 == gid - 1)
    return next(itertools.islice(mine, n, None))


def client(cluster: FakeCluster, timeout_s: float = 10.0, **options: Any) -> RaftKV:
    return RaftKV(cluster.addresses, timeout_s=timeout_s, rng=random.Random(1), **options)
