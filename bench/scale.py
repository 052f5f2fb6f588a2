"""Grow, damage, repair and shrink a large cluster under load, and check every key.

    python -m bench.scale [--keys 20000000] [--value-bytes 500] [--data-dir DIR]

The phases: load one group of three replicas in key order; grow to three groups, and kill a leader during the migration;
replace a replica; verify; shrink to one group; check every value and the count. After the loading, a background client
increments counters and reads loaded keys, and checks every result.

Each phase prints its time, also per GB of all keys and values, each daemon's peak resident memory, the peak disk use,
the elections and engine stalls, and the background client's errors and slowest request. Run it at two sizes to see
whether the time per GB grows.
Lost or wrong data, a failed command or a daemon's exit ends the run, which then keeps its logs and data.
"""

from __future__ import annotations

import argparse
import hashlib
import itertools
import random
import shutil
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench.common import KEY_BYTES, KEY_PREFIX, ctl, key_of, memory_of, parser_of, start_group, wipe_follower
from bench.timeline import SPAWN, Timeline, in_processes, recording
from raftkv.client.blocking.clients import SyncRaftKV
from raftkv.client.kv import RaftKV
from raftkv.protocol.errors import OutcomeUnknown
from tests.system.cluster import Cluster, running

SHARDS = 12
DISK_FACTOR = 6
"""Three replicas, and as much again: a migrated shard takes space at its source until it has been compacted."""
DISK_RESERVE_BYTES = 2 * 10**9
MEMORY_MIB_MAX = 1024
"""What docs/operating/sizing.md allows for a daemon."""
PROCESSES = 2
"""How many load and check the keys. One computes values while the other waits for the cluster."""
TIMEOUT_S = 300
"""For a request, and for a command that makes no progress."""
VERIFY_TIMEOUT_S = 3_600
SAMPLE_S = 1.0
POLL_S = 0.1
WRITERS = 8
COUNTERS_PER_WRITER = 250
THINK_S = 0.1
BACKGROUND_TIMEOUT_S = 30


