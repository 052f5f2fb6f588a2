"""What one call of `SyncRaftKV` takes, and how much CPU it costs the client and the servers.

    python -m bench.sdk [--seconds 3]

Starts one group of three replicas on loopback, and makes one request at a time, with values of 100 bytes.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from bench.durable import cpu_s
from tests.system.cluster import Cluster, running

KEYS = [b"key:%d" % number for number in range(100)]


def measure(cluster: Cluster, call: Callable[[bytes], object], seconds: float) -> str:
    def clocks() -> tuple[float, float, float]:
        return time.perf_counter(), time.process_time(), cpu_s(cluster.processes)

    calls, before = 0, clocks()
    while time.perf_counter() < before[0] + seconds:
        calls += len([call(key) for key in KEYS])
    took, client, servers = ((end - start) / calls * 1e6 for start, end in zip(before, clocks(), strict=True))
    return f"{took:.0f} µs a call; CPU of the client {client:.0f} µs, of all servers {servers:.0f} µs"


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--seconds", type=float, default=3.0)
    seconds = parser.parse_args().seconds
    with tempfile.TemporaryDirectory() as folder, running(Cluster(Path(folder))) as cluster, cluster.client() as kv:
        print("put:", measure(cluster, lambda key: kv.put(key, bytes(100)), seconds))
        print("get:", measure(cluster, kv.get, seconds))


if __name__ == "__main__":
    main()
