"""Check scans in transactions and snapshots on real daemons, with and without faults, and measure their costs.

    python -m bench.ranges [--rooms 200] [--snapshots 1000] [--seconds 5] [--keys 1000000] [--only rooms,…]

rooms      16 clients race for the 2 places of each room, as in examples/booking.py, under faults
snapshots  each snapshot sums all accounts during transfers, under faults
rates      the transfers' rate with and without a client that takes snapshots continuously, in alternating windows
reverse    the time of short scans in both directions
deletion   the time of `delete_prefix` and of the `put_many` that loaded its 100-byte values, beside a client that
           pauses for 10 ms after each put

The faults are kills of a group's or the coordinators' leader, and shard moves. A wrong result ends the run.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import runpy
import statistics
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path

from bench.common import fill, key_of, parser_of, temporary_cluster
from bench.timeline import Latency, Timeline, in_processes, recording
from raftkv import RaftKV, RaftKVError, SyncRaftKV, Transaction
from tests.system.cluster import Cluster

GUESTS = 16
PLACES = 2
ACCOUNTS = 1_000
BALANCE = 100
WRITERS = 16
FAULT_EVERY_S = 2.0
WINDOW_PAIRS = 4
SCANNED_KEYS = 100_000
SCANS = 2_000
TIMEOUT_S = 10


@contextmanager
def faults(cluster: Cluster) -> Iterator[Counter[str]]:
    counts: Counter[str] = Counter()
    stop = threading.Event()

    def inject() -> None:
        with cluster.admin() as admin:
            while not stop.wait(FAULT_EVERY_S):
                shard_map = admin.query()
                shard = random.randrange(shard_map.shards)
                admin.move(shard, 3 - shard_map.owner(shard))
                leader = cluster.leader_of(random.choice([cluster.coordinators, *cluster.groups.values()]), "a group")
                leader.kill()
                leader.start()
                leader.wait_ready()
                counts.update(("moves", "kills"))

    with ThreadPoolExecutor(1) as pool:
        injecting = pool.submit(inject)
        try:
            yield counts
        finally:
            stop.set()
            injecting.result()


def rooms(cluster: Cluster, options: argparse.Namespace) -> None:
    book = runpy.run_path(str(Path(__file__).parents[1] / "examples" / "booking.py"))["book"]
    results: Counter[str] = Counter()

    def attempt(kv: SyncRaftKV, room: int, guest: int) -> str:
        try:
            return "booked" if book(kv, str(room), str(guest)) else "full"
        except RaftKVError as error:
            return type(error).__name__

    with ExitStack() as stack, ThreadPoolExecutor(GUESTS) as threads:
        clients = [stack.enter_context(cluster.client(TIMEOUT_S)) for _ in range(GUESTS)]
        with faults(cluster) as injected:
            for room in range(options.rooms):
                answers = list(threads.map(attempt, clients, [room] * GUESTS, range(GUESTS)))
                assert answers.count("booked") <= PLACES, (room, answers)
                results.update(answers)
        stored = Counter(clients[0].count(f"room/{room}/") for room in range(options.rooms))
    assert max(stored) <= PLACES, stored
    print(f"rooms: by bookings {dict(stored)}; answers {dict(results)}; faults {dict(injected)}")


@asynccontextmanager
async def transfers(controllers: tuple[str, ...]) -> AsyncIterator[Timeline]:
    async def transfer(txn: Transaction) -> None:
        source, target = random.sample(range(ACCOUNTS), 2)
        await txn.incr(f"account/{source}", -1)
        await txn.incr(f"account/{target}")

    async with RaftKV(controllers) as kv, recording(range(WRITERS), lambda _: kv.run_transaction(transfer)) as timeline:
        yield timeline


def audit(kv: SyncRaftKV) -> str:
    """Sum all accounts in a snapshot. Return "right", or the name of the error."""
    try:
        with kv.snapshot() as snap:
            total = sum(int(found.value) for _, found in snap.scan("account/"))
    except RaftKVError as error:
        return type(error).__name__
    assert total == ACCOUNTS * BALANCE, total
    return "right"


def snapshots(cluster: Cluster, options: argparse.Namespace) -> None:
    with ExitStack() as stack:
        stack.enter_context(in_processes(partial(transfers, cluster.controller_addresses)))
        kv = stack.enter_context(cluster.client(TIMEOUT_S))
        with faults(cluster) as injected, ThreadPoolExecutor(4) as threads:
            results = Counter(threads.map(audit, [kv] * options.snapshots))
    print(f"snapshots: {dict(results)}; faults {dict(injected)}")


def rates(cluster: Cluster, options: argparse.Namespace) -> None:
    results: Counter[str] = Counter()
    starts_s = []
    with cluster.client(TIMEOUT_S) as kv, in_processes(partial(transfers, cluster.controller_addresses)) as timelines:
        for _ in range(WINDOW_PAIRS):
            time.sleep(options.seconds)
            starts_s.append(time.monotonic())
            while time.monotonic() < starts_s[-1] + options.seconds:
                results[audit(kv)] += 1
    alone = len(timelines[0].due(*[(start_s - options.seconds, start_s) for start_s in starts_s]))
    beside = len(timelines[0].due(*[(start_s, start_s + options.seconds) for start_s in starts_s]))
    rate = alone / WINDOW_PAIRS / options.seconds
    print(f"rates: {rate:.0f} transfers/s alone, {beside / alone:.0%} of that beside snapshots {dict(results)}")


def reverse(cluster: Cluster, options: argparse.Namespace) -> None:
    fill(cluster, SCANNED_KEYS)

    async def run() -> None:
        times_s: dict[bool, list[float]] = {False: [], True: []}
        async with RaftKV(cluster.controller_addresses) as kv:
            for number in range(2 * SCANS):
                after, is_reverse = key_of(random.randrange(100, SCANNED_KEYS - 100)), bool(number % 2)
                began_s = time.monotonic()
                assert len([pair async for pair in kv.scan(b"key", after=after, limit=50, reverse=is_reverse)]) == 50
                times_s[is_reverse].append(time.monotonic() - began_s)
        forward_s, reverse_s = map(statistics.median, times_s.values())
        print(f"reverse: 50 keys take {1000 * forward_s:.2f} ms forward, {reverse_s / forward_s:.2f} × that back")

    asyncio.run(run())


@asynccontextmanager
async def few_puts(controllers: tuple[str, ...]) -> AsyncIterator[Timeline]:
    def put(kv: RaftKV) -> Awaitable[int]:
        return kv.put(f"other/{random.randrange(ACCOUNTS)}", random.randbytes(100))

    async with RaftKV(controllers) as kv, recording([kv], put, think_s=0.01) as timeline:
        yield timeline


def deletion(cluster: Cluster, options: argparse.Namespace) -> None:
    with cluster.client(TIMEOUT_S) as kv, in_processes(partial(few_puts, cluster.controller_addresses)) as timelines:
        began_s = time.monotonic()
        kv.put_many((b"deleted/%09d" % number, random.randbytes(100)) for number in range(options.keys))
        loading_s = time.monotonic() - began_s
        time.sleep(min(options.seconds, 2))
        began_s = time.monotonic()
        assert kv.delete_prefix("deleted/") == options.keys
        took_s = time.monotonic() - began_s
    other = Latency.of(timelines[0].due((began_s, began_s + took_s)))
    print(
        f"deletion: {took_s:.1f} s, {took_s / loading_s:.2f} × the loading; meanwhile {other.requests} puts, "
        f"p50 {other.p50_ms:.1f} ms, p99 {other.p99_ms:.1f} ms"
    )


def main() -> None:
    parts = {part.__name__: part for part in (rates, reverse, rooms, snapshots, deletion)}
    parser = parser_of(__doc__)
    parser.add_argument("--rooms", type=int, default=200)
    parser.add_argument("--snapshots", type=int, default=1_000)
    parser.add_argument("--seconds", type=float, default=5.0, help="the length of a window of `rates`")
    parser.add_argument("--keys", type=int, default=1_000_000, help="how many keys `deletion` loads")
    parser.add_argument("--only", default=",".join(parts))
    options = parser.parse_args()
    with temporary_cluster(options.data_dir, groups=2, coordinators=3) as cluster:
        with cluster.client() as kv:
            kv.put_many({f"account/{number}": str(BALANCE) for number in range(ACCOUNTS)})
        for name in options.only.split(","):
            parts[name](cluster, options)


if __name__ == "__main__":
    main()