class Dataset(NamedTuple):
    """The loaded keys. A value is a hash of its key, so it is incompressible and needn't be remembered."""

    controllers: tuple[str, ...]
    keys: int
    value_bytes: int

    @property
    def size_bytes(self) -> int:
        return self.keys * (KEY_BYTES + self.value_bytes)

    def value_of(self, key: bytes) -> bytes:
        return hashlib.shake_128(key).digest(self.value_bytes)

    def load(self, numbers: range) -> None:
        with SyncRaftKV(self.controllers, timeout_s=TIMEOUT_S) as kv:
            kv.put_many((key, self.value_of(key)) for key in map(key_of, numbers))

    def check(self, numbers: range) -> None:
        with SyncRaftKV(self.controllers, timeout_s=TIMEOUT_S) as kv:
            pairs = kv.scan(KEY_PREFIX, start=key_of(numbers.start), end=key_of(numbers.stop))
            for expected, pair in itertools.zip_longest(map(key_of, numbers), pairs):
                assert pair is not None, f"{expected!r} is missing"
                key, found = pair
                assert key == expected, f"found {key!r} instead of {expected!r}"
                assert found.value == self.value_of(key), f"{key!r} has a wrong value"

    def in_parts(self, work: Callable[[range], None]) -> None:
        """Run `work` on all key numbers, in one range per process."""
        bounds = [self.keys * part // PROCESSES for part in range(PROCESSES + 1)]
        with ProcessPoolExecutor(PROCESSES, mp_context=SPAWN) as pool:
            list(pool.map(work, itertools.starmap(range, itertools.pairwise(bounds))))


@dataclass
class Background:
    """The background client. Each counter has one writer, so a lost or repeated increment shows in the next result.

    It runs in a new process for each phase, and this object travels there and back.
    """

    dataset: Dataset
    counts: Counter[bytes] = field(default_factory=Counter)
    unknown: Counter[bytes] = field(default_factory=Counter)
    """How many increments of each counter had an unknown outcome."""
    wrong: list[str] = field(default_factory=list)
    timeline: Timeline = field(default_factory=Timeline)

    def check_counter(self, key: bytes, count: int) -> None:
        if not self.counts[key] <= count <= self.counts[key] + self.unknown[key]:
            self.wrong.append(f"{key!r} is {count} after {self.counts[key]} acknowledged increments")

    @asynccontextmanager
    async def load(self) -> AsyncIterator[Background]:
        async def operate(writer: int) -> None:
            counter = b"counter%d-%d" % (writer, random.randrange(COUNTERS_PER_WRITER))
            try:
                count = await kv.incr(counter)
            except OutcomeUnknown:
                self.unknown[counter] += 1
                raise
            self.counts[counter] += 1
            self.check_counter(counter, count)
            key = key_of(random.randrange(self.dataset.keys))
            found = await kv.get(key)
            if found is None or found.value != self.dataset.value_of(key):
                self.wrong.append(f"{key!r} is missing or has a wrong value")

        async with (
            RaftKV(self.dataset.controllers, timeout_s=BACKGROUND_TIMEOUT_S) as kv,
            recording(range(WRITERS), operate, think_s=THINK_S, drain_s=3 * BACKGROUND_TIMEOUT_S) as self.timeline,
        ):
            yield self

    def __str__(self) -> str:
        slowest_s = max((one.latency_s for one in self.timeline), default=0.0)
        failed = ", ".join(f"{count} {name}" for name, count in self.timeline.errors.items()) or "none"
        return f"{len(self.timeline):,} increments and reads, longest stall {slowest_s:.2f} s, failed: {failed}"


class Peaks:
    """The peak resident memory of each daemon, and the peak disk use of all, during one phase."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.memory_mib: dict[str, float] = {}
        self.disk_bytes = 0

    @contextmanager
    def sampling(self) -> Iterator[None]:
        for process in self.cluster.processes:
            Path(f"/proc/{process.pid}/clear_refs").write_text("5")  # resets the kernel's high-water mark
        stop = threading.Event()

        def sample_until_stopped() -> None:
            while not stop.wait(SAMPLE_S):
                self.sample()

        thread = threading.Thread(target=sample_until_stopped)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()
        self.sample()

    def sample(self) -> None:
        for process in self.cluster.processes:
            with suppress(OSError, KeyError):  # it has just been killed
                peak_mib = memory_of(process).peak_mb * 1e6 / 2**20
                self.memory_mib[process.name] = max(peak_mib, self.memory_mib.get(process.name, 0.0))
        blocks: dict[int, int] = {}  # by inode, because checkpoints are hard links
        with suppress(OSError):  # a directory has been removed; the next sample will do
            for path in self.cluster.folder.rglob("*"):
                with suppress(FileNotFoundError):
                    stat = path.stat()
                    blocks[stat.st_ino] = stat.st_blocks
        self.disk_bytes = max(self.disk_bytes, 512 * sum(blocks.values()))

    def memory_text(self) -> str:
        groups = {"controllers": self.cluster.controllers}
        groups |= {f"group {gid}": group for gid, group in self.cluster.groups.items()}
        text = "; ".join(
            f"{name} " + " ".join(f"{self.memory_mib.get(process.name, 0):.0f}" for process in group)
            for name, group in groups.items()
        )
        return text + (f" (ABOVE {MEMORY_MIB_MAX})" if max(self.memory_mib.values()) > MEMORY_MIB_MAX else "")


class Run:
    def __init__(self, cluster: Cluster, options: argparse.Namespace) -> None:
        self.cluster = cluster
        self.killed_gid = options.kill_gid
        self.dataset = Dataset(cluster.controller_addresses, options.keys, options.value_bytes)
        self.background = Background(self.dataset)

    def run(self) -> None:
        self.phase("load", partial(self.dataset.in_parts, self.dataset.load), is_loaded=False)
        new_groups = {gid: start_group(self.cluster, gid) for gid in (2, 3)}
        self.phase("grow", partial(self.grow, new_groups))
        self.phase("replace", lambda: self.ctl("replace", wipe_follower(self.cluster, 1)))
        self.phase("verify", lambda: ctl(self.cluster, "verify", "--timeout", VERIFY_TIMEOUT_S))
        self.phase("shrink", lambda: self.ctl("leave", "2,3"))
        self.phase("check", partial(self.dataset.in_parts, self.dataset.check))
        self.phase("count", self.count)
        self.check_counters()

    def ctl(self, *arguments: object) -> None:
        ctl(self.cluster, *arguments, "--timeout", TIMEOUT_S)

    def phase(self, name: str, work: Callable[[], object], *, is_loaded: bool = True) -> None:
        """Run `work`, beside the background client if the keys are loaded, and print the figures."""
        peaks, before = Peaks(self.cluster), self.incidents()
        with in_processes(*[self.background.load] * is_loaded) as results, peaks.sampling():
            start_s = time.monotonic()
            work()
            took_s = time.monotonic() - start_s
        per_gb_s = took_s / (self.dataset.size_bytes / 1e9)
        print(f"{name:8}{took_s:8.2f} s {per_gb_s:8.2f} s/GB   peak disk {peaks.disk_bytes / 1e9:.2f} GB")
        print(f"  peak RSS, MiB: {peaks.memory_text()}", flush=True)
        print("  " + ", ".join(f"{name}: {count - before[name]}" for name, count in self.incidents().items()))
        if is_loaded:
            [self.background] = results
            print(f"  background: {self.background}", flush=True)
        assert not self.background.wrong, self.background.wrong[:10]
        for process in self.cluster.processes:
            assert process.running, f"{process.name} has exited: {process.last_words()}"

    def incidents(self) -> dict[str, int]:
        logs = "".join(process.log() for process in self.cluster.processes)
        return {"elections": logs.count(": leader in term"), "engine stalls": logs.count("engine is stalled")}

    def grow(self, new_groups: dict[int, list[str]]) -> None:
        with self.cluster.admin() as admin:
            admin.join(new_groups)
        self.wait_for_first_bytes()
        leader = self.cluster.leader(self.killed_gid)
        is_migrating = bool(self.cluster.leader(2).status()["migrations"])
        leader.kill()
        print(f"killed {leader.name} {'during' if is_migrating else 'AFTER'} the migration to group 2", flush=True)
        self.cluster.leader(self.killed_gid)
        leader.start()
        self.ctl("wait")
        leader.wait_ready(TIMEOUT_S)

    def wait_for_first_bytes(self) -> None:
        """Wait until group 2 has received a quarter of a shard, so that the migration has something to resume."""
        received, deadline_s = 0, time.monotonic() + TIMEOUT_S
        while received < self.dataset.size_bytes / SHARDS / 4:
            status = self.cluster.leader(2).status()
            if any(state == "serving" for _, state in status["shards"]):
                return
            before, received = received, sum(row["bytes"] for row in status["migrations"])
            if received != before:
                deadline_s = time.monotonic() + TIMEOUT_S
            assert time.monotonic() < deadline_s, f"group 2 has received nothing for {TIMEOUT_S} s"
            time.sleep(POLL_S)

    def count(self) -> None:
        with self.cluster.client(TIMEOUT_S) as kv:
            keys = kv.count(KEY_PREFIX)
        assert keys == self.dataset.keys, f"counted {keys} of {self.dataset.keys} keys"

    def check_counters(self) -> None:
        with self.cluster.client(TIMEOUT_S) as kv:
            found = kv.get_many(self.background.counts, atomic=False)
        for key in self.background.counts:
            self.background.check_counter(key, int(found[key].value) if key in found else 0)
        assert not self.background.wrong, self.background.wrong[:10]
        print(f"all {self.dataset.keys:,} keys and {self.background.counts.total():,} increments are intact")


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--keys", type=int, default=20_000_000)
    parser.add_argument("--value-bytes", type=int, default=500)
    parser.add_argument(
        "--kill-gid", type=int, choices=(1, 2), default=2, help="whose leader is killed: 1 sends, 2 (default) receives"
    )
    options = parser.parse_args()
    parent = Path(options.data_dir or tempfile.gettempdir())
    size_bytes = Dataset((), options.keys, options.value_bytes).size_bytes
    needed_bytes, free_bytes = DISK_FACTOR * size_bytes + DISK_RESERVE_BYTES, shutil.disk_usage(parent).free
    space = f"needs {needed_bytes / 1e9:.1f} GB in {parent}, where {free_bytes / 1e9:.1f} GB are free"
    if free_bytes < needed_bytes:
        sys.exit(f"bench.scale: this run {space}; use fewer --keys or another --data-dir")
    print(f"{options.keys:,} keys, {size_bytes / 1e9:.3f} GB; {space}", flush=True)
    folder = Path(tempfile.mkdtemp(prefix="raftkv-scale-", dir=parent))
    try:
        with running(Cluster(folder, shards=SHARDS)) as cluster:
            Run(cluster, options).run()
    except BaseException:
        print(f"bench.scale: failed; the logs and data are kept in {folder}", file=sys.stderr)
        raise
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
