"""The servers. Each has `ports`, for the producer and the two workers, and FAULTS `faults`.

A fault returns when the server has all its replicas again. Clients always reconnect to the same port.
"""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import redis

from tests.ports import free_port
from tests.system.cluster import Cluster, Process, running
from tests.waiting import HANG_S

FAULTS = 8
REDIS_OUTAGE_S = 1.0
"""The time until the replica is promoted: about that of an election. Sentinel's default is 30 s."""


@dataclass(frozen=True)
class Server:
    ports: list[int]
    faults: list[Callable[[], None]]


@contextmanager
def raftkv(folder: Path, nodes: int) -> Iterator[Server]:
    """Run two groups of three replicas. The clients are spread over `nodes` replicas of group 1."""
    cluster = Cluster(folder, groups=2, controllers=1, coordinators=1, redis="plain")
    environment = {"RAFTKV_REDIS_ERRORS": "reconnect"}

    def crash(process: Process) -> None:
        process.kill()
        process.start(environment=environment)
        process.wait_ready()
        cluster.wait_serving()

    def leave() -> None:
        with cluster.admin() as admin:
            admin.leave([2])
        cluster.wait_serving()

    with running(cluster, environment=environment):
        producer, first, second = (cluster.groups[1][number % nodes] for number in range(3))
        faults = [
            lambda: crash(cluster.leader(1)),
            lambda: crash(cluster.leader(2)),
            lambda: crash(first),
            lambda: crash(producer),
            lambda: crash(cluster.leader(2)),
            leave,
            lambda: crash(second),
            lambda: crash(cluster.leader(1)),
        ]
        yield Server([producer.redis_port, first.redis_port, second.redis_port], faults)


@contextmanager
def redis_with_replica(folder: Path, *options: str) -> Iterator[Server]:
    """Run a master and a replica. In a failover the replica takes the master's port, and gets a new replica."""
    port, replica_port = free_port(), free_port()
    processes: list[subprocess.Popen[bytes]] = []

    def start(own_port: int, *role: str) -> None:
        directory = folder / f"redis-{len(processes)}"
        directory.mkdir()
        settings = ["--bind", "127.0.0.1", "--port", str(own_port), "--repl-diskless-sync-delay", "0"]
        command = ["redis-server", *settings, "--logfile", "log", *options, *role]
        processes.append(subprocess.Popen(command, cwd=directory))

    def add_replica() -> None:
        start(replica_port, "--replicaof", "127.0.0.1", str(port))
        deadline_s = time.monotonic() + HANG_S
        while time.monotonic() < deadline_s:
            with suppress(redis.ConnectionError), redis.Redis("127.0.0.1", port) as master:
                master.incr("replicated")
                if master.wait(1, 1_000):
                    return
            time.sleep(0.05)
        raise TimeoutError(f"the Redis replica has not synchronized; see the logs in {folder}")

    def fail_over() -> None:
        processes[-2].kill()
        processes[-2].wait()
        time.sleep(REDIS_OUTAGE_S)
        with redis.Redis("127.0.0.1", replica_port) as replica:
            replica.replicaof("NO", "ONE")
            replica.config_set("port", port)
        add_replica()

    try:
        start(port)
        add_replica()
        yield Server([port] * 3, [fail_over] * FAULTS)
    finally:
        for process in processes:
            process.kill()
            process.wait()
