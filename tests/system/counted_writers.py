"""Writers whose keys are a function of a counter, and the check of a restored state against them.

A writer's step N ends by setting its counter to N. The counter in a restored cluster therefore says which contents to
expect, and the times of the steps say which counters a restore may show. Nothing here reads a backup.
"""

from __future__ import annotations

import math
import random
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event
from typing import Any, NamedTuple, TypeVar

import redis

from raftkv import SyncRaftKV
from raftkv.protocol.limits import CONFIRM_S
from tests.system.cluster import Cluster
from tests.waiting import HANG_S, wait_until

T = TypeVar("T")
Command = tuple[Any, ...]

DB1 = b"\xffredis-db1:"
BRIEF_TTL_S = 1
TTL_SLACK_S = 2
READS: dict[bytes, Callable[[redis.Redis, bytes], object]] = {
    b"hash": lambda client, key: client.hgetall(key),
    b"list": lambda client, key: client.lrange(key, 0, -1),
    b"set": lambda client, key: set(client.smembers(key)),
    b"zset": lambda client, key: [tuple(pair) for pair in client.zrange(key, 0, -1, withscores=True)],
    b"stream": lambda client, key: [tuple(entry) for entry in client.xrange(key)],
}


class Entry(NamedTuple):
    """A string or a collection. `ttl_s` is the TTL that was set, or in a restored cluster what is left of it."""

    value: Any
    ttl_s: float | None = None


State = dict[bytes, Entry]


class Span(NamedTuple):
    """A period in Unix time."""

    start_s: float
    end_s: float


class JobNotBack(AssertionError):
    """A cluster returns unconfirmed jobs shortly after a full restore, so this check may succeed later."""


class Clients(NamedTuple):
    """The connections to the source. `redis(db)` returns a new client for a random node."""

    kv: SyncRaftKV
    redis: Callable[[int], redis.Redis]


class Writer(ABC):
    """Writes only keys with its `prefixes`. Unless it `is_atomic`, each key may be one step ahead of the counter."""

    is_atomic = True
    pause_s = 0.05

    def __init__(self, name: bytes, clients: Clients) -> None:
        self.prefixes = (name,)
        self.counter = name + b"n"
        self.steps = [Span(0, 0)]
        """When each step began, and when it was acknowledged. Step 0 stands for the empty cluster."""
        self._clients = clients
        self._connections: dict[int, redis.Redis] = {}

    @abstractmethod
    def write(self, n: int) -> None: ...

    @abstractmethod
    def state(self, n: int) -> State:
        """Return the keys after step `n`, without the counter."""

    def run(self, stop: Event) -> None:
        while not stop.wait(random.uniform(0, 2 * self.pause_s)):
            self.steps.append(Span(began_s := time.time(), math.inf))
            self.write(len(self.steps) - 1)
            self.steps[-1] = Span(began_s, time.time())
        for connection in self._connections.values():
            connection.close()

    def lifetime(self, n: int) -> Span:
        """Return the period in which the source may have had this counter."""
        assert n < len(self.steps), f"{self.counter} is {n}, which was never written"
        return Span(self.steps[n].start_s, self.steps[n + 1].end_s if n + 1 < len(self.steps) else math.inf)

    def check(self, found: State, n: int, moment: Span, age: Span) -> None:
        """Compare the keys `found` at counter `n`. `age` bounds how much less than the original each TTL must be."""
        states = [self.state(n)] if self.is_atomic else [self.state(n), self.state(n + 1)]
        wrong = [
            (key, found.get(key), states[0].get(key))
            for key in sorted({*found, *states[0]})
            if not any(_matches(found.get(key), state.get(key), age) for state in states)
        ]
        assert not wrong, (
            f"{len(wrong)} keys differ at {self.counter} = {n}; (key, found, expected): {wrong[:2]!s:.900}"
        )

    def _with_redis(self, work: Callable[[redis.Redis], T], db: int = 0) -> T:
        """Retry on a new connection until `work` succeeds."""
        errors = []

        def attempt() -> list[T]:
            try:
                if db not in self._connections:
                    self._connections[db] = self._clients.redis(db)
                return [work(self._connections[db])]
            except redis.RedisError as error:
                errors.append(error)
                if connection := self._connections.pop(db, None):
                    connection.close()
                return []

        return wait_until(attempt, lambda: repr(errors[-3:]), pause_s=0.2)[0]

    def _commit(self, n: int, commands: Sequence[Command]) -> None:
        """Run the commands and set the counter in one MULTI, exactly once."""

        def commit(client: redis.Redis) -> None:
            with client.pipeline() as pipeline:
                pipeline.watch(self.counter)
                if int(pipeline.get(self.counter) or 0) < n:
                    pipeline.multi()
                    for command in [*commands, ("SET", self.counter, n)]:
                        pipeline.execute_command(*command)
                    pipeline.execute()

        self._with_redis(commit)


