"""Shared helpers of the benchmark scripts: options, temporary clusters, preloading, CPU, memory and profiling."""

from __future__ import annotations

import argparse
import json
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import uvloop

from bench.compare import measurements
from bench.timeline import SPAWN
from raftkv.client.kv import RaftKV
from raftkv.client.tasks import gather_ordered
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.slots import shard_of
from tests.system.cluster import Cluster, Process, running

KEY_PREFIX = b"key"
KEY_BYTES = 13
FILL_BATCH_KEYS = 100
FILLS_AT_ONCE = 16
FILL_PROCESSES = 2
FILL_TIMEOUT_S = 60.0
FILL_STRIDE = 2_654_435_761
"""A prime. Its multiples modulo the number of keys visit every key once, in scattered order."""


def parser_of(docstring: str | None) -> argparse.ArgumentParser:
    """Return the option parser of a script, with `--data-dir`."""
    parser = argparse.ArgumentParser(description=(docstring or "").splitlines()[0])
    parser.add_argument("--data-dir", help="directory on the disk to measure; default: a temporary directory")
    return parser


@contextmanager
def temporary_cluster(data_dir: str | Path | None, **options: Any) -> Iterator[Cluster]:
    """Run a `Cluster` with these options in a temporary folder below `data_dir`."""
    with tempfile.TemporaryDirectory(dir=data_dir) as folder, running(Cluster(Path(folder), **options)) as cluster:
        yield cluster


def start_group(cluster: Cluster, gid: int) -> list[str]:
    """Start three replicas of a new group, and wait for its leader. Return their addresses, for a Join."""
    for process in cluster.add_group(gid):
        process.start()
    cluster.leader(gid)
    return [process.address for process in cluster.groups[gid]]


def wipe_follower(cluster: Cluster, gid: int) -> str:
    """Restart a follower with an empty data directory. Return its GROUP/ID, for `raftkv-ctl replace`."""
    follower = cluster.follower(gid)
    follower.kill()
    shutil.rmtree(follower.data_dir)
    follower.start()
    follower.wait_ready()
    return f"{gid}/{cluster.groups[gid].index(follower)}"


def map_of(cluster: Cluster) -> ShardMap:
    with cluster.admin() as admin:
        return admin.query()


def ctl(cluster: Cluster, *arguments: object, timeout_s: float | None = None) -> Any:
    """Run `raftkv-ctl`, and return its JSON output."""
    command = [sys.executable, "-m", "raftkv", "ctl", "--controllers", cluster.addresses, "-o", "json"]
    return json.loads(subprocess.check_output([*command, *map(str, arguments)], timeout=timeout_s))


# ---- filling


def key_of(number: int, key_bytes: int = KEY_BYTES) -> bytes:
    return b"%s%0*d" % (KEY_PREFIX, key_bytes - len(KEY_PREFIX), number)


async def _fill(controllers: tuple[str, ...], process: int, keys: int, key_bytes: int, value_bytes: int) -> None:
    rng = random.Random(process)
    async with RaftKV(controllers, timeout_s=FILL_TIMEOUT_S) as kv:
        shards = await kv.shard_count()
        waiting: list[list[bytes]] = [[] for _ in range(shards)]

        def batches() -> Iterator[list[bytes]]:
            """Yield keys of one shard at a time, because a single-shard transaction is one command."""
            for number in range(process, keys, FILL_PROCESSES):
                key = key_of(number * FILL_STRIDE % keys, key_bytes)
                of_shard = waiting[shard_of(key, shards)]
                of_shard.append(key)
                if len(of_shard) == FILL_BATCH_KEYS:
                    yield of_shard.copy()
                    of_shard.clear()
            yield from filter(None, waiting)

        left = batches()

        async def some() -> None:
            for batch in left:
                async with kv.transaction() as txn:
                    for key in batch:
                        await txn.put(key, rng.randbytes(value_bytes))

        await gather_ordered([some() for _ in range(FILLS_AT_ONCE)], FILLS_AT_ONCE)


def _fill_process(*arguments: Any) -> None:
    uvloop.run(_fill(*arguments))


def fill(cluster: Cluster, keys: int, key_bytes: int = KEY_BYTES, value_bytes: int = 100) -> float:
    """Store random values under the first `keys` keys of `key_of`, in scattered order. Return the keys per second."""
    assert keys % FILL_STRIDE
    began_s = time.monotonic()
    with ProcessPoolExecutor(FILL_PROCESSES, mp_context=SPAWN) as pool:
        where, what = cluster.controller_addresses, (keys, key_bytes, value_bytes)
        for future in [pool.submit(_fill_process, where, process, *what) for process in range(FILL_PROCESSES)]:
            future.result()
    return keys / (time.monotonic() - began_s)


# ---- CPU and memory


def cpu_s(processes: Sequence[Process]) -> float:
    """Return the user and system time that the processes have used."""
    return measurements.cpu_s(process.pid for process in processes)


def wait_idle(processes: Sequence[Process], timeout_s: float = 600.0) -> float:
    return measurements.wait_idle([process.pid for process in processes], timeout_s)


class Memory(NamedTuple):
    """The resident, anonymous and peak resident memory of a process, in MB of 1,000,000 bytes."""

    resident_mb: float
    anonymous_mb: float
    peak_mb: float


def memory_of(process: Process) -> Memory:
    lines = Path(f"/proc/{process.pid}/status").read_text().splitlines()
    kb = {name: int(rest.split()[0]) for name, _, rest in (line.partition(":") for line in lines) if "kB" in rest}
    return Memory(*(kb[name] * 1024 / 1e6 for name in ("VmRSS", "RssAnon", "VmHWM")))


@contextmanager
def sampling(leader: Process) -> Iterator[None]:
    """Sample the process with py-spy during the block, then print its profile."""
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder) / "samples.txt"
        sampler = subprocess.Popen(
            [
                str(Path(sys.executable).parent / "py-spy"), "record", "--pid", str(leader.pid), "--format", "raw",
                "--output", str(out), "--duration", "600", "--rate", "200", "--threads", "--nonblocking",
            ],
            stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
        )  # fmt: skip
        try:
            yield
        finally:
            sampler.send_signal(signal.SIGINT)
            sampler.wait()
            if out.exists():
                print_profile(out)


def print_profile(out: Path) -> None:
    """Print the functions with the most self time."""
    own: Counter[str] = Counter()
    total: Counter[str] = Counter()
    for line in out.read_text().splitlines():
        stack, _, count = line.rpartition(" ")
        frames = [frame.rpartition(":")[0] or frame for frame in stack.split(";")]
        own[frames[-1]] += int(count)
        for frame in set(frames):
            total[frame] += int(count)
    samples = sum(own.values())
    print(f"the leader's own time, then with callees, of {samples} samples")
    for frame, hits in own.most_common(28):
        print(f"  {hits / samples:6.1%} {total[frame] / samples:6.1%}  {frame}")
