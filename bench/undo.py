"""Measure what journals cost on real daemons, and undo a large deletion.

    python -m bench.undo [--seconds 5] [--keys 1000000] [--keep 20] [--only rates,undo,disk]

rates  the rate of 100-byte overwrites with and without a rule, in alternating windows: from the SDK, and as pipelined
       Redis SETs, where the clients take little of the CPU
undo   loads keys without a rule, deletes them with one, and times `raftkv-kv undo`; then deletes them again, kills the
       undo halfway, and runs the command that it has printed; finally loads as many keys with a rule
disk   the size of the journal and of a replica's directory under steady overwrites, for 15 times the retention time
"""

from __future__ import annotations

import argparse
import os
import random
import shlex
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

from bench.common import cpu_s, key_of, parser_of, temporary_cluster, wait_idle
from bench.timeline import Timeline, in_processes, recording
from raftkv import RaftKV
from raftkv.protocol.timestamps import format_exact
from tests.system.cluster import Cluster
from tests.waiting import wait_until

HOT_KEYS = 10_000
VALUE_BYTES = 100
WRITERS = 64
PIPELINE = 500
WINDOW_PAIRS = 4
DAY_S = 86_400


@asynccontextmanager
async def puts(controllers: tuple[str, ...]) -> AsyncIterator[Timeline]:
    async with RaftKV(controllers) as kv:

        def put(_: int) -> Any:
            return kv.put(key_of(random.randrange(HOT_KEYS)), random.randbytes(VALUE_BYTES))

        async with recording(range(WRITERS), put) as timeline:
            yield timeline


def set_for(cluster: Cluster, seconds: float) -> int:
    """Send pipelined SETs to the leader of group 1. Return their number."""
    count, end_s = 0, time.monotonic() + seconds
    with socket.create_connection(("127.0.0.1", cluster.leader(1).redis_port)) as link, link.makefile("rb") as replies:
        while time.monotonic() < end_s:
            pairs = [(key_of(random.randrange(HOT_KEYS)), random.randbytes(VALUE_BYTES)) for _ in range(PIPELINE)]
            line = b"*3\r\n$3\r\nSET\r\n$%d\r\n%b\r\n$%d\r\n%b\r\n"
            link.sendall(b"".join(line % (len(key), key, len(value), value) for key, value in pairs))
            assert replies.read(5 * PIPELINE) == b"+OK\r\n" * PIPELINE
            count += PIPELINE
    return count


def rates(cluster: Cluster, options: argparse.Namespace) -> None:
    windows: dict[bool, list[tuple[float, float]]] = {False: [], True: []}
    sets, spent_s = {False: 0, True: 0}, {False: 0.0, True: 0.0}
    with cluster.client() as kv:
        kv.put_many((key_of(number), bytes(VALUE_BYTES)) for number in range(HOT_KEYS))
        with in_processes(partial(puts, cluster.controller_addresses)) as timelines:
            for is_retained in [False, True] * WINDOW_PAIRS:
                kv.retain("", DAY_S if is_retained else None, all=True)
                windows[is_retained].append((began_s := time.monotonic(), began_s + options.seconds))
                time.sleep(options.seconds)
        for is_retained in [False, True] * WINDOW_PAIRS:
            kv.retain("", DAY_S if is_retained else None, all=True)
            spent_s[is_retained] -= cpu_s(cluster.groups[1])
            sets[is_retained] += set_for(cluster, options.seconds)
            spent_s[is_retained] += cpu_s(cluster.groups[1])
    plain, retained = (len(timelines[0].due(*each)) for each in windows.values())
    total_s = WINDOW_PAIRS * options.seconds
    more_us = 1e6 * (spent_s[True] / sets[True] - spent_s[False] / sets[False]) / len(cluster.groups[1])
    print(f"put: {plain / total_s:.0f}/s, retained {retained / plain:.2f} ×")
    print(
        f"SET: {sets[False] / total_s:.0f}/s, retained {sets[True] / sets[False]:.2f} ×, {more_us:.1f} µs per replica"
    )


def undo(cluster: Cluster, options: argparse.Namespace) -> None:
    program = [str(Path(sys.executable).parent / "raftkv-kv"), "--controllers", cluster.addresses]

    def pairs() -> Any:
        rng = random.Random(1)
        return ((key_of(number), rng.randbytes(VALUE_BYTES)) for number in range(options.keys))

    def delete_and_undo(**streams: Any) -> subprocess.Popen[str]:
        since = format_exact(round(time.time() * 1e6) + 999)
        time.sleep(0.01)
        began_s = time.monotonic()
        assert kv.delete_prefix("key") == options.keys
        print(f"deletion: {time.monotonic() - began_s:.1f} s")
        wait_idle(cluster.processes)
        return subprocess.Popen([*program, "undo", "--prefix", "key", "--since", since, "--yes"], text=True, **streams)

    def check() -> None:
        assert all(pair == (key, found.value) for pair, (key, found) in zip(pairs(), kv.scan("key"), strict=True))

    with cluster.client() as kv:
        began_s = time.monotonic()
        kv.put_many(pairs())
        loading_s = time.monotonic() - began_s
        kv.retain("key", DAY_S)
        with delete_and_undo(stderr=subprocess.DEVNULL) as process:
            began_s = time.monotonic()
            _, status, usage = os.wait4(process.pid, 0)
            took_s = time.monotonic() - began_s
        assert status == 0
        check()
        print(f"undo: {took_s:.1f} s, {took_s / loading_s:.2f} × the loading, {usage.ru_maxrss / 1000:.0f} MB")
        with delete_and_undo(stderr=subprocess.PIPE) as process:
            wait_until(lambda: kv.count("key") >= options.keys // 3 or time.sleep(options.keys / 1e6), 60 * took_s)
            process.kill()
            _, warning = process.communicate()
        left = options.keys - kv.count("key")
        command = next(line for line in warning.splitlines() if "--until" in line)
        arguments = shlex.split(command[command.index("undo --prefix") :].strip("`"))
        subprocess.run([*program, *arguments], stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=True)
        check()
        print(f"resumed: {left} keys were left after the kill")
        kv.retain("other", DAY_S)
        wait_idle(cluster.processes)
        began_s = time.monotonic()
        kv.put_many((b"other" + key, value) for key, value in pairs())
        print(f"with a rule: the undo took {took_s / (time.monotonic() - began_s):.2f} × the loading")


def disk(cluster: Cluster, options: argparse.Namespace) -> None:
    directory = Path(cluster.groups[1][0].data_dir)
    with cluster.client() as kv:
        kv.retain("", options.keep, all=True)
        for step in range(1, 16):
            count = set_for(cluster, options.keep)
            used = subprocess.run(["du", "-sm", directory], capture_output=True, text=True, check=False).stdout.split()
            journal_mb = kv.retention()[0].size_bytes / 1e6
            print(f"{step * options.keep:5.0f} s: {count} SETs, journal {journal_mb:.0f} MB, directory {used[0]} MiB")


def main() -> None:
    parts = {part.__name__: part for part in (rates, undo, disk)}
    parser = parser_of(__doc__)
    parser.add_argument("--seconds", type=float, default=5.0, help="the length of a window of `rates`")
    parser.add_argument("--keys", type=int, default=1_000_000, help="how many keys `undo` loads")
    parser.add_argument("--keep", type=float, default=20.0, help="the retention time of `disk`, in seconds")
    parser.add_argument("--only", default=",".join(parts))
    options = parser.parse_args()
    for name in options.only.split(","):
        with temporary_cluster(options.data_dir, redis="plain") as cluster:
            parts[name](cluster, options)


if __name__ == "__main__":
    main()
