"""The ways to age a cluster. Each part starts its cluster, and yields it with a function that ages it by a count."""

from __future__ import annotations

import asyncio
import itertools
import random
import re
import signal
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import NamedTuple

import uvloop

from bench.age.subjects import ROLES, TIMEOUT_S, Subject, daemons, nodes
from bench.common import key_of, map_of
from bench.native import VALUE, Client
from raftkv.backup.requests import BackupClient
from raftkv.client.admin.controllers import Controllers
from raftkv.client.admin.status import leader_address, poll_status
from raftkv.client.kv import RaftKV
from raftkv.client.tasks import gather_ordered
from raftkv.machines.commands.keys import Put
from raftkv.machines.shard_states import ShardState
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.messages import Verb, decode_reply, encode_request
from tests.ports import free_port
from tests.system.cluster import Process

Aged = tuple[Subject, Callable[[int], None]]

KEYS = 1_000
POLL_S = 0.01
PUTS_PER_POLL = 20
MOVES_AT_ONCE = 5
PAUSE_EVERY = 20
SDK_EVERY = 100
CLIENTS_AT_ONCE = 64
CLIENTS_PER_TIMESTAMP = 500
CLOCK_RATE = 120
"""An hour of cluster time, the lifetime of a session, then takes 30 s."""


@contextmanager
def flushes(folder: Path) -> Iterator[Aged]:
    """Overwrite the same keys at a replica that flushes as often as it can."""
    metrics = f"127.0.0.1:{free_port()}"
    with daemons(folder, 1, "--snapshot-entries", "1", "--metrics-listen", metrics) as subject:
        shard_map = map_of(subject.cluster)
        owned = (key for key in map(key_of, range(KEYS)) if shard_map.owner(shard_of(key, shard_map.shards)) == 1)
        keys = itertools.cycle(owned)

        def flushed() -> int:
            with urllib.request.urlopen(f"http://{metrics}/metrics") as reply:
                [count] = re.findall(rb"^raftkv_engine_flush_duration_seconds_count\S* (\d+)", reply.read(), re.M)
            return int(count)

        def age(count: int) -> None:
            goal = flushed() + count
            with subject.cluster.client(TIMEOUT_S) as kv:
                while (left := goal - flushed()) > 0:
                    for key in itertools.islice(keys, max(left, PUTS_PER_POLL)):
                        kv.put(key, VALUE)

        yield subject, age


