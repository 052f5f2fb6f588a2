"""Redis clients that check the order of a connection's commands, and the isolation of a script's KEYS.

Each write of a pipeline leaves a *mark*: it creates a key of its own, or publishes that key's name. Meanwhile a second
connection reads the keys from the last to the first, and a native transaction may hold a lock on one of them.

CommandsKeepTheirOrder: once a mark has been seen, no key of an earlier, acknowledged write is absent. A read within the
pipeline sees the writes before it, and none behind it.
ListingsAreIsolated: of the scripts that take a slot if KEYS finds none taken, only one succeeds at a time.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

from raftkv.client.kv import RaftKV
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import RaftKVError
from raftkv.sim.probes import Probes
from raftkv.sim.workloads.redis_user import Gateways

Arguments = tuple[bytes, ...]

KEY = b"KEY"
"""Stands for the mark's key in `WRITES`."""
WRITES: tuple[tuple[tuple[Arguments, ...], ...], ...] = (
    (((b"SET", KEY, b"1"),),),
    (((b"SET", KEY, b"1"),), ((b"MSET", KEY, b"1"),)),
    (((b"INCR", KEY),), ((b"APPEND", KEY, b"1"),), ((b"SETNX", KEY, b"1"),)),
    (((b"RPUSH", KEY, b"1"),), ((b"HSET", KEY, b"f", b"1"),)),
    (((b"EVAL", b"return redis.call('incr', KEYS[1])", b"1", KEY),),),
    (((b"MULTI",), (b"INCR", KEY), (b"EXEC",)), ((b"PUBLISH", b"marks", KEY),)),
)
"""The ways to leave a mark. Those of one item may form a run."""
TAKE_SLOT = b"""
local taken = redis.call('keys', 'slot-*')
if #taken == 0 then redis.call('set', ARGV[1], '') else redis.call('del', unpack(taken)) end
return taken
"""


class Mark(NamedTuple):
    """`at` is the position of the reply that acknowledges the write."""

    key: bytes
    at: int
    is_message: bool


class Read(NamedTuple):
    """An EXISTS at this position of the pipeline, on the key of the mark with this number."""

    at: int
    number: int


class PipelineUser:
    """One sequential user. `connection()` returns a new connection to a random gateway."""

    def __init__(
        self,
        kv: RaftKV,
        connection: Callable[[], Gateways],
        probes: Probes,
        violate: Callable[[str], None],
        rng: random.Random,
    ) -> None:
        self._kv = kv
        self._writer, self._reader, self._subscriber = connection(), connection(), connection()
        self._probes = probes
        self._violate = violate
        self._rng = rng

    async def act(self) -> None:
        with suppress(RaftKVError):
            await (self._take_slot() if self._rng.random() < 0.3 else self._send_pipeline())

    async def _take_slot(self) -> None:
        for _ in range(4):
            taken = await self._writer.ask(b"EVAL", TAKE_SLOT, b"0", b"slot-%d" % self._rng.getrandbits(32))
            if len(taken) > 1:
                self._violate(f"ListingsAreIsolated: the slots {taken} were taken at once")

    async def _send_pipeline(self) -> None:
        commands, marks, reads = self._plan()
        await self._writer.connect(await self._leader_of(marks[0].key) if self._rng.random() < 0.6 else None)
        if not self._subscriber.client.is_open:
            await self._subscriber.ask(b"SUBSCRIBE", b"marks")
        overtaken: dict[Mark, Mark] = {}
        is_locked, is_answered = asyncio.Event(), asyncio.Event()

        async def write() -> list[Any]:
            await is_locked.wait()
            replies = await self._writer.pipeline(commands)
            is_answered.set()
            return replies

        async def observe() -> None:
            await is_locked.wait()
            while not is_answered.is_set():
                with suppress(RaftKVError):
                    overtaken.update(await self._observe(marks))
                await asyncio.sleep(0.1 * self._rng.random())

        replies, _, _ = await asyncio.gather(write(), observe(), self._lock(self._rng.choice(marks).key, is_locked))
        for earlier, later in overtaken.items():
            if _has_succeeded(replies, earlier.at):
                self._violate(f"CommandsKeepTheirOrder: {later.key!r} was seen before {earlier.key!r}, in {commands}")
        for at, number in reads:
            mark = marks[number]
            is_known = not mark.is_message and _has_succeeded(replies, at) and _has_succeeded(replies, mark.at)
            if is_known and replies[at] != (mark.at < at):
                self._violate(f"CommandsKeepTheirOrder: command {at} returned {replies[at]}, in {commands}")
        if all(_has_succeeded(replies, at) for at in range(len(commands))):
            self._probes.hit("pipeline answered")

    async def _leader_of(self, key: bytes) -> str | None:
        """Return the host that was last known to lead the key's group. Only there is a run committed locally."""
        cluster = self._kv._cluster
        route = await cluster.router.route(cluster.call("get", key), shard_of(key, await self._kv.shard_count()))
        return route.replicas.leader and route.replicas.leader.partition(":")[0]

    def _plan(self) -> tuple[list[Arguments], list[Mark], list[Read]]:
        rng = self._rng
        name = rng.choice((b"mark-%d-", b"mark-{%d}-")) % rng.getrandbits(40)  # a hash tag keeps a run in one group
        keys = [name + b"%d" % number for number in range(rng.choice((2, 3, 6, 20)))]
        commands: list[Arguments] = []
        marks: list[Mark] = []
        reads: list[Read] = []
        ways, variety = rng.choice(WRITES), rng.choice((0.0, 0.4))
        for key in keys:
            if rng.random() < variety:
                ways = rng.choice(WRITES)
            way = rng.choice(ways)
            commands += [tuple(key if argument is KEY else argument for argument in command) for command in way]
            marks.append(Mark(key, len(commands) - 1, b"PUBLISH" in commands[-1]))
            if rng.random() < variety:
                reads.append(Read(len(commands), rng.randrange(len(keys))))
                commands.append((b"EXISTS", keys[reads[-1].number]))
        return commands, marks, reads

    async def _lock(self, key: bytes, is_locked: asyncio.Event) -> None:
        """Usually hold a lock on the key for a moment. Set `is_locked` in any case."""
        if self._rng.random() < 0.6:
            with suppress(RaftKVError):
                async with self._kv.transaction() as txn:
                    await txn.lock(key)
                    is_locked.set()
                    await asyncio.sleep(0.5 * self._rng.random())
        is_locked.set()

    async def _observe(self, marks: list[Mark]) -> dict[Mark, Mark]:
        """Return the marks that are absent, each with a later one that had been seen by then."""
        if not self._reader.client.is_open or self._rng.random() < 0.05:
            await self._reader.connect()
        published = set(self._subscriber.client.messages)
        backwards = marks[::-1]
        replies = await self._reader.pipeline([(b"EXISTS", mark.key) for mark in backwards])
        overtaken: dict[Mark, Mark] = {}
        seen = None
        for mark, reply in zip(backwards, replies, strict=False):
            if reply == 1 or mark.key in published:
                seen = mark
            elif reply == 0 and seen is not None and not mark.is_message:
                overtaken[mark] = seen
        return overtaken


def _has_succeeded(replies: list[Any], at: int) -> bool:
    return at < len(replies) and not isinstance(replies[at], Exception)
