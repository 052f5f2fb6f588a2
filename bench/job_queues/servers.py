"""The servers. Each has `ports`, for the producer and the two workers, and `faults`.

A fault returns when the server has all its replicas again. Clients always reconnect to the same port.
"""

from __future__ import annotations

import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import redis

from raftkv.daemons.shardkv.disk_reserve import CALM_S
from tests.nodes.cluster import Node, NodeCluster, loopback_addresses, start, supervised
from tests.ports import free_port
from tests.system.cluster import Cluster, Process, running
from tests.waiting import HANG_S

FAULTS = 8
REDIS_OUTAGE_S = 1.0
"""The time until the replica is promoted: about that of an election. Sentinel's default is 30 s."""
CROSSINGS = (
    [(220, 8.0), (150, 8.0), (110, 8.0)],
    [(110, 15.0)],
    [(220, 8.0), (45, 10.0), (220, 8.0)],
    [(45, 15.0)],
    [(220, 3.0), (110, 3.0)] * 4,
)
"""The free MiB on every disk, and for how many seconds: in steps, at once, and back and forth."""


@dataclass(frozen=True)
class Server:
    ports: list[int]
    faults: list[Callable[[], None]]
    has_backlog: bool = False
    """Whether the workers are to be slower than the producer."""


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
def raftkv_on_low_disks(folder: Path) -> Iterator[Server]:
    """Run three nodes with two groups, each on a tmpfs of its own, which needs root. Each fault crosses the reserve."""
    cluster = NodeCluster(folder, loopback_addresses(3), ["--redis-errors", "reconnect"])

    def mount(node: Node, *arguments: str) -> None:
        subprocess.run(["mount", *arguments, node.data_dir], check=True)

    def cross(levels: list[tuple[int, float]]) -> None:
        for free_mib, duration_s in [*levels, (1000, CALM_S + 4)]:
            for node in cluster.nodes:
                mount(node, "-o", f"remount,size={shutil.disk_usage(node.data_dir).used + (free_mib << 20)}")
            time.sleep(duration_s)

    with ExitStack() as stack:
        for node in cluster.nodes:
            node.data_dir.mkdir()
            mount(node, "-t", "tmpfs", "-o", "size=1200m", "tmpfs")
            stack.callback(subprocess.run, ["umount", "--lazy", node.data_dir], check=True)
            node.redis_port = free_port()
            node.arguments += ["--redis-listen", f"127.0.0.1:{node.redis_port}"]
        stack.enter_context(supervised(cluster))
        start(*cluster.nodes)
        cluster.ctl("init", "--groups", "2")
        cluster.wait_balanced()
        daemons = [node.daemons() for node in cluster.nodes]
        ports = [node.redis_port for node in cluster.nodes]
        yield Server(ports, [partial(cross, levels) for levels in CROSSINGS], has_backlog=True)
        assert daemons == [node.daemons() for node in cluster.nodes], "a daemon has exited"
        assert sum(node.log().count("has enough disk space again") for node in cluster.nodes) >= len(CROSSINGS)


@contextmanager
def redis_with_replica(folder: Path, *options: str) -> Iterator[Server]:
    """Run a master and a replica. In a failover the replica takes the master's port, and gets a new replica."""
    port, replica_port = free_port(), free_port()
    processes: list[subprocess.Popen[bytes]] = []

    def launch(own_port: int, *role: str) -> None:
        directory = folder / f"redis-{len(processes)}"
        directory.mkdir()
        settings = ["--bind", "127.0.0.1", "--port", str(own_port), "--repl-diskless-sync-delay", "0"]
        command = ["redis-server", *settings, "--logfile", "log", *options, *role]
        processes.append(subprocess.Popen(command, cwd=directory))

    def add_replica() -> None:
        launch(replica_port, "--replicaof", "127.0.0.1", str(port))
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
        launch(port)
        add_replica()
        yield Server([port] * 3, [fail_over] * FAULTS)
    finally:
        for process in processes:
            process.kill()
            process.wait()