def _matches(found: Entry | None, expected: Entry | None, age: Span) -> bool:
    if found is None or expected is None or found.ttl_s is None or expected.ttl_s is None:
        return found == expected
    lost_s = expected.ttl_s - found.ttl_s
    return found.value == expected.value and age.start_s - TTL_SLACK_S <= lost_s <= age.end_s + TTL_SLACK_S


class Transfers(Writer):
    """Opens accounts, and then moves money between them, in transactions that span groups."""

    ACCOUNTS = 20
    BALANCE = 1_000

    def _changes(self, n: int) -> dict[bytes, int]:
        accounts = [self.prefixes[0] + b"account:%d" % number for number in range(self.ACCOUNTS)]
        if n == 1:
            return dict.fromkeys(accounts, self.BALANCE)
        rng = random.Random(n)
        (payer, payee), amount = rng.sample(accounts, 2), rng.randint(1, 99)
        return {payer: -amount, payee: amount}

    def write(self, n: int) -> None:
        def transfer(txn: Any) -> None:
            for key, change in self._changes(n).items():
                txn.put(key, b"%d" % (change + (int(txn.get(key).value) if n > 1 else 0)))
            txn.put(self.counter, b"%d" % n)

        self._clients.kv.run_transaction(transfer)

    def state(self, n: int) -> State:
        balances: dict[bytes, int] = {}
        for step in range(1, n + 1):
            for key, change in self._changes(step).items():
                balances[key] = balances.get(key, 0) + change
        assert not n or sum(balances.values()) == self.ACCOUNTS * self.BALANCE
        return {key: Entry(b"%d" % balance) for key, balance in balances.items()}


class Leases(Writer):
    """Sets, replaces and removes TTLs. Its keys with BRIEF_TTL_S must have expired in every restore."""

    def _lease(self, n: int) -> tuple[bytes, Entry]:
        name = b"first" if n == 1 else b"%d" % (n % 7)
        return self.prefixes[0] + name, Entry(b"%d" % n, n % 4 * 10_000 or None)

    def write(self, n: int) -> None:
        key, (value, ttl_s) = self._lease(n)
        brief = ("SET", self.prefixes[0] + b"brief:%d" % n, n, "EX", BRIEF_TTL_S)
        self._commit(n, [("SET", key, value, *(("EX", ttl_s) if ttl_s else ())), brief])

    def state(self, n: int) -> State:
        return dict(map(self._lease, range(1, n + 1)))


