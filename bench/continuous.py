"""Measure what a continuous backup costs, and how fast it is restored.

    python -m bench.continuous [--only rate,latency,restore,search,requests] [--rounds 8] [--seconds 2] [--puts N]

The source is one group of three replicas, and the load is that of `bench.native`: puts of 100-byte values.

rate      the rate of 64 connections' puts, in two clusters that take turns, of which one has a follower
latency   their p99 in such rounds, in an open loop at a third of the full rate
restore   follows `--puts` puts of almost as many different keys; then restores all of them, a tenth, and one
search    finds random times among the increments of a week, in a directory
requests  counts a busy and an idle follower's requests to a bucket, with SeaweedFS (`make bucket-tools` installs it)

With RAFTKV_DAEMON_PYTHON, the follower and the restores are also those of that installation, except for `requests`.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from bench.common import cpu_s, ctl, key_of, parser_of, temporary_cluster
from bench.native import Workload
from bench.timeline import Done, Latency
from raftkv import __version__
from raftkv.backup.catalog import Catalog
from raftkv.backup.continuous import increments
from raftkv.backup.continuous.increments import Body, Header
from raftkv.backup.continuous.points import find_point
from raftkv.backup.continuous.shelves import CHANGES, DirectoryShelf, name_of
from raftkv.backup.manifest import Manifest
from tests.buckets.proxy import proxy_of
from tests.buckets.server import new_url, seaweedfs
from tests.compiled import DAEMONS_ENVIRONMENT
from tests.system.cluster import _DAEMON, Cluster
from tests.waiting import wait_until

PARTS = ("rate", "latency", "restore", "search", "requests")
CONNECTIONS = 64
HOT_KEYS = 100_000
SPREAD = 10
"""The restored chain's puts go to this many times as many keys, so that few of them overwrite another."""
WARM_UP_S = 1.0
FILLING_S = 5.0
WEEK_S = 604_800
SEARCHES = 5
SHARDS = 10
FIRST_BACKUP = "backup-000001.json"
PEAK_MEMORY = (
    "import atexit, runpy, sys\n"
    "atexit.register(lambda: print(open('/proc/self/status').read().split('VmHWM:')[1].split()[0], file=sys.stderr))\n"
    "runpy.run_module('raftkv', run_name='__main__')"
)
"""Runs `raftkv`, and prints its peak resident memory in KiB. A child's `ru_maxrss` would include its parent's."""


@contextmanager
def following(
    cluster: Cluster, place: object, python: Sequence[str] = _DAEMON, variables: Mapping[str, str] = DAEMONS_ENVIRONMENT
) -> Iterator[None]:
    """Run a follower during the block. Afterwards the shards no longer record their changes."""
    command = [*python, "-m", "raftkv", "ctl", "--controllers", cluster.addresses, "backup", str(place), "--follow"]
    with subprocess.Popen(command, env={**os.environ, **variables}, stdout=subprocess.DEVNULL) as follower:
        try:
            yield
            if follower.poll() is not None:
                sys.exit("the follower has stopped")
        finally:
            follower.kill()
    ctl(cluster, "backup", "--unfollow")


@contextmanager
def following_into(cluster: Cluster, path: Path) -> Iterator[None]:
    """Like `following`, from the end of the first full backup."""
    with following(cluster, path):
        wait_until((path / FIRST_BACKUP).exists)
        yield


def increments_in(path: Path) -> list[Path]:
    return sorted(path.glob(f"{CHANGES}/*/*[0-9]"))


class Round(NamedTuple):
    """The requests that were due in `seconds`, and the CPU time of all daemons."""

    requests: list[Done]
    seconds: float
    cpu_s: float

    @classmethod
    def sum(cls, rounds: Sequence[Round]) -> Round:
        requests = [request for each in rounds for request in each.requests]
        return cls(requests, sum(each.seconds for each in rounds), sum(each.cpu_s for each in rounds))

    @property
    def rate(self) -> float:
        return len(self.requests) / self.seconds

    @property
    def p99_ms(self) -> float:
        return Latency.of(self.requests).p99_ms

    def __str__(self) -> str:
        return f"{self.rate:,.0f}/s, p99 {self.p99_ms:.1f} ms, {1e6 * self.cpu_s / len(self.requests):.0f} µs of CPU"


def put_for(cluster: Cluster, seconds: float, rate: float | None = None) -> Round:
    with Workload(cluster, HOT_KEYS).running("put", CONNECTIONS, rate=rate) as puts:
        time.sleep(WARM_UP_S)
        began_s, before_s = time.monotonic(), cpu_s(cluster.processes)
        time.sleep(seconds)
        ended_s, used_s = time.monotonic(), cpu_s(cluster.processes) - before_s
    if puts.errors:
        print(f"errors: {dict(puts.errors)}")
    return Round(puts.due((began_s, ended_s)), ended_s - began_s, used_s)


