"""The clusters that the benchmark ages: hand-started daemons, or nodes."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple, Protocol

from bench.age.fast_clock import FastController
from raftkv.cli.ctl.shards.migration_wait import wait_for_all
from raftkv.client.admin.controllers import Controllers
from raftkv.protocol.node_records import CONTROLLER, COORDINATOR, SHARDKV
from tests.nodes.cluster import Node, NodeCluster, loopback_addresses, start, supervised
from tests.system.cluster import Cluster, running
from tests.waiting import wait_until

ROLES = (CONTROLLER, COORDINATOR, SHARDKV)
TIMEOUT_S = 600.0
NEW_GID = 3


class Measured(NamedTuple):
    role: str
    pid: int
    directory: Path


class Subject(Protocol):
    controllers: tuple[str, ...]

    def measured(self) -> list[Measured]:
        """Return the processes that run throughout the ageing."""

    def pids(self) -> list[int]:
        """Return all processes."""

    def join(self) -> None:
        """Start a new group, and wait until it serves its shards."""

    def stop_some(self) -> None:
        """Kill a measured replica of each role."""

    def start_them(self) -> None:
        """Start those replicas, and wait until they are ready."""


class Daemons:
    """Controllers, coordinators and two groups."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.controllers = cluster.controller_addresses
        self.of_role = dict(zip(ROLES, (cluster.controllers, cluster.coordinators, cluster.groups[1]), strict=True))

    def measured(self) -> list[Measured]:
        return [Measured(role, each.pid, each.data_dir) for role, group in self.of_role.items() for each in group]

    def pids(self) -> list[int]:
        return [each.pid for each in self.cluster.processes if each.running]

    def join(self) -> None:
        async def join(addresses: list[str]) -> None:
            async with Controllers(self.controllers, timeout_s=TIMEOUT_S) as client:
                await client.join({NEW_GID: addresses})
                await wait_for_all(client, "join", TIMEOUT_S)

        group = self.cluster.add_group(NEW_GID, len(self.controllers))
        for process in group:
            process.start()
        asyncio.run(join([process.address for process in group]))

    def stop_some(self) -> None:
        for first, *_ in self.of_role.values():
            first.kill()

    def start_them(self) -> None:
        for first, *_ in self.of_role.values():
            first.start()
            first.wait_ready(TIMEOUT_S)
            wait_until(lambda first=first: not first.status()["not_ready"], first.log)


@contextmanager
def daemons(folder: Path, replicas: int, *shardkv_options: str, clock_rate: int = 1) -> Iterator[Daemons]:
    """`shardkv_options` are for group 1."""
    cluster = Cluster(folder, groups=2, replicas=replicas, controllers=replicas, coordinators=replicas)
    for process in cluster.groups[1]:
        process.arguments += shardkv_options
    if clock_rate != 1:
        cluster.controllers = [FastController(each, clock_rate) for each in cluster.controllers]
    with running(cluster):
        yield Daemons(cluster)


class Nodes:
    """Three nodes with one group. The replicas of the last node are the ones to be destroyed."""

    def __init__(self, cluster: NodeCluster) -> None:
        self.cluster = cluster
        self.controllers = tuple(cluster.join)
        *self._spared, self._victim = cluster.nodes

    def measured(self) -> list[Measured]:
        found = [Measured("node", node.pid, node.data_dir) for node in self._spared]
        return found + [child for node in self._spared for child in _children(node)]

    def pids(self) -> list[int]:
        return [pid for node in self.cluster.nodes for pid in node.processes()]

    def join(self) -> None:
        self.cluster.ctl("scale", "2")

    def stop_some(self) -> None:
        self._spared[0].kill_all()
        self.cluster.wait_for(lambda overview: all(group.healthy == len(self._spared) for group in overview.groups))

    def start_them(self) -> None:
        start(self._spared[0])
        self.cluster.wait_redundant()

    def repair_all(self, roles: tuple[str, ...]) -> None:
        """Destroy the last node's replicas of these roles, and wait until they are rebuilt."""
        before = self.cluster.overview().policy.next_assignment
        for child in _children(self._victim):
            if child.role in roles:
                os.kill(child.pid, signal.SIGSTOP)
                shutil.rmtree(child.directory)
                os.kill(child.pid, signal.SIGKILL)
        self.cluster.wait_for(
            lambda overview: (
                overview.policy.next_assignment >= before + len(roles)
                and self.cluster.is_redundant(overview)
                and all(len(node.replicas) == len(ROLES) for node in overview.nodes)
            )
        )


def _children(node: Node) -> Iterator[Measured]:
    """Identify each daemon by the directory that it has locked."""
    for pid in sorted(node.processes()):
        for path in open_files(pid):
            if path.name == "LOCK" and path.parent.parent == node.data_dir:
                yield Measured(path.parent.name.partition("-")[0], pid, path.parent)


def open_files(pid: int) -> list[Path]:
    return [Path(os.path.realpath(link)) for link in Path(f"/proc/{pid}/fd").glob("*")]


@contextmanager
def nodes(folder: Path) -> Iterator[Nodes]:
    with supervised(NodeCluster(folder, loopback_addresses(3, 31))) as cluster:
        start(*cluster.nodes)
        cluster.ctl("init", "--groups", "1")
        cluster.wait_redundant()
        yield Nodes(cluster)
