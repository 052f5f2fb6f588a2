"""A fault that lowers the free disk space in steps, while its own Redis clients produce and consume jobs.

ProducersStopFirst   large strings and producers' pushes onto long queues are refused as soon as space is low
BacklogDrains        pops and deletions then still succeed, also in a pipeline with refused writes
PoppedJobIsRecorded  no write with which a consumer records or passes on its job is refused for lack of space
RetryGetsItsReply    a pop that was applied before pops stopped returns its element when it is sent again
PipelineIsNotResent  a refusal in a pipeline isn't LOADING, after which clients repeat the commands that succeeded
ReserveHasAFloor     in the end, consumers' writes are refused too

Other faults can fail any request, and a new leader grants no grace. So some checks need a directed scenario.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import count
from typing import Any, Final

import hiredis

from raftkv.client.collections import Collections
from raftkv.client.kv import RaftKV
from raftkv.daemons.shardkv.disk_reserve import GRACE_S, HANDOVER_S, PAUSE_S, POLL_S_MAX
from raftkv.machines.collections import operations as ops
from raftkv.machines.slots import shard_of
from raftkv.protocol.error_texts import RESERVED_FOR_DELETIONS
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.limits import LONG_QUEUE_ELEMENTS, SMALL_WRITE_BYTES
from raftkv.protocol.node_records import SHARDKV
from raftkv.sim.nodes.faults import Script, Stage, Until, script
from raftkv.sim.nodes.machine import FREE_BYTES, Machine
from raftkv.sim.queues.connection import Arguments
from raftkv.sim.queues.users import Records, User

NO_BULK_MIB: Final = 200
NO_POPS_MIB: Final = 150
NO_STRINGS_MIB: Final = 100
NO_WRITES_MIB: Final = 40
BACKLOG: Final = [b"%d" % number for number in range(2 * LONG_QUEUE_ELEMENTS)]
LARGE: Final = bytes(SMALL_WRITE_BYTES + 1)
TIMEOUT_S: Final = 2.0
TAKE_DUE: Final = b"""
local due = redis.call('zrange', KEYS[1], 0, 0)
redis.call('zremrangebyrank', KEYS[1], 0, 0)
return due
"""


@script
def shrink_disks(stage: Stage) -> Script:
    if any(machine.volume.free_bytes < FREE_BYTES for machine in stage.cluster.machines):
        return
    jobs = _Jobs(stage)
    jobs.leave_free(stage.cluster.machines, 1000)
    outcome = stage.cluster.human.run("jobs on low disks", lambda _: jobs.run())
    yield Until(lambda: outcome.is_done, 120.0)
    jobs.is_over = True
    for machine in stage.cluster.machines:
        machine.volume.free_bytes = FREE_BYTES
    yield PAUSE_S + 1


class _Jobs:
    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._cluster = stage.cluster
        self.is_over = False
        self._shards = range(stage.cluster.scenario.cluster.shards)

    def leave_free(self, machines: Sequence[Machine], free_mib: int) -> None:
        if not self.is_over:
            self._cluster.say(f"{free_mib} MiB are free on {', '.join(map(str, machines))}")
            for machine in machines:
                machine.volume.free_bytes = free_mib << 20

    async def run(self) -> None:
        stage, cluster = self._stage, self._cluster
        for shard in self._shards:
            await self._fill([b"RPUSH", self._key("jobs", shard), *BACKLOG])
            await self._fill([b"ZADD", self._key("due", shard), *(field for each in BACKLOG for field in (each, each))])
        self.leave_free(cluster.machines, NO_BULK_MIB)
        await asyncio.sleep(POLL_S_MAX + 1)
        pushes = [str(await self._beside_producers(shard)) for shard in self._shards]
        if stage.is_directed:  # the gateway can't recognize a pipeline that the network has split
            self._require(any(each.startswith("OOM") for each in pushes), f"PipelineIsNotResent: RPUSH got {pushes}")
        hosts = [child.machine for child in stage.replicas if child.group.role == SHARDKV]
        if not stage.is_directed:
            self.leave_free(stage.rng.choice((hosts[:1], hosts)), stage.rng.choice((NO_POPS_MIB, NO_STRINGS_MIB)))
            await self._consume(2.0)
            return
        async with RaftKV(cluster.present_controllers(), timeout_s=3.0, rng=stage.rng, cluster_key=cluster.key) as kv:
            await self._repeat_pop(kv)
        self.leave_free(cluster.machines, NO_BULK_MIB)
        await asyncio.sleep(HANDOVER_S + 1)
        (reply,) = await self._ask([b"LPOP", self._key("jobs", 0)])
        self._require(not _is_refused(reply), f"BacklogDrains: after space was freed, LPOP got {reply}")
        await asyncio.gather(self._consume(2 * GRACE_S), self._fall(hosts[:1]))
        self.leave_free(cluster.machines, NO_WRITES_MIB)
        await asyncio.sleep(PAUSE_S + 1)
        (reply,) = await self._ask([b"HSET", self._key("taken", 0), b"late", b""])
        self._require(_is_refused(reply), f"ReserveHasAFloor: HSET got {reply!r}")
        lowest = min((child for child in stage.replicas if child.group.role == SHARDKV), key=lambda child: child.group)
        self.leave_free([lowest.machine], 1000)  # it was the one that announced the pause
        await self._consume(PAUSE_S)
        cluster.say(f"{lowest.directory} is killed")
        lowest.kill()
        await self._consume(PAUSE_S)

    async def _fill(self, command: Arguments) -> None:
        while not self.is_over and type((await self._ask(command))[0]) is not int:  # noqa: ASYNC110 - a retry
            await asyncio.sleep(0.1)

    async def _fall(self, machines: Sequence[Machine]) -> None:
        """Pass all thresholds at once, as when another program takes the space."""
        await asyncio.sleep(self._stage.rng.uniform(0.5, 1.0))
        self.leave_free(machines, NO_WRITES_MIB)

    async def _beside_producers(self, shard: int) -> object:
        """Return the reply to a producer's push that was pipelined with a pop."""
        jobs, due, is_directed = self._key("jobs", shard), self._key("due", shard), self._stage.is_directed
        pushed, popped = await self._ask([b"RPUSH", jobs, b"new"], [b"LPOP", jobs])
        stored, deleted = await self._ask([b"SET", self._key("large", shard), LARGE], [b"DEL", self._key("x", shard)])
        is_admitted = stored == b"OK" or (type(pushed) is int and pushed > LONG_QUEUE_ELEMENTS)
        self._require(not is_admitted, f"ProducersStopFirst: RPUSH got {pushed!r}, and a large SET {stored!r}")
        if is_directed:
            self._require(type(popped) is bytes and deleted == 0, f"BacklogDrains: got {popped!r} and {deleted!r}")
            await self._ask([b"ZPOPMIN", due])
            (added,) = await self._ask([b"ZADD", due, b"1", b"new"])
            self._require(_is_refused(added), f"ProducersStopFirst: ZADD got {added!r}")
        for take in ([b"EVAL", TAKE_DUE, b"1", due], [b"LPOP", jobs]):
            scheduler = self._client()
            if await self._takes(scheduler, take) and scheduler.connection.is_open:
                (reply,) = await self._ask([b"RPUSH", jobs, b"due"], client=scheduler)
                self._require(not _is_refused(reply), f"PoppedJobIsRecorded: a consumer's RPUSH got {reply}")
            scheduler.connection.close()
        (moved,) = await self._ask([b"LMOVE", jobs, self._key("jobs", self._shards[shard - 1]), b"LEFT", b"RIGHT"])
        self._require(not _is_refused(moved), f"BacklogDrains: LMOVE got {moved}")
        return pushed

    async def _repeat_pop(self, kv: RaftKV) -> None:
        """Pop, and once only collections may grow, send the pop again and record its job."""
        collections, key = Collections(kv), self._key("jobs", 0)
        await kv.shard_count()
        pop = ops.encode_operations([[ops.LIST_POP, ops.LEFT, 1]])
        command = collections.begin(0, key, pop, kv._cluster.router.cluster_time_ms)
        assert command is not None
        first = await collections.retry(command)
        self.leave_free(self._cluster.machines, NO_STRINGS_MIB)
        await asyncio.sleep(GRACE_S + 1)
        try:
            second: object = await collections.retry(command)
        except RaftKVError as error:
            second = error
        self._require(second == first, f"RetryGetsItsReply: {second}")
        (reply,) = await self._ask([b"HSET", self._key("taken", 0), b"slow", LARGE])
        self._require(not _is_refused(reply), f"PoppedJobIsRecorded: a slow consumer's HSET got {reply}")

    async def _consume(self, duration_s: float) -> None:
        """Take jobs in one shard, and record them in another, on another connection."""
        rng, scheduler, popper = self._stage.rng, self._cluster.world.scheduler, self._client()
        end_s = scheduler.now + duration_s
        while scheduler.now < end_s:
            source, target = rng.choice(self._shards), rng.choice(self._shards)
            takes = [b"LPOP", self._key("jobs", source)], [b"EVAL", TAKE_DUE, b"1", self._key("due", source)]
            if await self._takes(popper, rng.choice(takes)):
                await asyncio.sleep(0.4 * rng.random())
                records = [[b"HSET", self._key("taken", target), b"job", b""]]
                records += [[b"SET", self._key("job", target), b""]] if self._stage.is_directed else []
                replies = await self._ask(*records)
                self._require(not any(map(_is_refused, replies)), f"PoppedJobIsRecorded: {replies}")
            await asyncio.sleep(0.05)
        popper.connection.close()

    async def _takes(self, client: User, command: Arguments) -> bool:
        (reply,) = await self._ask(command, client=client)
        if _is_refused(reply):
            self._cluster.probes.hit("pop refused on a low disk")
        return bool(reply) and not isinstance(reply, hiredis.ReplyError)

    def _client(self) -> User:
        return User(self._cluster, Records(), self._stage.rng, TIMEOUT_S)

    async def _ask(self, *commands: Arguments, client: User | None = None) -> list[Any]:
        """Send a pipeline, by default on a new connection. The replies are None if the connection fails."""
        user = client or self._client()
        replies: list[Any] = []
        is_ready = user.connection.is_open or await user.connect()
        is_answered = is_ready and await user.connection.ask(commands, replies.extend, TIMEOUT_S)
        if client is None:
            user.connection.close()
        return replies if is_answered else [None] * len(commands)

    def _key(self, name: str, shard: int) -> bytes:
        keys = (b"low-%b-%d" % (name.encode(), number) for number in count())
        return next(key for key in keys if shard_of(key, len(self._shards)) == shard)

    def _require(self, holds: bool, violation: str) -> None:
        if not holds and not self.is_over and not self._stage.healed:
            self._cluster.violate(violation)


def _is_refused(reply: object) -> bool:
    return isinstance(reply, hiredis.ReplyError) and RESERVED_FOR_DELETIONS in str(reply)
