"""Measure memory, restart time and CPU time per operation for one group of three replicas with many keys.

    python -m bench.large --keys 1000000                                   # 100-byte keys and values
    python -m bench.large --keys 10000,10000000 --key-bytes 13 --seconds 10   # cost per operation by key count
    options: [--connections 64,256] [--operations put,get] [--replay 0.9] [--no-restarts] [--data-dir DIR]

For each key count it starts a cluster on loopback, fills it (random 100-byte values, keys in scattered order, 100 keys
per transaction, two processes) and waits until the engines finish compacting. Like `bench.durable`, it then measures
put and get in a closed loop over uniformly drawn keys, from a separate load process. CPU/op covers all three replicas
and is printed next to its budget (see docs/reference/performance.md).

Each replica's memory is printed after the fill and after the load: resident (VmRSS), anonymous (RssAnon) and peak
(VmHWM). The limit is 300 MB for a million keys.

Replicas are then restarted after SIGTERM and after SIGKILL, one alone and all three together. Before each restart, the
log to replay is grown to nearly its maximum (`--replay` is the fraction of the daemon's limits). Restart time runs from
process start until a restarted replica answers a linearizable get. The limit is 3 s. Everything shares one machine, so
three replicas that start together compete for it.
"""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Sequence

import uvloop

from bench.common import (
    KEY_BYTES,
    fill,
    key_of,
    memory_of,
    parser_of,
    temporary_cluster,
    wait_idle,
)
from bench.native import Workload
from raftkv.daemons.options import SNAPSHOT_BYTES_DEFAULT, SNAPSHOT_ENTRIES_DEFAULT
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.messages import Hello, Verb
from raftkv.protocol.requests.reads import FOLLOWER_OK, Get
from raftkv.protocol.transport.channel import Channel
from tests.system.cluster import Cluster, Process

MEMORY_MB_MAX = 300
MEMORY_KEYS = 1_000_000
RESTART_S_MAX = 3.0
RESTART_S_LIMIT = 300.0
"""A restart that takes longer fails the benchmark."""
POLL_S = 0.01
LENGTHEN_S_MAX = 60.0
REPLAY_CONNECTIONS = 8
"""So that the log comes near both of its bounds, entries and bytes."""
HOW = {"SIGTERM": signal.SIGTERM, "SIGKILL": signal.SIGKILL}


