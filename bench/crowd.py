"""Measure the latency of one well-behaved client while thirty abusive clients overload a leader.

    python -m bench.crowd [--minutes 10] [--only pipelines,locks]

Starts two groups of three on loopback. Three clients of each kind in KINDS send requests to the first group's leader as
fast as it allows. A native client in a separate process puts and gets a small key in each group alternately, and
records the latencies. The script prints that leader's memory (initial, final, and the peak of per-second samples), the
group's elections, the highest latencies, and the responses that the abusive clients received.

`--only` selects some of the kinds; `--only ""` measures the baseline without abusive clients.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import NamedTuple

import hiredis

from bench.common import (
    parser_of,
    temporary_cluster,
)
from bench.timeline import Latency, Timeline, in_processes, recording
from raftkv.client.kv import RaftKV
from raftkv.protocol.errors import RaftKVError
from tests.system.cluster import Cluster
from tests.system.resp import packed

OF_EACH = 3
LARGE = b"x" * 1_000_000
PAUSE_S = 0.05
"""Of the client that behaves, between two requests."""
TIMEOUT_S = 60.0
HOLD_S = 5.0
"""How long those that hold something do so."""


class Where(NamedTuple):
    """What each of the crowd is told."""

    redis_port: int
    number: int


class Greedy:
    """A Redis connection that isn't careful."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, heard: Counter[str]) -> None:
        self.reader = reader
        self.writer = writer
        self._replies = hiredis.Reader()
        self._heard = heard

    async def ask(self, *commands: bytes) -> None:
        """All at once; then their replies."""
        self.writer.write(b"".join(commands))
        for _ in commands:
            while (reply := self._replies.gets()) is False:
                data = await self.reader.read(1 << 20)
                if not data:
                    raise EOFError
                self._replies.feed(data)
            refused = isinstance(reply, hiredis.ReplyError)
            self._heard[" ".join(str(reply).split()[:4]) if refused else "done"] += 1


async def patterns(client: Greedy, where: Where) -> None:
    await client.ask(
        packed("SCAN", 0, "MATCH", b"a" * 100_000), packed("KEYS", b"*a" * 8_000), packed("KEYS", b"k*?1*")
    )


async def many_keys(client: Greedy, where: Where) -> None:
    await client.ask(packed("EXISTS", *range(100_000)))


async def multis(client: Greedy, where: Where) -> None:
    await client.ask(packed("MULTI"), *[packed("SET", f"m{where.number}-{n}", LARGE[:100_000]) for n in range(150)])
    await asyncio.sleep(HOLD_S)
    await client.ask(packed("DISCARD"))


async def unread(client: Greedy, where: Where) -> None:
    await client.ask(packed("SET", f"unread{where.number}", LARGE))
    client.writer.write(packed("GET", f"unread{where.number}") * 2_000)
    await asyncio.sleep(HOLD_S)
    raise EOFError  # and goes without having read them


async def unfinished(client: Greedy, where: Where) -> None:
    client.writer.write(b"*30\r\n" + b"".join(b"$%d\r\n%b\r\n" % (len(LARGE), LARGE) for _ in range(25)))
    await asyncio.sleep(HOLD_S)
    raise EOFError


async def appends(client: Greedy, where: Where) -> None:
    key = f"append{where.number}"
    await client.ask(packed("SET", key, LARGE[:500_000]), *[packed("APPEND", key, b"y" * 1_000) for _ in range(400)])


async def pipelines(client: Greedy, where: Where) -> None:
    await client.ask(*[packed("INCR", f"counter{n}") for n in range(1_000)])
    await client.ask(*[packed("SET", f"k{where.number}-{n}", n) for n in range(1_000)])


async def large_writes(client: Greedy, where: Where) -> None:
    words = [word for n in range(7) for word in (f"large{where.number}-{n}", LARGE)]
    await client.ask(packed("MSET", *words), packed("MGET", *words[::2]), packed("DEL", *words[::2]))


async def counts(client: Greedy, where: Where) -> None:
    await client.ask(packed("DBSIZE"), packed("KEYS", "*"))


async def locks(kv: RaftKV, where: Where) -> None:
    async with kv.transaction() as txn:
        keys = [b"lock%d-%d" % (where.number, n) for n in range(9_999)]
        await txn.lock(*keys)
        await asyncio.sleep(HOLD_S)


REDIS: dict[str, Callable[[Greedy, Where], Awaitable[None]]] = {
    "patterns": patterns,
    "many-keys": many_keys,
    "multis": multis,
    "unread": unread,
    "unfinished": unfinished,
    "appends": appends,
    "pipelines": pipelines,
    "large-writes": large_writes,
    "counts": counts,
}
KINDS = (*REDIS, "locks")


