"""RaftKV and etcd for transactions and scans, and for watches and locks. Each of these has its own clusters."""

from __future__ import annotations

import asyncio
import sys
from abc import abstractmethod
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path
from typing import ClassVar

from bench.compare import watch_client
from bench.compare.measurements import Cell, Load
from bench.compare.sdk_loads import GROUPS, compile_etcd_load, etcd_load, raftkv_bench
from bench.compare.systems import LOOK_S, Etcd, NotYet, RaftKV, System
from bench.compare.watch_loads import WatchLoads
from raftkv.protocol.errors import RaftKVError
from tests.system.cluster import PROBE_S, Cluster

WATCH_OPERATIONS = ("watch", "lock", "idle")


class SdkSystem(System):
    """Loaded through its client library for a fixed time, instead of a fixed number of requests."""

    operations: ClassVar[tuple[str, ...]] = ("txn", "local-txn", "scan")

    def fill(self) -> None:
        """Each load stores its own keys, so only wait for the leaders."""
        self.settle()

    @abstractmethod
    def load_for(self, leader: str, cell: Cell, seconds: float) -> Load:
        """Warm up, then measure."""


class RaftKVSdk(SdkSystem, RaftKV):
    """Three controllers, three coordinators, and two groups of three replicas."""

    needs = ()

    def __init__(self, folder: Path, keys: int) -> None:
        System.__init__(self, folder, keys)
        self.cluster = Cluster(folder, groups=GROUPS, coordinators=3)

    @cached_property
    def probe_keys(self) -> list[bytes]:
        return [self.cluster.key_of(gid) for gid in self.cluster.groups]

    def probe(self) -> str:
        """Commit a transaction across the groups, and return the leaders of all Raft groups."""
        cluster = self.cluster
        try:
            raft_groups = (cluster.controllers, cluster.coordinators, *cluster.groups.values())
            leaders = [cluster.leader_of(group, group[0].name, LOOK_S).name for group in raft_groups]
            with cluster.client(PROBE_S) as client, client.transaction() as txn:
                for key in self.probe_keys:
                    txn.put(key, b"x")
        except (AssertionError, RaftKVError) as error:
            raise NotYet(str(error)) from error
        return ",".join(leaders)

    def load_for(self, leader: str, cell: Cell, seconds: float) -> Load:
        return asyncio.run(raftkv_bench(self.cluster.controller_addresses, self.pids, cell, self.keys, seconds))


class EtcdSdk(SdkSystem, Etcd):
    """Three members, loaded at the leader by `etcd_load.go`."""

    needs = (("etcd", "etcd-server"), ("etcdctl", "etcd-client"), ("go", "golang-go"))
    program = "etcd_load"

    def start(self) -> None:
        compile_etcd_load(self.folder / self.program)
        super().start()

    def load_for(self, leader: str, cell: Cell, seconds: float) -> Load:
        return etcd_load(self.folder / self.program, leader, self.pids, cell, self.keys, seconds)


class RaftKVWatches(SdkSystem, RaftKV):
    """Three controllers and one group of three replicas, loaded by `watch_client.py`."""

    operations = WATCH_OPERATIONS
    needs = ()

    def load_for(self, leader: str, cell: Cell, seconds: float) -> Load:
        command = [sys.executable, "-P", watch_client.__file__]
        return WatchLoads(command, self.cluster.controller_addresses, self.pids, self.keys).load(cell, seconds)


class EtcdWatches(EtcdSdk):
    """Three members, loaded at the leader by `etcd_watch_client.go`."""

    operations = WATCH_OPERATIONS
    program = "etcd_watch_client"

    def load_for(self, leader: str, cell: Cell, seconds: float) -> Load:
        return WatchLoads([str(self.folder / self.program)], [leader], self.pids, self.keys).load(cell, seconds)


ALL: Sequence[type[System]] = (RaftKVSdk, EtcdSdk, RaftKVWatches, EtcdWatches)
