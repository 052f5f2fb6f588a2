"""The Redis clients of the scenario `queues`. They record their operations, and check what needs no history.

OnlyRetryableErrors  a collection command fails only with LOADING, by a closed connection, or with OOM in a pipeline
WatchIsExact         EXEC aborts if the watched key was created and deleted, and only then
BankKeepsItsMoney    a transaction sees all or nothing of a transfer between hashes and a string
ListKeepsItsPages    a list with pages reads back as it was written, also after its key was deleted and reused
TrimKeepsTheRest     after a range removal that rebuilds a collection, it has the other elements, and its TTL
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from itertools import count
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

import hiredis

from raftkv.machines.collections.pages import PAGE_WORK_BYTES
from raftkv.machines.collections.trimming import REBUILD_WORK_BYTES
from raftkv.machines.shardkv.keys.keyspace import TRACE_BUCKETS
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.error_texts import RESERVED_FOR_DELETIONS
from raftkv.protocol.limits import CONFIRM_S
from raftkv.sim.check.history import Status
from raftkv.sim.queues.checker import PADDING, Operation, QueueHistory, StreamRead
from raftkv.sim.queues.connection import Arguments, Connection
from raftkv.sim.workloads.counter_workload import CounterHistory, Observation
from raftkv.sim.workloads.redis_user import REDIS_PORT

if TYPE_CHECKING:
    from raftkv.sim.cluster import Cluster

# The first letter of a queue says how it is used: `l` is popped on the left, `r` on the right, and `z` is sorted.
FAMILIES: Final = ((b"l-0", b"l-1", b"l-long"), (b"r-0", b"r-1"), (b"z-0", b"z-long"))
LATE_FAMILIES: Final = ((b"l-late0", b"l-late1"), (b"z-late",))
"""These queues stay empty until the faults have ended."""
BUSY_QUEUES: Final = tuple(key for family in FAMILIES for key in family)
QUEUES: Final = BUSY_QUEUES + tuple(key for family in LATE_FAMILIES for key in family)
TARGETS: Final = (b"moved0", b"moved1")
STREAM: Final = b"stream"
COUNTERS: Final = (b"hits0", b"hits1")
ACCOUNTS: Final = (b"hash0", b"hash1", b"string")
LONG_BYTES: Final = 700
BACKLOG: Final = REBUILD_WORK_BYTES // PAGE_WORK_BYTES + 16
"""Removing so many long elements, which have a page each, rebuilds a collection."""
TRANSIENT: Final = ("LOADING", "CLUSTERDOWN", "TRYAGAIN", "BUSY")

SCRIPT: Final = b"""
local element = redis.call(ARGV[1], KEYS[1])
redis.call('append', KEYS[2], 'x')
if element and ARGV[2] ~= '' then redis.call('rpush', ARGV[2], element) end
redis.call(unpack(ARGV, 3))
return element
"""
"""Pops from KEYS[1], maybe into the list ARGV[2], writes a mark, and runs the command in the other arguments."""


class Records:
    """What all users of a run have seen."""

    def __init__(self) -> None:
        self.queues = QueueHistory(frozenset(key for key in QUEUES if key.startswith(b"z")))
        self.counters = {key: CounterHistory() for key in COUNTERS}
        self.sleepers: list[tuple[Operation, Connection]] = []
        """The blocking commands on the late queues, which have no timeout."""
        self.replies = 0
        self.unconfirmed: dict[Operation, str] = {}
        """The host of each `slow_pop` whose client has its element, and is still silent. Faults aim at these."""


class User:
    """One sequential client, with one connection at a time."""

    def __init__(self, cluster: Cluster, records: Records, rng: random.Random, timeout_s: float) -> None:
        self._cluster = cluster
        self._records = records
        self._history = records.queues
        self._rng = rng
        self._timeout_s = timeout_s
        self.connection = Connection()
        self._host = ""
        self._helper: User | None = None
        self._stream_position = 0
        self._scratch = b""

    async def act(self) -> None:
        mix = self._cluster.scenario.queues.mix
        (name,) = self._rng.choices(list(mix), list(mix.values()))
        if await self.connect():
            await getattr(self, name)()

    async def connect(self) -> bool:
        """Mostly keep the present connection. Return whether there is one."""
        if not self.connection.is_open or self._rng.random() < 0.05:
            self.connection.close()
            self._host, loop = self._rng.choice(self._cluster.gateways()), asyncio.get_running_loop()
            try:
                async with asyncio.timeout(min(1.0, self._timeout_s)):
                    _, self.connection = await loop.create_connection(Connection, self._host, REDIS_PORT)
            except (OSError, TimeoutError):
                return False
            if (login := self._cluster.workload.login) is not None:
                replies: list[Any] = []
                await self.connection.ask([[b"AUTH", login.user.encode(), login.secret]], replies.extend, 1.0)
                if replies != [b"OK"]:
                    self.connection.close()
        return self.connection.is_open

    # ---- queues

    async def push(self, key: bytes = b"", elements: int = 0) -> bool:
        operation, key = Operation("push"), key or self._rng.choice(BUSY_QUEUES)
        command = self._push(operation, key, elements or self._rng.randint(1, 4 if b"long" in key else 2))
        return await self._run(operation, [command])

    async def pop(self) -> None:
        key, wanted = self._rng.choice(BUSY_QUEUES), self._rng.choice((1, 1, 3))
        operation = Operation("pop", sources=[key] * wanted)

        def note(reply: Any) -> None:
            elements = popped(key, reply)
            operation.pops = [(key, each) for each in [*elements, None][:wanted]]

        await self._run(operation, [[_pop_name(key), key, *([b"%d" % wanted] if wanted > 1 else [])]], note)

    async def blocking_pop(self, families: Sequence[Sequence[bytes]] = FAMILIES) -> None:
        await self._block(families, self._rng.choice((0.05, 0.3, 1.0)), self._timeout_s + 1)

    async def slow_pop(self) -> None:
        """Stay silent for most of CONFIRM_S after a pop, like a worker that records its job on another connection."""
        scheduler = self._cluster.world.scheduler
        if (operation := await self._block(FAMILIES, 0.3, self._timeout_s + 1)) is not None:
            self._records.unconfirmed[operation] = self._host
            await asyncio.sleep(operation.returned_s + 0.8 * CONFIRM_S - scheduler.now)
            del self._records.unconfirmed[operation]
            if self.connection.is_cut_off and scheduler.now < operation.returned_s + 0.9 * CONFIRM_S:
                operation.is_interrupted = True
                self._cluster.probes.hit("server lost before a pop was confirmed")

    async def last_pop(self) -> None:
        """End the connection after a pop: close it, reset it, or send QUIT in the same pipeline."""
        ending = self._rng.choice(("close", "reset", "quit"))
        self.connection.quits = ending == "quit"
        operation = await self._block(FAMILIES, 0.3, self._timeout_s + 1)
        if operation is not None:
            operation.is_undisturbed = not self._cluster.scenario.nemesis.faults
        if ending == "reset":
            self.connection.reset()
        self.connection.close()

    async def abandoned_pop(self) -> None:
        """Disconnect while blocked, or while the pop is in flight."""
        await self._block(FAMILIES, 2.0, self._rng.choice((0.002, 0.01, 0.5)) * self._rng.random())

    async def sleep(self) -> None:
        """Block on a late queue without a timeout."""
        await self._block(LATE_FAMILIES, 0.0, None)

    async def _block(
        self, families: Sequence[Sequence[bytes]], wait_s: float, timeout_s: float | None
    ) -> Operation | None:
        """Return the operation if the client has received an element that has a receipt."""
        rng, family = self._rng, self._rng.choice(families)
        keys = rng.sample(family, rng.choice((1, rng.randint(1, len(family)))))
        if not keys[0].startswith(b"z") and rng.random() < 0.25:
            operation = Operation("BLMOVE", sources=keys[:1], target=rng.choice(TARGETS))
            command = [b"BLMOVE", keys[0], operation.target, b"LEFT" if keys[0][:1] == b"l" else b"RIGHT", b"RIGHT"]
        else:
            command = [b"B" + _pop_name(keys[0]), *keys]
            operation = Operation(b" ".join(command).decode(), sources=keys, has_receipt=True)

        def note(reply: Any) -> None:
            if reply is None:
                operation.pops = [(key, None) for key in operation.sources]
                if not wait_s or operation.returned_s < operation.called_s + 0.9 * wait_s:
                    self._cluster.violate(f"NilIsJustified: {operation} returned before its timeout of {wait_s} s")
            elif operation.target:
                operation.pops = [(keys[0], reply)]
            else:
                key, *rest = reply
                operation.pops = [(skipped, None) for skipped in keys[: keys.index(key)]]
                operation.pops.append((key, popped(key, rest)[0]))
                self._cluster.probes.hit("blocking pop from " + ("its first key" if key == keys[0] else "a later key"))

        if not wait_s:
            self._records.sleepers.append((operation, self.connection))
        is_answered = await self._run(operation, [[*command, b"%g" % wait_s]], note, timeout_s or float("inf"))
        return operation if is_answered and operation.has_receipt and operation.pops[-1][1] is not None else None

    async def transaction(self) -> None:
        rng, operation = self._rng, Operation("EXEC", mark=self._name(b"mark"))
        operation.sources = rng.choices(BUSY_QUEUES, k=rng.randint(0, 2))
        commands = [[_pop_name(key), key] for key in operation.sources]
        commands += [self._push(operation, key, 1) for key in rng.choices(BUSY_QUEUES, k=rng.randint(1, 2))]

        def note(replies: Any) -> None:
            pairs = zip(operation.sources, replies, strict=False)
            operation.pops = [(key, next(iter(popped(key, reply)), None)) for key, reply in pairs]

        await self._run(operation, multi([*commands, [b"APPEND", operation.mark, b"x"]]), note)

    async def script(self) -> None:
        key, target = self._rng.choice(FAMILIES[0] + FAMILIES[1]), self._rng.choice((b"", *TARGETS))
        operation = Operation("EVAL", sources=[key], target=target, mark=self._name(b"mark"))
        push = self._push(operation, self._rng.choice(BUSY_QUEUES), 1)
        command = [b"EVAL", SCRIPT, b"2", key, operation.mark, _pop_name(key), target, *push]
        await self._run(operation, [command], lambda reply: operation.pops.append((key, reply)))

    def _push(self, operation: Operation, key: bytes, elements: int) -> list[bytes]:
        """Add new elements to the operation, and return the command that pushes them."""
        command = [{b"l": b"RPUSH", b"r": b"LPUSH", b"z": b"ZADD"}[key[:1]], key]
        for _ in range(elements):
            score = b"%d" % self._rng.randint(10, 99) if key.startswith(b"z") else b""
            element = self._name(score).ljust(LONG_BYTES if b"long" in key else 0, PADDING)
            command += [score, element] if score else [element]
            operation.pushes.append((key, element))
        return command

    # ---- other collections

    async def increment(self) -> None:
        key, operation = self._rng.choice(COUNTERS), Operation("HINCRBY")
        history, called_ns = self._records.counters[key], self._cluster.recorder.now_ns()
        history.unknown_ns.append(called_ns)

        def note(total: int) -> None:
            history.increments.append(Observation(total, called_ns, self._cluster.recorder.now_ns()))
            history.unknown_ns.remove(called_ns)

        await self._run(operation, [[b"HINCRBY", key, b"n", b"1"]], note)
        if operation.status is Status.FAIL:
            history.unknown_ns.remove(called_ns)

    async def transfer(self) -> None:
        amount = self._rng.randint(1, 99)
        commands = [
            [b"INCRBY", key, b"%d" % change] if key == b"string" else [b"HINCRBY", key, b"n", b"%d" % change]
            for key, change in zip(self._rng.sample(ACCOUNTS, 2), (amount, -amount), strict=True)
        ]
        await self._run(Operation("transfer"), multi(commands))

    async def audit(self) -> bool:
        def note(balances: list[bytes | None]) -> None:
            if sum(int(balance or 0) for balance in balances):
                self._cluster.violate(f"BankKeepsItsMoney: the balances {balances} don't add up to 0")

        commands = [[b"GET", key] if key == b"string" else [b"HGET", key, b"n"] for key in ACCOUNTS]
        return await self._run(Operation("audit"), multi(commands), note)

    async def stream_add(self) -> None:
        """The ID `1-*` numbers the entries from 0, without the real time that `*` would use."""
        operation, entry, adds = Operation("XADD"), self._name(b"").ljust(200, PADDING), self._history.stream_adds
        adds[entry] = operation, -1
        command = [b"XADD", STREAM, b"1-*", b"job", entry]
        await self._run(operation, [command], lambda reply: adds.update({entry: (operation, int(reply[2:]))}))

    async def stream_read(self) -> None:
        operation, position = Operation("XREAD"), self._stream_position

        def note(reply: Any) -> None:
            entries = [fields[1] for _, fields in reply[0][1]] if reply else []
            self._history.stream_reads.append(StreamRead(operation, position, entries))
            self._stream_position = max(self._stream_position, position + len(entries))

        after = b"1-%d" % (position - 1) if position else b"0"
        await self._run(operation, [[b"XREAD", b"BLOCK", b"500", b"STREAMS", STREAM, after]], note)

    async def discard(self) -> None:
        """Fill a list with pages, read it, and orphan the pages. The key is reused if it is known to be absent."""
        key, self._scratch = self._scratch or self._name(b"scratch"), b""
        elements = [self._name(b"").ljust(LONG_BYTES, PADDING) for _ in range(8)]

        def note(reply: list[bytes]) -> None:
            if reply != elements:
                self._cluster.violate(f"ListKeepsItsPages: {key!r} has {len(reply)} elements, not the 8 pushed")

        if await self._run(Operation("fill"), [[b"RPUSH", key, *elements]]):
            await self._run(Operation("LRANGE"), [[b"LRANGE", key, b"0", b"-1"]], note)
            command = self._rng.choice(([b"DEL", key], [b"DEL", key], [b"SET", key, b""], [b"PEXPIRE", key, b"200"]))
            if await self._run(Operation("discard"), [command]) and command[0] == b"DEL":
                self._scratch = key

    async def trim(self) -> None:
        """Remove most of a backlog that has a TTL, with one command or in a transaction, and read the rest."""
        key, kept = self._name(b"scratch-backlog"), self._rng.choice((0, 1, 4, 4))
        elements = [(b"%03d" % number).ljust(LONG_BYTES, PADDING) for number in range(BACKLOG + kept)]
        if self._rng.random() < 0.5:
            fill, read = [b"RPUSH", key, *elements], b"LRANGE"
            remove = [b"LTRIM", key, b"%d" % BACKLOG, b"-1"]
        else:
            fill, read = [b"ZADD", key, *(item for element in elements for item in (b"1", element))], b"ZRANGE"
            remove = [b"ZREMRANGEBYRANK", key, b"0", b"%d" % (BACKLOG - 1)]

        def note(reply: list[Any]) -> None:
            rest, ttl_s = reply
            self._cluster.probes.hit("backlog trimmed")
            if rest != elements[BACKLOG:] or (ttl_s > 0) != (kept > 0):
                self._cluster.violate(f"TrimKeepsTheRest: {key!r} has {len(rest)} of {kept} elements, and TTL {ttl_s}")

        trim = self._rng.choice(([remove], multi([remove, [b"SET", key + b"-trimmed", b""]])))
        for name, commands in (("fill", [fill]), ("EXPIRE", [[b"EXPIRE", key, b"1000000"]]), ("trim", trim)):
            if not await self._run(Operation(name), commands):
                return
        await self._run(Operation("rest"), multi([[read, key, b"0", b"-1"], [b"TTL", key]]), note)

    async def watch(self) -> None:
        """Enqueue a job as arq does, while another connection creates and deletes the job's key, or a similar one."""
        key = self._name(b"{job%d}" % self._rng.randrange(8))
        marks_era = _marks_era(self._cluster, key)
        if not await self._run(Operation("WATCH"), [[b"WATCH", key]], uses_collections=False):
            self.connection.close()
            return
        helper = self._helper = self._helper or User(self._cluster, self._records, self._rng, self._timeout_s)
        other = key if self._rng.random() < 0.4 else _neighbor(key)
        create = Operation("create", status=Status.FAIL)
        valid_errors: list[str] = []
        if await helper.connect():
            command = self._rng.choice(([b"SET", other, b""], [b"SADD", other, b"x"]))
            if await helper._run(create, [command], uses_collections=False, valid_errors=valid_errors):
                await helper._run(Operation("DEL"), [[b"DEL", other]], uses_collections=False)
        must_abort = other == key and create.status is Status.OK
        operation = Operation("EXEC after WATCH", mark=key + b"mark")

        def note(reply: Any) -> None:
            self._cluster.probes.hit(f"EXEC after WATCH {'aborted' if reply is None else 'committed'}")
            if reply is None:
                operation.status = Status.FAIL
                has_marks = marks_era is not None and marks_era == _marks_era(self._cluster, key)
                if has_marks and (other != key or create.status is Status.FAIL):
                    self._cluster.violate(f"WatchIsExact: {operation} aborted, but {key!r} was never written")
            elif must_abort:
                self._cluster.violate(f"WatchIsExact: {operation} committed, although {key!r} was written")

        push = self._push(operation, self._rng.choice(FAMILIES[2]), 1)
        commands = [[b"PSETEX", key, b"3000", b"job"], [b"APPEND", operation.mark, b"x"], push]
        if other == key:
            valid_errors.append("WRONGTYPE")  # a SADD that has timed out may still arrive after this PSETEX
        await self._run(operation, multi(commands), note)

    # ---- the end

    async def read_all(self) -> bool:
        """Read the final state in one transaction, and record it. Return whether that worked."""
        history, operation, recorder = self._history, Operation("the final read"), self._cluster.recorder
        marks, called_ns = [each.mark for each in history.operations if each.mark], recorder.now_ns()
        commands: list[Arguments] = [[b"MGET", b"none", *marks], [b"XRANGE", STREAM, b"-", b"+"]]
        commands += [[b"HGET", key, b"n"] for key in COUNTERS]
        for key in TARGETS + QUEUES:
            name, *options = (b"ZRANGE", b"WITHSCORES") if key in history.sorted_keys else (b"LRANGE",)
            commands.append([name, key, b"0", b"-1", *options])

        def note(reply: list[Any]) -> None:
            replies = iter(reply)
            history.marks = {mark: len(value) for mark, value in zip(marks, next(replies)[1:], strict=True) if value}
            history.stream = [fields[1] for _, fields in next(replies)]
            for counter in self._records.counters.values():
                counter.reads.append(Observation(int(next(replies) or 0), called_ns, recorder.now_ns()))
            history.targets = {key: next(replies) for key in TARGETS}
            for key in QUEUES:
                elements = popped(key, next(replies))
                operation.pops += [(key, each) for each in (elements[::-1] if key.startswith(b"r") else elements)]

        for earlier in history.operations:
            if earlier.name == operation.name:
                earlier.pops = []
        return await self._run(operation, multi(commands), note)

    # ---- requests

    def _name(self, prefix: bytes) -> bytes:
        return prefix + b":" + self._cluster.recorder.token()

    async def _run(
        self,
        operation: Operation,
        commands: Sequence[Arguments],
        note: Callable[[Any], None] = lambda reply: None,
        timeout_s: float = 0.0,
        *,
        uses_collections: bool = True,
        valid_errors: Sequence[str] = (),
    ) -> bool:
        """Record an operation, and return whether the client saw it succeed. `note` gets the last command's reply."""
        if not self.connection.is_open:
            return False
        cluster, is_pipelined = self._cluster, self.connection.quits
        operation.called_s, operation.status = cluster.world.scheduler.now, Status.UNKNOWN
        self._history.operations.append(operation)
        cluster.recorder.unknown += 1

        def written(replies: list[Any]) -> None:
            self._records.replies += 1
            results = replies + (replies[-1] or [] if len(replies) > 1 and type(replies[-1]) is list else [])
            error = next((str(each) for each in results if isinstance(each, hiredis.ReplyError)), None)
            if error is not None and error.startswith("ERR outcome unknown") and not uses_collections:
                return
            operation.returned_s = cluster.world.scheduler.now
            operation.status = Status.OK if error is None else Status.FAIL
            cluster.recorder.unknown -= 1
            if error is None:
                cluster.recorder.completed += 1
                note(replies[-1])
            elif is_pipelined and error.startswith("OOM") and RESERVED_FOR_DELETIONS in error:
                cluster.probes.hit("pop refused on a low disk")
            elif not error.startswith("LOADING" if uses_collections else (*TRANSIENT, *valid_errors)):
                cluster.violate(f"OnlyRetryableErrors: {operation} got {error}")

        limit_s = None if timeout_s == float("inf") else timeout_s or self._timeout_s
        return await self.connection.ask(commands, written, limit_s) and operation.status is Status.OK


