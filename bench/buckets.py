"""Measure backups in a bucket, with SeaweedFS on loopback (`make bucket-tools` installs it).

    python -m bench.buckets size [--gb 2] [--backups 12] [--change 1]
    python -m bench.buckets links [--megabytes 100] [--link 5]

`size`: fills three groups with random 1,000-byte values, and backs them up during transfers, unable to write any local
file. It restores the backup into another shape and checks it. Then it repeatedly changes 1 % of the values, and backs
up into the bucket through a proxy that counts requests. The last backup has 288 manifests to read.

`links`: limits what each replica can send, and compares a cluster of one group with a cluster of four, which has as
much data in each group. It needs Linux, root and iproute2, and changes only a network namespace of its own.
"""

from __future__ import annotations

import asyncio
import ctypes
import hashlib
import json
import os
import random
import resource
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

from bench.backups import ACCOUNTS, BALANCE, VALUE_BYTES, change
from bench.common import KEY_BYTES, KEY_PREFIX, ctl, fill, parser_of, temporary_cluster, wait_idle
from bench.delay import CLONE_NEWNET
from bench.timeline import recording
from raftkv.backup.manifest import decode_manifest
from raftkv.client.kv import RaftKV
from raftkv.client.tasks import gather_ordered
from raftkv.client.txn.transaction import Transaction
from tests.buckets.proxy import proxy_of
from tests.buckets.server import Server, new_url, seaweedfs
from tests.system.cluster import Cluster

CLIENTS = 8
BACKUPS_PER_DAY = 288


def measured(cluster: Cluster, *words: object, may_write: bool = False) -> dict[str, Any]:
    """Run `raftkv-ctl`, and return its JSON output with its time and peak memory."""
    command = [sys.executable, "-m", "raftkv", "ctl", "--controllers", cluster.addresses, "-o", "json"]
    began_s = time.monotonic()
    with subprocess.Popen([*command, *map(str, words)], stdout=subprocess.PIPE) as process:
        if not may_write:
            resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (0, 0))
        peak_kb = "0"
        while process.poll() is None:
            peak_kb = (Path(f"/proc/{process.pid}/status").read_text().partition("VmHWM:")[2].split() or [peak_kb])[0]
            time.sleep(0.05)
        output = json.loads(process.communicate()[0])
    return {**output, "seconds": time.monotonic() - began_s, "peak_mb": int(peak_kb) / 1e3}


def report(label: str, made: dict[str, Any], more: str = "") -> None:
    sent = f"{made['sent_bytes'] / 1e6:.0f} of {made['bytes'] / 1e6:.0f} MB" if "sent_bytes" in made else "done"
    print(f"{label}: {sent} in {made['seconds']:.1f} s, peak memory {made['peak_mb']:.0f} MB{more}", flush=True)


async def back_up_beside_transfers(cluster: Cluster, url: str) -> None:
    async def transfer(txn: Transaction) -> None:
        for key, amount in zip(random.sample(ACCOUNTS, 2), (-7, 7), strict=True):
            found = await txn.get(key)
            assert found is not None
            await txn.put(key, b"%d" % (int(found.value) + amount))

    async with RaftKV(cluster.controller_addresses) as kv:
        await gather_ordered((kv.put(key, b"%d" % BALANCE) for key in ACCOUNTS), CLIENTS)
        async with recording([kv] * CLIENTS, lambda client: client.run_transaction(transfer)) as transfers:
            await asyncio.sleep(3)
            made = await asyncio.to_thread(measured, cluster, "backup", url)
    report("first backup", made, f"; {len(transfers)} transfers, {transfers.errors.total()} errors")


def digest(cluster: Cluster) -> str:
    hashed = hashlib.sha256()
    with cluster.client() as kv:
        for key, found in kv.scan(KEY_PREFIX):
            hashed.update(key + found.value)
    return hashed.hexdigest()


def check_restore(folder: Path, url: str, expected: str) -> None:
    with temporary_cluster(folder, groups=2, replicas=1, controllers=1, shards=7) as target, target.client() as kv:
        report("restore", measured(target, "restore", url, may_write=True))
        balances = [int(found.value) for _, found in kv.scan(b"account:")]
        print(f"sum {sum(balances)}, {sum(each != BALANCE for each in balances)} accounts changed", flush=True)
        if (len(balances), sum(balances), digest(target)) != (len(ACCOUNTS), len(ACCOUNTS) * BALANCE, expected):
            sys.exit("the restored cluster has other balances or values")


