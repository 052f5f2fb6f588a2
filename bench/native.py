"""Puts and gets sent directly to the group leaders by the native protocol: 100-byte values, uniform keys.

It bypasses the SDK, so that the load takes little CPU from the servers on the same machine. Nothing is retried.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

from bench.common import KEY_BYTES, cpu_s, key_of, map_of
from bench.timeline import Latency, Timeline, gc_paused, in_processes, recording
from raftkv.bench.generator import Schedule, poisson
from raftkv.machines.commands.keys import Put
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.slots import shard_of
from raftkv.protocol.addresses import parse_address
from raftkv.protocol.errors import ConnectionLost
from raftkv.protocol.limits import TIMESTAMP_AHEAD_MS_MAX
from raftkv.protocol.messages import Hello, Verb, decode_reply, encode_hello, encode_request
from raftkv.protocol.request_codec import encode
from raftkv.protocol.requests.reads import NO_FLAGS, Get
from raftkv.protocol.transport.channel import settle
from raftkv.protocol.transport.connection import Connection
from tests.system.cluster import Cluster

BUDGET_US = {("put", 64): "≤ 125 (goal 80)", ("put", 256): "≤ 85 (goal 50)", ("get", 64): "≤ 45 (goal 25)"}
VALUE = b"v" * 100
TABLE_KEYS_MAX = 100_000
"""Up to this many keys are formatted and hashed in advance, which saves the load CPU."""
_RUNS = itertools.count(1)
"""Successive loads reuse the client IDs, so each starts at higher sequence numbers."""


class Client:
    """A connection with its own session and one request in flight. It costs less CPU than a `Channel`."""

    def __init__(self, number: int, seq: int) -> None:
        self.client_id = random.Random(number).randbytes(16)
        self.seq = seq
        self.connection = Connection(self._on_frame, self._on_lost, reads_when_congested=True)
        self._loop = asyncio.get_running_loop()
        self._reply: asyncio.Future[list[Any]] = self._loop.create_future()

    async def connect(self, address: str) -> None:
        await self._loop.create_connection(lambda: self.connection, *parse_address(address))
        await self.ask(encode_hello(Hello.of_client()))

    def ask(self, frame: bytes) -> asyncio.Future[list[Any]]:
        """Send a frame, and return the future of the next frame that arrives. Raise ConnectionLost."""
        if self.connection.closing:
            raise ConnectionLost("closed")
        self._reply = self._loop.create_future()
        self.connection.send(frame)
        return self._reply

    def _on_frame(self, _: Connection, frame: list[Any]) -> None:
        settle(self._reply, frame)

    def _on_lost(self, _: Connection, error: Exception | None) -> None:
        settle(self._reply, ConnectionLost(str(error)))


@dataclass(frozen=True, slots=True)
class LoadPlan:
    """The load of one process on one leader. `client_numbers` has a number for each connection."""

    address: str
    gid: int
    shard_map: ShardMap
    operation: str
    client_numbers: range
    keys: int
    key_bytes: int
    run: int
    rate: float | None
    timestamp_ms: int

    @asynccontextmanager
    async def load(self) -> AsyncIterator[Timeline]:
        """Load the leader during the block. The tag of a request says whether it is a put."""
        rng = random.Random(f"{self.run} {self.client_numbers[0]}")
        owners, config_num = self.shard_map.owners, self.shard_map.num

        def locate(number: int) -> tuple[bytes, int]:
            key = key_of(number, self.key_bytes)
            return key, shard_of(key, len(owners))

        lookup = [*map(locate, range(self.keys))].__getitem__ if self.keys <= TABLE_KEYS_MAX else locate

        async def operate(idle: list[Client]) -> bool:
            client = idle.pop()  # the last one used, so that an open loop keeps few connections and sessions active
            while True:
                key, shard = lookup(int(rng.random() * self.keys))
                if owners[shard] == self.gid:
                    break
            client.seq += 1
            if is_put := self.operation == "put" or (self.operation == "mixed" and rng.random() < 0.5):
                command = Put(shard, client.client_id, client.seq, client.seq, self.timestamp_ms, key, VALUE, None)
                request = encode_request(client.seq, Verb.WRITE, [config_num, command.encode()])
            else:
                request = encode_request(client.seq, *encode(Get(NO_FLAGS, shard, key), config_num))
            try:
                _, error, _ = decode_reply(await client.ask(request))
            finally:
                idle.append(client)
            if error is not None:
                raise error
            return is_put

        with ExitStack() as stack, gc_paused():
            clients = [Client(number, self.run * 10_000_000) for number in self.client_numbers]
            for client in clients:
                stack.callback(client.connection.close)
                await client.connect(self.address)
            schedule = None
            if self.rate is not None:
                schedule = Schedule(poisson(random.Random(self.run), time.monotonic(), self.rate), self.rate)
            async with recording([clients] * len(clients), operate, schedule) as timeline:
                yield timeline


class Result(NamedTuple):
    """The figures of a closed loop. CPU is in µs per operation."""

    operation: str
    connections: int
    rate: float
    latency: Latency
    cpu_us: float
    leader_cpu_us: float
    errors: Counter[str]

    def text(self) -> str:
        budget = f"  {BUDGET_US.get((self.operation, self.connections), '')}"
        errors = f"  errors {dict(self.errors)}" if self.errors else ""
        return (
            f"{self.operation:4} {self.connections:4} connections {self.rate:9,.0f}/s  "
            f"mean {self.latency.mean_ms:6.2f} ms  p99 {self.latency.p99_ms:6.2f} ms  "
            f"CPU/op {self.cpu_us:6.1f} µs (leader {self.leader_cpu_us:5.1f}){budget}{errors}"
        )


class Workload:
    """Loads every group of a cluster from one process per group, on the first `keys` keys of `key_of`.

    An `operation` is "put", "get", or "mixed" for half of each. `connections` are per group.
    """

    def __init__(self, cluster: Cluster, keys: int, key_bytes: int = KEY_BYTES) -> None:
        self.cluster = cluster
        self.keys = keys
        self.key_bytes = key_bytes
        self.shard_map = map_of(cluster)

    @contextmanager
    def running(self, operation: str, connections: int, *, rate: float | None = None) -> Iterator[Timeline]:
        """Load during the block: in a closed loop, or with Poisson arrivals at `rate` per second and group."""
        run, plans = next(_RUNS), list[LoadPlan]()
        for gid in self.cluster.groups:
            leader = self.cluster.leader(gid)
            timestamp_ms = leader.status()["map_time_ms"] + TIMESTAMP_AHEAD_MS_MAX // 2  # valid for a long run
            first = len(plans) * 10_000
            numbers = range(first, first + connections)
            plans.append(
                LoadPlan(
                    leader.address,
                    gid,
                    self.shard_map,
                    operation,
                    numbers,
                    self.keys,
                    self.key_bytes,
                    run,
                    rate,
                    timestamp_ms,
                )
            )
        timeline = Timeline()
        with in_processes(*(plan.load for plan in plans)) as parts:
            yield timeline
        for part in parts:
            timeline.add(part)

    def measure(self, operation: str, connections: int, seconds: float, *, warm_up: bool = True) -> Result:
        """Measure a closed loop for `seconds`, after a warm-up of a quarter of that.

        The CPU is that of the replicas of group 1.
        """
        servers = self.cluster.groups[1]
        leaders = [self.cluster.leader(gid) for gid in self.cluster.groups]
        with self.running(operation, connections) as timeline:
            time.sleep(seconds / 4 if warm_up else 0)
            start_s, before_s, leader_before_s = time.monotonic(), cpu_s(servers), cpu_s(leaders)
            time.sleep(seconds)
            end_s, used_s, leader_s = time.monotonic(), cpu_s(servers) - before_s, cpu_s(leaders) - leader_before_s
        latency = Latency.of(one for one in timeline if start_s <= one.ended_s < end_s)
        rate, per_op_us = latency.requests / (end_s - start_s), 1e6 / max(1, latency.requests)
        return Result(operation, connections, rate, latency, used_s * per_op_us, leader_s * per_op_us, timeline.errors)