def alternate(
    clusters: tuple[Cluster, Cluster], folder: Path, options: argparse.Namespace, rate: float | None = None
) -> tuple[Round, Round]:
    """Load two clusters in turn, and return the sums of the rounds without and with a follower.

    The rounds are short, because the machine's speed drifts. Each cluster has the follower for half of them, because
    equal clusters can differ in speed. It isn't started anew for each round: its full backup would put the engine's
    flushes at the same point of every round, and those decide the p99.
    """
    without: list[Round] = []
    with_follower: list[Round] = []
    for plain, followed in (clusters, clusters[::-1]):
        with tempfile.TemporaryDirectory(dir=folder) as path, following_into(followed, Path(path)):
            for number in range(options.rounds):
                for cluster, rounds in [(plain, without), (followed, with_follower)][:: -1 if number % 2 else 1]:
                    rounds.append(put_for(cluster, options.seconds, rate))
    sums = Round.sum(without), Round.sum(with_follower)
    print("  without: {}; with: {}".format(*sums), flush=True)
    return sums


def measure_costs(folder: Path, options: argparse.Namespace, parts: set[str]) -> float:
    """Return the full rate without a follower."""
    with temporary_cluster(folder, coordinators=3) as first, temporary_cluster(folder, coordinators=3) as second:
        full_rate = Round.sum([put_for(cluster, FILLING_S) for cluster in (first, second)]).rate
        if "rate" in parts:
            without, with_follower = alternate((first, second), folder, options)
            full_rate = without.rate
            print(f"rate: {with_follower.rate / full_rate:.2f} × of {full_rate:,.0f} puts/s (target 0.8, goal 0.9)")
        if "latency" in parts:
            without, with_follower = alternate((first, second), folder, options, full_rate / 3)
            ratio = with_follower.p99_ms / without.p99_ms
            print(f"p99: {ratio:.2f} × at {full_rate / 3:,.0f} puts/s (target 2, goal 1.2)", flush=True)
    return full_rate


class Chain(NamedTuple):
    """A continuous backup of so many `puts`, which wrote `keys` different ones. `sample` is the smallest."""

    path: Path
    puts: int
    keys: int
    sample: bytes


def write_chain(cluster: Cluster, path: Path, puts: int, full_rate: float) -> Chain:
    done = 0
    with following_into(cluster, path), cluster.client() as kv:
        while done < puts:
            with Workload(cluster, SPREAD * puts).running("put", CONNECTIONS) as timeline:
                time.sleep(max(1.0, (puts - done) / full_rate))
            done += len(timeline)
        last = len(increments_in(path))

        def has_later_cut() -> bool:
            kv.delete(b"tick") or kv.put(b"tick", b"")
            later = increments_in(path)[last + 1 :]
            return any(increments.decode_header(each.read_bytes(), str(each)).is_cut for each in later)

        wait_until(has_later_cut, pause_s=0.5)
        chain = Chain(path, done, kv.count(b"key"), next(iter(kv.scan(b"key", limit=1)))[0])
    sizes = [each.stat().st_size for each in increments_in(path)]
    print(f"increments: {sum(sizes) / done:.0f} bytes per put; {done:,} puts, {chain.keys:,} keys, {len(sizes)} files")
    return chain


def timed_restore(target: Cluster, *arguments: object) -> tuple[float, float]:
    """Return the seconds and the peak memory in MB of `raftkv-ctl restore`."""
    command = [*_DAEMON, "-c", PEAK_MEMORY, "ctl", "--controllers", target.addresses, "restore", *map(str, arguments)]
    began_s = time.monotonic()
    ran = subprocess.run(command, env=os.environ | DAEMONS_ENVIRONMENT, capture_output=True, text=True, check=False)
    if ran.returncode:
        sys.exit(ran.stderr)
    return time.monotonic() - began_s, int(ran.stderr.split()[-1]) * 1024 / 1e6