def size(folder: Path, server: Server, keys: int, backups: int, percent: float) -> None:
    url = new_url()
    objects = server.objects(url)
    with temporary_cluster(folder, groups=3, coordinators=3) as cluster, proxy_of(server) as proxy:
        fill(cluster, keys, KEY_BYTES, VALUE_BYTES)
        wait_idle(cluster.processes, 120)
        asyncio.run(back_up_beside_transfers(cluster, url))
        report("idle, into a new prefix, with --rate 0", measured(cluster, "backup", new_url(), "--rate", 0))
        check_restore(folder, url, digest(cluster))
        server.rclone_copy(url, folder / "copy")
        os.environ.update(proxy.environment)
        for number in range(2, backups + 3):
            if number == backups + 2:
                last = decode_manifest(bytes(objects.get(f"backup-{number - 1:06}.json").bytes()), url)
                for filler in (last._replace(number=n) for n in range(number, BACKUPS_PER_DAY + 1)):
                    objects.put(filler.file_name, filler.encode())
            asyncio.run(change(cluster, keys, percent))
            proxy.requests.clear()
            made = measured(cluster, "backup", url, "--keep", BACKUPS_PER_DAY)
            stored_mb = sum(meta["size"] for meta in objects.list().collect()) / 1e6
            requests = dict(Counter(method for method, _, _ in proxy.requests))
            report(f"backup {number}", made, f"; halted {made['halted_ms']} ms, bucket {stored_mb:.0f} MB, {requests}")
            if number == 2:
                report("the same into a copy of backup 1", measured(cluster, "backup", folder / "copy", may_write=True))


def limit_links(cluster: Cluster, megabytes_per_s: float) -> None:
    lines = ["qdisc add dev lo root handle 1: htb"]
    for process in cluster.processes:
        port = int(process.address.rpartition(":")[2])
        lines.append(f"class add dev lo parent 1: classid 1:{port:x} htb rate {8 * megabytes_per_s}mbit quantum 65536")
        lines.append(f"filter add dev lo parent 1: protocol ip u32 match ip sport {port} 0xffff flowid 1:{port:x}")
    subprocess.run(["tc", "-batch", "-"], input="\n".join(lines) + "\n", text=True, check=True)


def links(folder: Path, keys: int, megabytes_per_s: float) -> None:
    rates: dict[str, list[float]] = {"bucket": [], "directory": []}
    for groups in (1, 4):
        with temporary_cluster(folder, groups=groups, replicas=1, controllers=1, shards=12) as cluster:
            fill(cluster, groups * keys, KEY_BYTES, VALUE_BYTES)
            ctl(cluster, "verify")  # flushes, and so starts the compactions that would compete with the first backup
            wait_idle(cluster.processes, 60)
            limit_links(cluster, megabytes_per_s)
            for kind, place in (("bucket", new_url()), ("directory", folder / f"backup-{groups}")):
                made = measured(cluster, "backup", place, "--rate", 0, may_write=True)
                rates[kind].append(made["sent_bytes"] / made["seconds"])
                report(f"{groups} groups, {kind}", made)
            subprocess.run(["tc", "qdisc", "del", "dev", "lo", "root"], check=True)
    print(", ".join(f"{kind}: {four / one:.2f} times as fast" for kind, (one, four) in rates.items()))


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("what", choices=("size", "links"))
    parser.add_argument("--gb", type=float, default=2.0, help="total size of the values, in GB (10^9 bytes)")
    parser.add_argument("--backups", type=int, default=12, help="the number of incremental backups")
    parser.add_argument("--change", type=float, default=1.0, help="the percentage of values that change between them")
    parser.add_argument("--megabytes", type=int, default=100, help="size of each group's values")
    parser.add_argument("--link", type=float, default=5.0, help="what each replica can send, in MB/s")
    arguments = parser.parse_args()
    if arguments.what == "links":
        if ctypes.CDLL(None).unshare(CLONE_NEWNET):
            sys.exit("can't create a network namespace: this needs Linux, root and iproute2")
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with tempfile.TemporaryDirectory(dir=arguments.data_dir) as name, seaweedfs(Path(name, "s3")) as server:
        for variable in [variable for variable in os.environ if variable.startswith("AWS_")]:
            del os.environ[variable]
        os.environ.update(server.environment)
        if arguments.what == "size":
            size(Path(name), server, round(arguments.gb * 1e9 / VALUE_BYTES), arguments.backups, arguments.change)
        else:
            links(Path(name), arguments.megabytes * 1_000_000 // VALUE_BYTES, arguments.link)


if __name__ == "__main__":
    main()