class Bench:
    """One number of keys."""

    def __init__(self, cluster: Cluster, keys: int, key_bytes: int) -> None:
        self.cluster = cluster
        self.group = cluster.groups[1]
        self.keys = keys
        self.key_bytes = key_bytes
        self.workload = Workload(cluster, keys, key_bytes)

    def fill(self) -> None:
        rate = fill(self.cluster, self.keys, self.key_bytes)
        calm_s = wait_idle(self.group)
        print(f"filled with {self.keys:,} keys: {rate:,.0f}/s; calm {calm_s:.0f} s later", flush=True)

    def print_memory(self, when: str) -> None:
        leader = self.cluster.leader(1)
        for process in self.group:
            memory = memory_of(process)
            bound = f"  (≤ {MEMORY_MB_MAX})" if self.keys == MEMORY_KEYS else ""
            role = "leader" if process is leader else "follower"
            print(
                f"memory {when}: {process.name} ({role:8}) resident {memory.resident_mb:6.1f} MB{bound}  "
                f"anonymous {memory.anonymous_mb:6.1f} MB  most ever {memory.peak_mb:6.1f} MB",
                flush=True,
            )

    # ---- restarts

    def restart(self, what: str, processes: Sequence[Process], replay: float) -> None:
        """End `processes` and start them again; print how long it takes until a linearizable get is answered."""
        log = self.lengthen_log(processes[0], replay)
        began_s = time.monotonic()
        for process in processes:
            process.signal(HOW[what])
        for process in processes:
            process.wait(60)
        ended_s = time.monotonic()
        for process in processes:
            process.start()
        took_s = uvloop.run(self.first_answer_s(processes)) - ended_s
        who = "one replica" if len(processes) == 1 else "all replicas"
        print(
            f"restart of {who} after {what}: a linearizable get after {took_s:.2f} s (≤ {RESTART_S_MAX:g}); "
            f"it ended in {ended_s - began_s:.2f} s, with {log}",
            flush=True,
        )
        for process in processes:
            process.wait_ready(60)
        wait_idle(self.group)

    def lengthen_log(self, process: Process, replay: float) -> str:
        """Write until the process's log has that share of what it may grow to; what it has."""
        deadline_s = time.monotonic() + LENGTHEN_S_MAX
        with self.workload.running("put", REPLAY_CONNECTIONS):
            while True:
                status = process.status()
                entries = status["last_index"] - status["first_index"] + 1
                share = max(entries / SNAPSHOT_ENTRIES_DEFAULT, status["log_bytes"] / SNAPSHOT_BYTES_DEFAULT)
                if share >= replay or time.monotonic() > deadline_s:
                    return f"{entries:,} entries, {status['log_bytes'] / 1e6:.1f} MB, in its log"
                time.sleep(0.05)

    async def first_answer_s(self, processes: Sequence[Process]) -> float:
        """When the first of them has answered a linearizable get, with the key's value."""
        asking = [asyncio.ensure_future(self.answered(process)) for process in processes]
        async with asyncio.timeout(RESTART_S_LIMIT):
            await asyncio.wait(asking, return_when=asyncio.FIRST_COMPLETED)
        now_s = time.monotonic()
        for task in asking:
            task.cancel()
        await asyncio.gather(*asking, return_exceptions=True)
        return now_s

    async def answered(self, process: Process) -> None:
        key, shard_map = key_of(0, self.key_bytes), self.workload.shard_map
        ask = [shard_map.num, FOLLOWER_OK, Get.op(), shard_of(key, shard_map.shards), key]
        while True:
            try:
                channel = await Channel.open(process.address, Hello.of_client())
            except RaftKVError:
                await asyncio.sleep(POLL_S)
                continue
            try:
                while not channel.closed:
                    try:
                        value, _ = await channel.request(Verb.READ, ask, timeout_s=1.0)
                    except RaftKVError:
                        await asyncio.sleep(POLL_S)
                        continue
                    assert value is not None, f"{process.name} has lost {key!r}"
                    return
            finally:
                channel.close()


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--keys", default="1000000", help="comma-separated key counts; each gets its own cluster")
    parser.add_argument("--key-bytes", type=int, default=100, help=f"key size in bytes, at least {KEY_BYTES}")
    parser.add_argument("--connections", default="64,256")
    parser.add_argument("--operations", default="put,get")
    parser.add_argument("--seconds", type=float, default=5.0, help="duration of each run; warm-up adds 25 %%")
    parser.add_argument("--replay", type=float, default=0.9, help="log length to replay, as a fraction of the maximum")
    parser.add_argument("--no-restarts", action="store_true")
    arguments = parser.parse_args()
    for keys in map(int, arguments.keys.split(",")):
        with temporary_cluster(arguments.data_dir) as cluster:
            bench = Bench(cluster, keys, arguments.key_bytes)
            bench.fill()
            bench.print_memory("filled")
            for operation in arguments.operations.split(","):
                for connections in map(int, arguments.connections.split(",")):
                    result = bench.workload.measure(operation, connections, arguments.seconds)
                    print(f"{keys:>11,} keys  {result.text()}", flush=True)
            bench.print_memory("loaded")
            if not arguments.no_restarts:
                for how in HOW:
                    bench.restart(how, [cluster.follower(1)], arguments.replay)
                    bench.restart(how, bench.group, arguments.replay)
                bench.print_memory("restarted")


if __name__ == "__main__":
    main()