@contextmanager
def configurations(folder: Path) -> Iterator[Aged]:
    """Move half of the shards back and forth between two groups. Every migration completes."""
    with daemons(folder, 3) as subject:
        with subject.cluster.client(TIMEOUT_S) as kv:
            for number in range(KEYS // 10):
                kv.put(key_of(number), VALUE)

        async def age(count: int) -> None:
            async with Controllers(subject.controllers, timeout_s=TIMEOUT_S) as client:
                for done in range(0, count, MOVES_AT_ONCE):
                    latest = await client.query()
                    targets = {shard: 3 - latest.owner(shard) for shard in range(min(MOVES_AT_ONCE, count - done))}
                    await gather_ordered(itertools.starmap(client.move, targets.items()), MOVES_AT_ONCE)
                    for shard, gid in targets.items():
                        while (shard, ShardState.SERVING, 0, 0) not in (  # noqa: ASYNC110
                            await client.held_shards(gid, latest.groups[gid])
                        ).shards:
                            await asyncio.sleep(POLL_S)

        yield subject, lambda count: uvloop.run(age(count))


@contextmanager
def elections(folder: Path) -> Iterator[Aged]:
    """Change the leader of each role, and commit a transaction over two groups after each change.

    Most elections are leadership transfers. Every twentieth follows a pause of the leader.
    """
    with daemons(folder, 3) as subject:
        keys = [subject.cluster.key_of(gid) for gid in subject.cluster.groups]

        async def leader_of(client: Controllers, group: list[Process]) -> Process:
            by_address = {each.address: each for each in group}
            while (address := leader_address(await poll_status(client, by_address, TIMEOUT_S))) is None:  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
            return by_address[address]

        async def depose(client: Controllers, group: list[Process], by_pause: bool) -> None:
            leader = await leader_of(client, group)
            if by_pause:
                leader.signal(signal.SIGSTOP)
                await leader_of(client, [each for each in group if each is not leader])
                leader.signal(signal.SIGCONT)
            while await leader_of(client, group) is leader:
                try:
                    await client.transfer(leader.address)
                except RaftKVError:
                    await asyncio.sleep(POLL_S)

        async def age(count: int) -> None:
            async with (
                Controllers(subject.controllers, timeout_s=TIMEOUT_S) as client,
                RaftKV(subject.controllers, timeout_s=TIMEOUT_S) as kv,
            ):
                for number in range(1, count + 1):
                    for group in subject.of_role.values():
                        await depose(client, group, number % PAUSE_EVERY == 0)
                    await _write_together(kv, keys)

        yield subject, lambda count: uvloop.run(age(count))


async def _write_together(kv: RaftKV, keys: list[bytes]) -> None:
    async def write(txn) -> None:
        for key in keys:
            await txn.put(key, VALUE)

    await kv.run_transaction(write)


@contextmanager
def repairs(folder: Path) -> Iterator[Aged]:
    """Destroy one node's controller, coordinator and shardkv replica. Each rebuilt replica is one repair."""
    with nodes(folder) as subject:

        def age(count: int) -> None:
            for done in range(0, count, len(ROLES)):
                subject.repair_all(ROLES[::-1][: count - done])

        yield subject, age


@contextmanager
def clients(folder: Path, clock_rate: int = CLOCK_RATE) -> Iterator[Aged]:
    """Each client has its own ID and TCP connection: it connects to group 1's leader, puts one key, and disconnects.

    One in a hundred is a new SDK client instead, which also fetches the shard map and commits over two groups.
    """
    with daemons(folder, 1, clock_rate=clock_rate) as subject:
        shard_map, leader = map_of(subject.cluster), subject.cluster.leader(1)
        of_group: dict[int, list[bytes]] = {gid: [] for gid in shard_map.groups}
        for key in map(key_of, range(KEYS)):
            of_group[shard_map.owner(shard_of(key, shard_map.shards))].append(key)
        numbers, rng = itertools.count(), random.Random(0)
        locked = {gid: [keys.pop() for _ in range(CLIENTS_AT_ONCE)] for gid, keys in of_group.items()}

        async def one(number: int, timestamp_ms: int) -> None:
            if number % SDK_EVERY == 0:
                async with RaftKV(subject.controllers, timeout_s=TIMEOUT_S) as kv:
                    await _write_together(kv, [rng.choice(keys) for keys in locked.values()])
                return
            client, key = Client(number, 1), rng.choice(of_group[1])
            command = Put(shard_of(key, shard_map.shards), client.client_id, 1, 1, timestamp_ms, key, VALUE, None)
            await client.connect(leader.address)
            reply = await client.ask(encode_request(1, Verb.WRITE, [shard_map.num, command.encode()]))
            client.connection.close()
            _, error, _ = decode_reply(reply)
            if error is not None:
                raise error

        async def age(count: int) -> None:
            async with BackupClient(subject.controllers, timeout_s=TIMEOUT_S) as admin:
                for done in range(0, count, CLIENTS_PER_TIMESTAMP):
                    now_ms = (await admin.standing()).cluster_time_ms
                    batch = itertools.islice(numbers, min(CLIENTS_PER_TIMESTAMP, count - done))
                    await gather_ordered([one(number, now_ms) for number in batch], CLIENTS_AT_ONCE)

        yield subject, lambda count: uvloop.run(age(count))


class Part(NamedTuple):
    start: Callable[[Path], AbstractContextManager[Aged]]
    count: int


PARTS = {
    "flushes": Part(flushes, 100_000),
    "configurations": Part(configurations, 10_000),
    "elections": Part(elections, 1_000),
    "repairs": Part(repairs, 200),
    "clients": Part(clients, 1_000_000),
}