class Member:
    """One client of the crowd. `heard` counts the replies that the clients of its kind get."""

    def __init__(self, kind: str, where: Where, heard: Counter[str], kv: RaftKV) -> None:
        self.kind, self.where, self.heard, self.kv = kind, where, heard, kv
        self.client: Greedy | None = None

    async def operate(self) -> None:
        """Run its operation once, on a new connection if the previous one has ended."""
        try:
            if self.kind == "locks":
                await locks(self.kv, self.where)
                self.heard["done"] += 1
            else:
                if self.client is None:
                    self.client = Greedy(*await asyncio.open_connection("127.0.0.1", self.where.redis_port), self.heard)
                await REDIS[self.kind](self.client, self.where)
        except RaftKVError as error:
            self.heard[type(error).__name__] += 1
        except (OSError, EOFError) as error:
            self.disconnect()
            self.heard["its own end" if type(error) is EOFError else type(error).__name__] += 1
            await asyncio.sleep(PAUSE_S)

    def disconnect(self) -> None:
        if self.client is not None:
            self.client.writer.transport.abort()
            self.client = None


@asynccontextmanager
async def crowd(kinds: list[str], controllers: tuple[str, ...], port: int) -> AsyncIterator[dict[str, Counter[str]]]:
    """Run the crowd during the block. Yield the replies that each kind has got."""
    heard = {kind: Counter[str]() for kind in kinds}
    async with AsyncExitStack() as stack:
        members = []
        for number, kind in enumerate(kinds * OF_EACH):
            kv = await stack.enter_async_context(RaftKV(controllers))
            members.append(Member(kind, Where(port, number), heard[kind], kv))
            stack.callback(members[-1].disconnect)
        async with recording(members, Member.operate, drain_s=0):
            yield heard


@asynccontextmanager
async def behave(controllers: tuple[str, ...]) -> AsyncIterator[Timeline]:
    """Run the well-behaved client during the block. A failed request stays in the timeline, so its wait counts."""
    numbers = itertools.count(1)

    async def operate(kv: RaftKV) -> None:
        number = next(numbers)
        key = b"well-behaved%d" % (number // 2 % 50)
        try:
            await (kv.get(key) if number % 2 else kv.put(key, b"%d" % number))
        except RaftKVError as error:
            timeline.errors[type(error).__name__] += 1

    async with (
        RaftKV(controllers, timeout_s=TIMEOUT_S) as kv,
        recording([kv], operate, think_s=PAUSE_S, drain_s=TIMEOUT_S) as timeline,
    ):
        yield timeline


def run(cluster: Cluster, kinds: list[str], minutes: float) -> None:
    leader = cluster.leader(1)
    term, start_mb = leader.status()["term"], leader.resident_bytes() / 1e6
    most_mb = start_mb
    with (
        in_processes(partial(crowd, kinds, cluster.controller_addresses, leader.redis_port)) as replies,
        in_processes(partial(behave, cluster.controller_addresses)) as timelines,
    ):
        end_s = time.monotonic() + minutes * 60
        while time.monotonic() < end_s:
            time.sleep(1)
            most_mb = max(most_mb, leader.resident_bytes() / 1e6)
    end_mb = leader.resident_bytes() / 1e6
    terms = max(process.status()["term"] for process in cluster.groups[1]) - term
    latency, failed = Latency.of(timelines[0]), timelines[0].errors
    print(f"memory of the leader: {start_mb:.0f} MB at the start, {most_mb:.0f} at most, {end_mb:.0f} at the end")
    print(f"terms that began meanwhile: {terms}")
    print(
        f"{latency.requests:,} requests of the client that behaves: median {latency.p50_ms:.1f} ms, "
        f"p99 {latency.p99_ms:.0f} ms, longest {latency.max_ms / 1000:.2f} s; failed: {dict(failed) or 'none'}"
    )
    for kind, what in replies[0].items():
        for text, count in what.items():
            print(f"    {kind:12} {count:9,} × {text}")


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--only", help=f"kinds of abusive client to run, from: {', '.join(KINDS)}")
    arguments = parser.parse_args()
    kinds = list(KINDS) if arguments.only is None else [kind for kind in arguments.only.split(",") if kind]
    if unknown := set(kinds) - set(KINDS):
        parser.error(f"--only: unknown kind {', '.join(sorted(unknown))}; choose from {', '.join(KINDS)}")
    with temporary_cluster(arguments.data_dir, groups=2, coordinators=1, redis="plain") as cluster:
        run(cluster, kinds, arguments.minutes)


if __name__ == "__main__":
    main()