def multi(commands: Sequence[Arguments]) -> list[Arguments]:
    return [[b"MULTI"], *commands, [b"EXEC"]]


def popped(key: bytes, reply: Any) -> list[bytes]:
    """Return the elements in a reply. A member that has lost its score gets another name, which makes it a phantom."""
    found: list[bytes] = [reply] if isinstance(reply, bytes) else reply or []
    if not key.startswith(b"z"):
        return found
    pairs = zip(found[::2], found[1::2], strict=True)
    return [member if member.startswith(score + b":") else score + b"/" + member for member, score in pairs]


def _marks_era(cluster: Cluster, key: bytes) -> tuple[int, int] | None:
    """Return a value that changes when the key's shard loses its delete marks: it restarts empty, or has a large flush.

    Return None while deletes may leave no marks.
    """
    machines = _machines(cluster)
    if not machines or any(machine.config_num == 0 for machine in machines):
        return None
    return min(machine.shards.floor_ms for machine in machines), cluster.watch.flushes(key) if cluster.watch else 0


def _machines(cluster: Cluster) -> list[KvMachine]:
    machines = [replica.machine for process in cluster.shardkvs() if (replica := process.replica) is not None]
    return [machine for machine in machines if isinstance(machine, KvMachine)]


def _pop_name(key: bytes) -> bytes:
    return {b"l": b"LPOP", b"r": b"RPOP", b"z": b"ZPOPMIN"}[key[:1]]


def _neighbor(key: bytes) -> bytes:
    """Return another key of the same shard and delete trace, so that only the delete marks tell the two apart."""
    others = (b"%b-%d" % (key, number) for number in count())
    return next(other for other in others if crc32(other) % TRACE_BUCKETS == crc32(key) % TRACE_BUCKETS)
