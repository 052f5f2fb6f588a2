"""Counts the instructions that a fixed workload costs, for comparisons finer than timing can resolve. Needs valgrind.

    python -m bench.instructions [--rounds 30] [--port 31000] PACKAGES…

Each PACKAGES is a folder that holds a `raftkv` package, such as the `--target` of a `pip install`. The client, a group
of three replicas and a coordinator run under callgrind; a controller and a second group run normally. The client sends
BATCH operations at a time. The output has the user-space instructions per operation, in the cheapest of SAMPLES
samples: timers and split batches add up to 20 %.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import socket
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from itertools import count, islice
from pathlib import Path

BATCH = 32
SAMPLES = 5
WORKLOADS = ("put", "get", "redis set", "commit", "commit across groups", "scan")
CALLGRIND = ("valgrind", "--quiet", "--tool=callgrind", "--instr-atstart=no")
VALUE = b"v" * 100
WITHOUT_SCRUB = """
import runpy, raftkv.daemons.replica.scrub as scrub
scrub.FIRST_DELAY_S = 86_400
runpy.run_module("raftkv", run_name="__main__")
"""


async def client(port: int) -> None:
    """Run each `ROUNDS WORKLOAD` of standard input, and acknowledge it."""
    import raftkv
    from raftkv.machines.slots import shard_of

    controllers = [f"127.0.0.1:{port}"]
    async with raftkv.Controllers(controllers, timeout_s=60) as admin, raftkv.RaftKV(controllers, timeout_s=60) as kv:
        await admin.join({1: [f"127.0.0.1:{port + n}" for n in (1, 2, 3)], 2: [f"127.0.0.1:{port + 4}"]})
        owners = (await admin.query()).owners
        while not await admin.coordinators():  # noqa: ASYNC110
            await asyncio.sleep(0.1)

        def keys_of(gid: int) -> list[bytes]:
            keys = (b"key%d" % n for n in count())
            return list(islice((key for key in keys if owners[shard_of(key, len(owners))] == gid), 2 * BATCH))

        here, there = keys_of(1), keys_of(2)

        async def transfer(first: bytes, second: bytes) -> None:
            async with kv.transaction() as txn:
                await txn.get(first)
                await txn.put(first, VALUE)
                await txn.put(second, VALUE)

        async def scan(number: int) -> None:
            limit = 1 + 3 * number
            assert len([pair async for pair in kv.scan(b"scanned/%02d" % number, limit=limit)]) == limit

        def redis_set() -> None:
            redis.sendall(
                b"".join(b"*3\r\n$3\r\nSET\r\n$%d\r\n%b\r\n$100\r\n%b\r\n" % (len(k), k, VALUE) for k in here[:BATCH])
            )
            assert redis.recv(5 * BATCH, socket.MSG_WAITALL) == b"+OK\r\n" * BATCH

        operations = {
            "put": lambda n: kv.put(here[n], VALUE),
            "get": lambda n: kv.get(here[n]),
            "commit": lambda n: transfer(here[n], here[BATCH + n]),
            "commit across groups": lambda n: transfer(here[n], there[n]),
            "scan": scan,
        }
        await kv.put_many({b"scanned/%04d" % number: VALUE for number in range(100 * BATCH)})
        await kv.put(here[0], VALUE)
        redis = socket.create_connection(("127.0.0.1", port + 11))
        while line := await asyncio.to_thread(sys.stdin.readline):
            rounds, workload = line.strip().split(" ", 1)
            for _ in range(int(rounds)):
                if workload in operations:
                    await asyncio.gather(*map(operations[workload], range(BATCH)))
                else:
                    redis_set()
            print(flush=True)


def daemons(port: int) -> dict[str, list[str]]:
    """Return each daemon's arguments. Replica 0 of the measured group has the shortest timeout, and so leads."""

    def daemon(role: str, ports: list[int], replica: int, timeout_s: int, *options: str) -> list[str]:
        peers = ",".join(f"{n}=127.0.0.1:{port + offset}" for n, offset in enumerate(ports))
        address = f"127.0.0.1:{port + ports[replica]}"
        options += () if role == "controller" else ("--controllers", f"127.0.0.1:{port}")
        timing = "--election-timeout", str(timeout_s), "--heartbeat-interval", "0.25", "--slow-threshold", "100"
        return [role, "--id", str(replica), "--listen", address, "--peers", peers, *timing, *options]

    return {
        "controller": daemon("controller", [0], 0, 2),
        "other group": daemon("shardkv", [4], 0, 2, "--gid", "2"),
        "leader": daemon("shardkv", [1, 2, 3], 0, 2, "--gid", "1", "--redis-listen", f"127.0.0.1:{port + 11}"),
        "follower": daemon("shardkv", [1, 2, 3], 1, 5, "--gid", "1"),
        "other follower": daemon("shardkv", [1, 2, 3], 2, 5, "--gid", "1"),
        "coordinator": daemon("coordinator", [5], 0, 2, "--gid", "1"),
    }


def measure(packages: str, rounds: int, port: int) -> dict[str, dict[str, float]]:
    environment = {**os.environ, "PYTHONPATH": packages, "PYTHONSAFEPATH": "1", "PYTHONHASHSEED": "0"}
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        counted: dict[str, subprocess.Popen[str]] = {}

        def start(name: str, *arguments: str, **options: int) -> subprocess.Popen[str]:
            is_counted = name in ("client", "leader", "follower", "coordinator")
            tool = [*CALLGRIND, f"--callgrind-out-file={folder}/{name}.out"] if is_counted else []
            process = subprocess.Popen([*tool, sys.executable, *arguments], env=environment, text=True, **options)
            stack.callback(lambda: (process.kill(), process.wait()))
            counted.update({name: process} if is_counted else {})
            return process

        for name, arguments in daemons(port).items():
            start(name, "-c", WITHOUT_SCRUB, *arguments, "--data-dir", f"{folder}/{name}", "--log-level", "error")
        driver = start(
            "client", __file__, "--client", "--port", str(port), stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )

        def run(rounds: int, workload: str) -> None:
            print(rounds, workload, file=driver.stdin, flush=True)
            assert driver.stdout.readline(), "the client has failed"

        def control(option: str) -> None:
            pids = [str(process.pid) for process in counted.values()]
            subprocess.run(["callgrind_control", option, *pids], check=True, capture_output=True)

        def total(name: str, part: int) -> int:
            return int(re.search(r"^totals: (\d+)", Path(folder, f"{name}.out.{part}").read_text(), re.M)[1])

        for workload in WORKLOADS:
            run(3, workload)
        control("--instr=on")
        results = {}
        for number, workload in enumerate(WORKLOADS):
            parts = range(number * SAMPLES + 1, (number + 1) * SAMPLES + 1)
            for _ in parts:
                run(2, workload)
                control("--zero")
                run(rounds, workload)
                control("--dump")
            results[workload] = {name: min(total(name, part) for part in parts) / rounds / BATCH for name in counted}
        return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("packages", nargs="*")
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--port", type=int, default=31000)
    parser.add_argument("--client", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.client:
        return asyncio.run(client(options.port))
    for packages in options.packages:
        print(packages)
        for workload, costs in measure(packages, options.rounds, options.port).items():
            print(f"  {workload:22}", *(f"{name} {cost:9,.0f}  " for name, cost in costs.items()), flush=True)


if __name__ == "__main__":
    main()