class Collections(Writer):
    """Slides a window of members through a paged collection of each type, and sometimes recreates them all."""

    SIZE = 200
    STRIDE = 3
    GENERATION_STEPS = 30
    TTL_S = 10_000

    def _members(self, n: int) -> dict[int, bytes]:
        numbers = range(self.STRIDE * n, self.STRIDE * n + self.SIZE)
        return {number: b"%d:%040d" % (n // self.GENERATION_STEPS, number) for number in numbers}

    def _keys(self) -> list[bytes]:
        return [self.prefixes[0] + kind for kind in READS]

    def write(self, n: int) -> None:
        hash, list_, set_, zset, stream = self._keys()
        added = self._members(n)
        if n == 1 or n % self.GENERATION_STEPS == 0:
            commands: list[Command] = [("DEL", *self._keys())]
        else:
            gone = [*self._members(n - 1).values()][: self.STRIDE]
            added = dict([*added.items()][-self.STRIDE :])
            commands = [("HDEL", hash, *gone), ("LPOP", list_, len(gone)), ("SREM", set_, *gone), ("ZREM", zset, *gone)]
        commands += [
            ("HSET", hash, *(item for number, name in added.items() for item in (name, number))),
            ("EXPIRE", hash, self.TTL_S),
            ("RPUSH", list_, *added.values()),
            ("SADD", set_, *added.values()),
            ("ZADD", zset, *(item for pair in added.items() for item in pair)),
            *(("XADD", stream, "MAXLEN", self.SIZE, f"{number}-0", "name", name) for number, name in added.items()),
        ]
        self._commit(n, commands)

    def state(self, n: int) -> State:
        members = self._members(n)
        entries = [
            Entry({name: b"%d" % number for number, name in members.items()}, self.TTL_S),
            Entry(list(members.values())),
            Entry(set(members.values())),
            Entry([(name, number) for number, name in members.items()]),
            Entry([(b"%d-0" % number, {b"name": name}) for number, name in members.items()]),
        ]
        return dict(zip(self._keys(), entries, strict=True)) if n else {}


class Jobs(Writer):
    """Pushes a job onto a paged list, and takes the oldest with BLPOP. An unconfirmed job returns to the list."""

    BACKLOG = 200
    pause_s = 0.4
    """The next command confirms a pop, so most cuts have an unconfirmed one."""

    def __init__(self, name: bytes, clients: Clients) -> None:
        super().__init__(name, clients)
        self._queue = name + b"queue"
        self._pops: list[tuple[Span, bytes]] = []
        self._failures = 0

    def _pushed(self, n: int) -> list[bytes]:
        return [b"%040d" % number for number in range(n and self.BACKLOG + n)]

    def write(self, n: int) -> None:
        self._commit(n, [("RPUSH", self._queue, *self._pushed(n)[len(self._pushed(n - 1)) :])])
        began_s = time.time()
        _, job = self._with_redis(lambda client: client.blpop([self._queue], HANG_S))
        self._pops.append((Span(began_s, time.time()), job))

    def _with_redis(self, work: Callable[[redis.Redis], T], db: int = 0) -> T:
        before = self._connections.get(db)
        result = super()._with_redis(work, db)
        self._failures += before not in (None, self._connections[db])
        return result

    def state(self, n: int) -> State:
        return {self._queue: Entry(self._pushed(n))} if n else {}

    def check(self, found: State, n: int, moment: Span, age: Span) -> None:
        """Each broken connection may lose one job, or return one. The last two pops may be unconfirmed."""
        assert found.keys() == self.state(n).keys()
        jobs, pushed = found[self._queue].value if n else [], self._pushed(n)
        assert len(set(jobs)) == len(jobs) and set(jobs) <= set(pushed), jobs
        untouched = set(pushed) - {job for _, job in self._pops[:n]}
        kept = [job for job in jobs if job in untouched]
        assert kept[self._failures :] == sorted(kept[self._failures :]), kept
        assert len(untouched) - len(kept) <= self._failures, f"jobs were lost at {n}: {untouched - set(kept)}"
        assert len(jobs) - len(kept) <= 2 + self._failures, f"popped jobs are back at {n}: {set(jobs) - untouched}"
        if 0 < n <= len(self._pops):
            (began_s, _), job = self._pops[n - 1]
            next_command_s = self.steps[n + 1].start_s if n + 1 < len(self.steps) else began_s
            if moment.end_s < min(began_s + CONFIRM_S, next_command_s) and job not in jobs:
                raise JobNotBack(f"the pop of step {n} was not confirmed, but its job is missing")


class Deletions(Writer):
    """Fills a prefix, and deletes it. `keys` should give each shard enough for a range delete."""

    is_atomic = False
    pause_s = 0.5
    PERIOD = 4
    """The steps are: fill, change a few keys, delete, and write a few keys."""

    def __init__(self, name: bytes, clients: Clients, keys: int, *, flushes: bool = False) -> None:
        super().__init__(name, clients)
        self.doomed = (DB1 if flushes else b"") + name + b"data/"
        self.prefixes = (name, self.doomed)
        self._count = keys
        self._db = int(flushes)

    def _writes(self, n: int) -> State:
        numbers = range(self._count) if n % self.PERIOD == 1 else range(n, 2 * self._count, 500)
        writes = {self.doomed + b"%d" % number: Entry(b"%d" % n) for number in numbers}
        if n % self.PERIOD == 2:
            writes[self.doomed + b"hash"] = Entry({b"%040d" % number: b"%d" % n for number in range(200)})
        return writes

    def write(self, n: int) -> None:
        kv, writes = self._clients.kv, self._writes(n)
        if n % self.PERIOD != 3:
            if fields := writes.pop(key := self.doomed + b"hash", None):
                self._with_redis(lambda client: client.hset(key.removeprefix(DB1), mapping=fields.value), self._db)
            kv.put_many((key, entry.value) for key, entry in writes.items())
        elif self._db:
            self._with_redis(lambda client: client.flushdb(), self._db)
        else:
            kv.delete_prefix(self.doomed)
        kv.put(self.counter, b"%d" % n)

    def state(self, n: int) -> State:
        first = max(1, n + 1 - (n + 1) % self.PERIOD)
        return {key: entry for step in range(first, n + 1) for key, entry in self._writes(step).items()}


def all_writers(clients: Clients, bulk_keys: int) -> list[Writer]:
    return [
        Transfers(b"bank:", clients),
        Transfers(b"shop:", clients),
        Leases(b"lease:", clients),
        Collections(b"window:", clients),
        Jobs(b"job:", clients),
        Deletions(b"tree:", clients, bulk_keys),
        Deletions(b"cache:", clients, bulk_keys, flushes=True),
    ]


@contextmanager
def writing(writers: Sequence[Writer]) -> Iterator[Callable[[int], None]]:
    """Run the writers during the block. Yield a function that waits until each has made so many more steps."""
    stop = Event()

    def wait_for_steps(count: int) -> None:
        for writer, run, goal in zip(writers, runs, [len(each.steps) + count for each in writers], strict=True):
            wait_until(lambda: len(writer.steps) > goal or (run.done() and run.result()))  # noqa: B023

    with ThreadPoolExecutor(len(writers)) as pool:
        runs = [pool.submit(writer.run, stop) for writer in writers]
        try:
            yield wait_for_steps
        finally:
            stop.set()
        for run in runs:
            run.result()


def read_state(cluster: Cluster) -> State:
    """Return all keys of a cluster that has Redis ports."""
    collections: list[bytes] = []
    with cluster.client() as kv:
        state = {key: Entry(found.value, found.ttl_s) for key, found in kv.scan(skipped=collections.append)}
    for stored in collections:
        key, port = stored.removeprefix(DB1), cluster.groups[1][0].redis_port
        with redis.Redis("127.0.0.1", port, int(key != stored), socket_timeout=HANG_S, protocol=2) as client:
            ttl_ms = client.pttl(key)
            state[stored] = Entry(READS[client.type(key)](client, key), ttl_ms / 1000 if ttl_ms >= 0 else None)
    return state


def check_state(writers: Sequence[Writer], found: State, allowed: Span, age: Span) -> Span:
    """Check that `found` is what these writers had at one moment in the period `allowed`, and bound that moment."""
    counters = {writer: int(found.get(writer.counter, Entry(0)).value) for writer in writers}
    lifetimes = {writer.counter: writer.lifetime(n) for writer, n in counters.items()}
    moment = Span(max(each.start_s for each in lifetimes.values()), min(each.end_s for each in lifetimes.values()))
    assert moment.start_s <= moment.end_s, f"the counters never had these values together: {lifetimes}"
    assert moment.start_s <= allowed.end_s, f"a write that began after {allowed.end_s} was restored: {lifetimes}"
    assert moment.end_s >= allowed.start_s, f"a write from before {allowed.start_s} is missing: {lifetimes}"
    rest = {key: entry for key, entry in found.items() if key not in lifetimes}
    for writer, n in counters.items():
        writer.check({key: rest.pop(key) for key in list(rest) if key.startswith(writer.prefixes)}, n, moment, age)
    assert not rest, f"unexpected keys: {list(rest)[:5]}"
    return moment