def restore(chain: Chain, folder: Path, puts: int, third: float) -> None:
    with temporary_cluster(folder) as target, target.client() as kv:
        only = key_of(0)[: 1 - len(str(SPREAD * puts // 10))].decode()
        for option, value in ("--key", chain.sample.decode()), ("--only", only):
            took_s, peak_mb = timed_restore(target, chain.path, option, value)
            print(f"{option}: {took_s:.1f} s, peak {peak_mb:.0f} MB (target 300), keys: {kv.count():,}", flush=True)
            kv.delete_prefix(b"key")
    with temporary_cluster(folder) as target, target.client() as kv:
        took_s, peak_mb = timed_restore(target, chain.path)
        print(
            f"restore: {chain.puts / took_s / third:.1f} × as fast as {third:,.0f} puts/s (target 10), {took_s:.1f} s, "
            f"peak {peak_mb:.0f} MB (target 300)",
            flush=True,
        )
        if (keys := kv.count(b"key")) != chain.keys:
            sys.exit(f"the restored cluster has {keys} keys instead of {chain.keys}")


def search(folder: Path, count: int) -> None:
    """Write an increment for each second, and time `find_point`. To save space, their bodies are empty."""
    chain, first_ms = bytes(16), 1_800_000_000_000
    (folder / name_of(chain, 1)).parent.mkdir(parents=True)
    for number in range(1, count + 1):
        header = Header(
            increments.FORMAT, __version__, 0, chain=chain, number=number, last_cut=number, clocks_ms=[0] * SHARDS,
            starts=[number - 1] * SHARDS, positions=[number] * SHARDS, made_ms=first_ms + 1000 * number,
        )  # fmt: skip
        with open(f"{folder}/{name_of(chain, number)}", "wb", buffering=0) as file:
            file.write(increments.encode(header, Body({})))
    base = Manifest("", 0, 1, 0, first_ms, (0,) * SHARDS, (), number=1, chain=chain, positions=(0,) * SHARDS)
    catalog, times_s = Catalog(str(folder), {FIRST_BACKUP: base.encode()}), []
    for number in random.choices(range(1, count + 1), k=SEARCHES):
        before_s = time.process_time()
        point = asyncio.run(find_point(DirectoryShelf(folder), catalog, first_ms + 1000 * number + 500))
        times_s.append(time.process_time() - before_s)
        if point is None or point.numbers != range(1, number + 1):
            sys.exit(f"the search for increment {number} has found {point}")
    median_s, max_s = statistics.median(times_s), max(times_s)
    print(f"search: {median_s:.3f} s of CPU, at most {max_s:.3f} (target 1), among {count:,} increments", flush=True)


def requests(folder: Path, seconds: float) -> None:
    url = new_url()
    with (
        seaweedfs(folder / "s3") as server,
        proxy_of(server) as proxy,
        temporary_cluster(folder, coordinators=1) as cluster,
    ):

        def count(label: str) -> None:
            proxy.requests.clear()
            time.sleep(seconds)
            kinds = Counter("LIST" if "list-type=2" in path else method for method, path, _ in list(proxy.requests))
            rates = (f"{60 * kinds[kind] / seconds:.0f} {kind}" for kind in {"PUT": 0, "GET": 0, "LIST": 0} | kinds)
            print(f"requests a minute, {label}: {', '.join(rates)}", flush=True)

        for name in [name for name in os.environ if name.startswith("AWS_")]:
            del os.environ[name]
        with following(cluster, url, [sys.executable], proxy.environment):
            with Workload(cluster, HOT_KEYS).running("put", CONNECTIONS, rate=500):
                wait_until(lambda: FIRST_BACKUP in server.names(url), pause_s=0.2)
                time.sleep(3)
                count("busy")
            time.sleep(3)
            count("idle")


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--only", default=",".join(PARTS), help="the parts to run")
    parser.add_argument("--rounds", type=int, default=8, help="pairs of rounds with each cluster followed")
    parser.add_argument("--seconds", type=float, default=2.0, help="length of a round")
    parser.add_argument("--puts", type=int, default=1_000_000, help="the least number of puts to restore")
    parser.add_argument("--increments", type=int, default=WEEK_S, help="how many to search")
    parser.add_argument("--request-seconds", type=float, default=60.0, help="some requests are sent once a minute")
    options = parser.parse_args()
    parts = set(options.only.split(","))
    if unknown := parts - set(PARTS):
        parser.error(f"unknown parts: {', '.join(sorted(unknown))}")
    with tempfile.TemporaryDirectory(dir=options.data_dir) as name:
        folder = Path(name)
        if parts & {"rate", "latency", "restore"}:
            full_rate = measure_costs(folder, options, parts)
        if "restore" in parts:
            with temporary_cluster(folder, coordinators=3) as cluster:
                chain = write_chain(cluster, folder / "chain", options.puts, full_rate)
            restore(chain, folder, options.puts, full_rate / 3)
        if "requests" in parts:
            requests(folder, options.request_seconds)
        if "search" in parts:
            search(folder / "week", options.increments)


if __name__ == "__main__":
    main()
