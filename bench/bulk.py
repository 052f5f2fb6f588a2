"""Measures the bulk commands against the SDK's calls, and what bulk jobs do to another client's latency.

    python -m bench.bulk [--keys 300000] [--rounds 3] [--seconds 5] [--only files,neighbours]

files       the time of `import` of a CSV file and of `put_many`, and of `export --format jsonl` and of `scan`. The
            commands' times include their start. Values have 100 bytes, and each write creates its keys.
neighbours  the p99 latency of a client that sends 100 puts and 100 gets a second on a fixed schedule, beside each job.
            The jobs' clients have the lowest priority. The control is one busy process for each replica of a group,
            which shows what merely sharing the cores costs. A figure is the median of the rounds, because the daemons'
            first scrubs disturb one of them.

The cluster has two groups of three replicas. To measure the compiled package in FOLDER, run
`PYTHONPATH=FOLDER:. python -Pm bench.bulk`.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import statistics
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.common import parser_of, temporary_cluster, wait_idle
from bench.timeline import SPAWN, Latency, Timeline, in_processes, recording
from raftkv import RaftKV, shard_of
from raftkv.bench.generator import Schedule
from tests.system.cluster import Cluster

BYSTANDER_RATE = 200
READERS = 32
BATCH_KEYS = 500
MOVED_SHARDS = 3
TIMEOUT_S = 300
PAUSE_S = 1.0


def pairs_of(prefix: str, keys: int) -> Iterator[tuple[str, str]]:
    return ((f"{prefix}{number:09d}", random.randbytes(50).hex()) for number in range(keys))


def write_csv(path: Path, prefix: str, keys: int) -> None:
    path.write_text("key,value\n" + "".join(f"{key},{value}\n" for key, value in pairs_of(prefix, keys)))


def run(cluster: Cluster, program: str, *arguments: object, niceness: int = 0) -> None:
    command = ["nice", "-n", niceness, sys.executable, "-Pm", "raftkv", program, "--controllers", cluster.addresses]
    line = [*command, "--timeout", TIMEOUT_S, *arguments]
    ran = subprocess.run(list(map(str, line)), stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
    assert ran.returncode == 0, ran.stderr


def files(cluster: Cluster, folder: Path, options: argparse.Namespace) -> None:
    def timed(job: Callable[[], object]) -> float:
        wait_idle(cluster.processes)
        began_s = time.monotonic()
        job()
        return time.monotonic() - began_s

    rounds: dict[str, list[tuple[float, float]]] = {"import ÷ put_many": [], "export ÷ scan": []}
    with cluster.client(TIMEOUT_S) as kv:
        for number in range(options.rounds):
            prefix, pairs = f"csv{number}/", list(pairs_of(f"sdk{number}/", options.keys))
            write_csv(folder / "pairs.csv", prefix, options.keys)
            jobs = (
                partial(run, cluster, "kv", "import", folder / "pairs.csv"),
                partial(kv.put_many, pairs),
                partial(run, cluster, "kv", "export", prefix, "--format", "jsonl"),
                lambda prefix=prefix: sum(1 for _ in kv.scan(prefix)),
            )
            times_s = map(timed, jobs)
            for measured in rounds.values():
                measured.append((next(times_s), next(times_s)))
            assert kv.count(prefix) == options.keys
    for title, measured in rounds.items():
        ratios = [command_s / call_s for command_s, call_s in measured]
        command_s, call_s = map(statistics.median, zip(*measured, strict=True))
        print(
            f"{title}: {statistics.median(ratios):.2f} [{min(ratios):.2f}–{max(ratios):.2f}]; "
            f"{command_s:.2f} s and {call_s:.2f} s"
        )


@asynccontextmanager
async def bystander(controllers: tuple[str, ...]) -> AsyncIterator[Timeline]:
    async with RaftKV(controllers) as kv:
        shards = await kv.shard_count()
        keys = [key for number in range(200) if shard_of(key := b"mine/%d" % number, shards) >= MOVED_SHARDS]

        async def request(_: int) -> None:
            await (kv.put(random.choice(keys), bytes(100)) if random.getrandbits(1) else kv.get(random.choice(keys)))

        schedule = Schedule(count(time.monotonic(), 1 / BYSTANDER_RATE), BYSTANDER_RATE)
        async with recording(range(BYSTANDER_RATE), request, schedule) as timeline:
            yield timeline


def read_batches(controllers: tuple[str, ...], keys: int, seconds: float) -> float:
    """Return the keys that READERS tasks of one client read per second."""

    async def reader(kv: RaftKV, end_s: float) -> int:
        read = 0
        while time.monotonic() < end_s:
            await kv.get_many([b"bulk/%09d" % random.randrange(keys) for _ in range(BATCH_KEYS)], atomic=False)
            read += BATCH_KEYS
        return read

    async def read() -> float:
        async with RaftKV(controllers, timeout_s=TIMEOUT_S) as kv:
            began_s = time.monotonic()
            counts = await asyncio.gather(*(reader(kv, began_s + seconds) for _ in range(READERS)))
            return sum(counts) / (time.monotonic() - began_s)

    os.nice(19)
    return asyncio.run(read())


def neighbours(cluster: Cluster, folder: Path, options: argparse.Namespace) -> None:
    def control() -> None:
        with ExitStack() as stack:
            for _ in cluster.groups[1]:
                busy = stack.enter_context(subprocess.Popen(["sh", "-c", "while :; do :; done"]))
                stack.callback(busy.kill)
            time.sleep(options.seconds)

    def batch_readers() -> None:
        with ProcessPoolExecutor(1, SPAWN) as pool:
            rate = pool.submit(read_batches, cluster.controller_addresses, options.keys, options.seconds).result()
        print(f"the batch readers read {rate:,.0f} keys/s")

    def moves() -> None:
        with cluster.admin() as admin:
            shard_map = admin.query()
        for shard in range(MOVED_SHARDS):
            run(cluster, "ctl", "move", shard, 3 - shard_map.owner(shard), niceness=19)

    write_csv(folder / "pairs.csv", "bulk/", options.keys)
    jobs = {
        "control": control,
        "import": partial(run, cluster, "kv", "import", folder / "pairs.csv", "--overwrite", niceness=19),
        "export": partial(run, cluster, "kv", "export", "bulk/", "--format", "jsonl", niceness=19),
        "batch readers": batch_readers,
        "migrations": moves,
    }
    windows: dict[str, list[tuple[float, float]]] = {name: [] for name in jobs}
    with in_processes(partial(bystander, cluster.controller_addresses)) as timelines:
        for _ in range(options.rounds):
            for name, job in jobs.items():
                time.sleep(min(PAUSE_S, options.seconds))
                began_s = time.monotonic()
                job()
                windows[name].append((began_s, time.monotonic()))
    assert not timelines[0].errors.total(), timelines[0].errors
    p99_ms = {
        name: statistics.median(Latency.of(timelines[0].due(window)).p99_ms for window in each)
        for name, each in windows.items()
    }
    for name, each_ms in p99_ms.items():
        print(f"beside {name}: p99 {each_ms:.1f} ms, {each_ms / p99_ms['control']:.2f} × the control's")


def main() -> None:
    parts = {part.__name__: part for part in (files, neighbours)}
    parser = parser_of(__doc__)
    parser.add_argument("--keys", type=int, default=300_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=5.0, help="the length of the control and of the batch reads")
    parser.add_argument("--only", default=",".join(parts))
    options = parser.parse_args()
    for name in options.only.split(","):
        with temporary_cluster(options.data_dir, groups=2, coordinators=3) as cluster, TemporaryDirectory() as folder:
            parts[name](cluster, Path(folder), options)


if __name__ == "__main__":
    main()
