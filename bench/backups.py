"""Measure the impact of backups on a cluster and its clients, and check that each backup is a consistent snapshot.

    python -m bench.backups sums [--backups 50]
    python -m bench.backups size [--gb 1] [--backups 10]

Both modes start a cluster of three groups of three replicas on loopback.

`sums`: 64 clients transfer money between accounts in different groups at full speed while backups are taken. Each
backup is restored into a new cluster with a different number of groups and shards, and the total balance is checked.

`size`: fills the cluster with random 1,000-byte values, and backs it up while 63 connections put. It then repeatedly
changes 1 % of the values and backs up into the same directory.
The maximum put latency during each backup is printed next to the maximum in the preceding seconds.
"""

from __future__ import annotations

import asyncio
import random
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from bench.common import (
    KEY_BYTES,
    ctl,
    fill,
    key_of,
    map_of,
    memory_of,
    parser_of,
    temporary_cluster,
    wait_idle,
)
from bench.native import Workload
from bench.timeline import Latency, recording
from raftkv.client.kv import RaftKV
from raftkv.client.tasks import gather_ordered
from raftkv.client.txn.transaction import Transaction
from raftkv.machines.slots import shard_of
from tests.system.cluster import Cluster, running

CLIENTS = 64
ACCOUNTS = [b"account:%d" % number for number in range(1_000)]
BALANCE = 1_000
VALUE_BYTES = 1_000
LOADED_KEYS = 1_000
QUIET_S = 2.0


async def back_up_beside_transfers(cluster: Cluster, owners: tuple[int, ...], folder: Path, backups: int) -> list[Any]:
    by_group = [[key for key in ACCOUNTS if owners[shard_of(key, len(owners))] == gid] for gid in cluster.groups]

    async def transfer(txn: Transaction) -> None:
        keys = [random.choice(accounts) for accounts in random.sample(by_group, 2)]
        amount = random.randint(1, 99)
        for key, change in zip(keys, (-amount, amount), strict=True):
            found = await txn.get(key)
            assert found is not None
            await txn.put(key, b"%d" % (int(found.value) + change))

    async with RaftKV(cluster.controller_addresses) as kv:
        await gather_ordered((kv.put(key, b"%d" % BALANCE) for key in ACCOUNTS), CLIENTS)
        async with recording([kv] * CLIENTS, lambda client: client.run_transaction(transfer)) as transfers:
            made = [await asyncio.to_thread(ctl, cluster, "backup", folder) for _ in range(backups)]
    print(f"{len(transfers)} transfers; {barrier_summary(made)}", flush=True)
    return made


def barrier_summary(made: list[Any]) -> str:
    barriers_ms = [each["halted_ms"] for each in made]
    return f"halted for a median of {statistics.median(barriers_ms):.0f} ms, at most {max(barriers_ms):.0f}"


def sums(folder: Path, backups: int) -> None:
    with running(Cluster(folder / "source", groups=3, coordinators=3)) as cluster:
        made = asyncio.run(back_up_beside_transfers(cluster, map_of(cluster).owners, folder / "backups", backups))
    for number, backup in enumerate(made):
        groups, shards = (1, 2, 1, 2, 4)[number % 5], 11 + number
        with (
            temporary_cluster(folder, groups=groups, replicas=1, controllers=1, shards=shards) as target,
            target.client() as kv,
        ):
            ctl(target, "restore", backup["manifest"])
            balances = [int(found.value) for _, found in kv.scan()]
        changed = sum(balance != BALANCE for balance in balances)
        print(f"{groups} groups, {shards} shards: sum {sum(balances)}, {changed} accounts changed", flush=True)
        if (len(balances), sum(balances)) != (len(ACCOUNTS), len(ACCOUNTS) * BALANCE):
            sys.exit("the restored accounts have the wrong total balance")


async def change(cluster: Cluster, keys: int, percent: float = 1.0) -> None:
    async with RaftKV(cluster.controller_addresses, timeout_s=60) as kv:
        chosen = random.sample(range(keys), round(keys * percent / 100))
        await gather_ordered((kv.put(key_of(n), random.randbytes(VALUE_BYTES)) for n in chosen), 256)


def back_up_beside_puts(cluster: Cluster, folder: Path, run: int) -> Any:
    with Workload(cluster, LOADED_KEYS).running("put", CLIENTS // len(cluster.groups)) as puts:
        time.sleep(1.5 * QUIET_S)
        began_s = time.monotonic()
        made = ctl(cluster, "backup", folder, "--keep", 7)
        ended_s = time.monotonic()
    before_ms, during_ms = (
        Latency.of(puts.due(window)).max_ms for window in ((began_s - QUIET_S, began_s), (began_s, ended_s))
    )
    on_disk = sum(path.stat().st_size for path in folder.glob("files/*/*"))
    print(
        f"backup {run}: {made['sent_bytes'] / 1e6:.1f} of {made['bytes'] / 1e6:.1f} MB sent "
        f"in {ended_s - began_s:.1f} s, halted {made['halted_ms']:.0f} ms, "
        f"longest put {during_ms:.0f} ms (before {before_ms:.0f}), "
        f"errors {puts.errors.total()}, {memory(cluster)}, directory {on_disk / 1e6:.0f} MB",
        flush=True,
    )
    return made


def memory(cluster: Cluster) -> str:
    found = [memory_of(process) for process in cluster.processes]
    return f"largest daemon {max(m.resident_mb for m in found):.0f} MB (peak {max(m.peak_mb for m in found):.0f})"


def size(folder: Path, keys: int, backups: int) -> None:
    with running(Cluster(folder / "source", groups=3)) as cluster:
        fill(cluster, keys, KEY_BYTES, VALUE_BYTES)
        wait_idle(cluster.processes, 30)
        print(f"filled; {memory(cluster)}", flush=True)
        made = [back_up_beside_puts(cluster, folder / "backups", 1)]
        for run in range(2, 2 + backups):
            asyncio.run(change(cluster, keys))
            made.append(back_up_beside_puts(cluster, folder / "backups", run))
    print(barrier_summary(made), flush=True)


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("what", choices=("sums", "size"))
    parser.add_argument("--backups", type=int)
    parser.add_argument("--gb", type=float, default=1.0, help="total size of the values, in GB (10^9 bytes)")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=arguments.data_dir) as folder:
        if arguments.what == "sums":
            sums(Path(folder), arguments.backups or 50)
        else:
            size(Path(folder), round(arguments.gb * 1e9 / VALUE_BYTES), arguments.backups or 10)


if __name__ == "__main__":
    main()
