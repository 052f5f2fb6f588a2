"""The steps of a drill on nodes: one network namespace per machine, TLS and authentication, and a checked load."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from raftkv.cli.ctl.nodes.report import leaders, members
from raftkv.client.kv import RaftKV
from raftkv.protocol.tls import client_context
from tests.cli.clusters import run
from tests.nodes.cluster import Node, NodeCluster, replicas, shown, summary_of
from tests.nodes.load import Load
from tests.nodes.network import Network
from tests.system.damage import damage
from tests.waiting import HANG_S, attempts, wait_until

REPAIR_AFTER_S = 6
STORAGE_OPTIONS = ("--snapshot-entries", "200", "--scrub-interval", "15")
"""Frequent snapshots write tables, and make new replicas start from a snapshot."""
OPTIONS = ("--election-timeout", "1", *STORAGE_OPTIONS)
"""For a drill that shares the machine with other tests."""


class Drill:
    def __init__(self, network: Network, cluster: NodeCluster) -> None:
        self.network = network
        self.cluster = cluster
        self.load = Load(self._connect)
        self._secret = ""

    def _connect(self, reads: str) -> RaftKV:
        ssl = self.cluster.login["ssl"]
        return RaftKV(self.cluster.join, timeout_s=HANG_S / 2, reads=reads, ssl=ssl, user="app", password=self._secret)

    @contextmanager
    def step(self, name: str, *, is_planned: bool) -> Iterator[None]:
        with self.load.step(name, is_planned=is_planned):
            yield
            overview = self.cluster.wait_balanced()
        up = [each for each in overview.nodes if each.state == "up"]
        print(f"    replicas {[replicas(each) for each in up]}, leaders {[leaders(each) for each in up]}")

    def power_on(self, *nodes: Node) -> None:
        self.network.connect([node.host for node in nodes])
        for node in nodes:
            with self.network.on(node.host):
                node.start()
        for node in nodes:
            node.wait_ready()

    def power_off(self, *nodes: Node) -> None:
        """The network goes first, so that no peer sees a connection close."""
        self.network.disconnect([node.host for node in nodes])
        for node in nodes:
            node.kill_all()

    # ---- the steps

    def create(self) -> None:
        cluster, pki = self.cluster, self.cluster.folder / "pki"
        ran = run("raftkv", "secure", str(pki), "--hosts", ",".join(self.network.hosts))
        assert ran.code == 0, ran
        for node in cluster.nodes:
            folder = pki / "hosts" / node.host
            node.environment = variables((folder / "daemon.env").read_text().replace("/etc/raftkv/secure", str(folder)))
        cluster.environment |= variables((pki / "admin.env").read_text())
        key = cluster.environment.pop("RAFTKV_CLUSTER_KEY")
        cluster.login = {"ssl": client_context(None, None, str(pki / "ca.pem")), "cluster_key": pki / "cluster.key"}
        self.power_on(*cluster.nodes[:3])
        keyless = cluster.run("raftkv-ctl", "init")
        assert keyless.code == 1 and "--cluster-key" in keyless.err, keyless
        cluster.environment["RAFTKV_CLUSTER_KEY"] = key
        cluster.ctl("init", "--groups", "2", "--shards", "12")
        self._secret = cluster.ctl("secret", "app").strip()
        cluster.ctl("allow", "app", "write")
        cluster.ctl("repair", "--after", f"{REPAIR_AFTER_S}s")
        assert cluster.ctl("auth").split()[0] == "on"

    def reboot(self, node: Node) -> None:
        cluster = self.cluster
        before = cluster.directories()
        cluster.ctl("repair", "--after", "10m")
        self.power_off(node)
        cluster.wait_for(lambda overview: summary_of(node, overview).silent_ms > 1500 * REPAIR_AFTER_S)
        cluster.wait_for(lambda overview: any("it will be replaced in" in wait for wait in overview.waits))
        self.power_on(node)
        cluster.wait_redundant()
        cluster.ctl("repair", "--after", f"{REPAIR_AFTER_S}s")
        cluster.wait_balanced()
        assert cluster.directories() == before

    def partition(self, *nodes: Node) -> None:
        cluster, hosts = self.cluster, [node.host for node in nodes]
        before = cluster.directories()
        self.network.partition(hosts)
        cluster.wait_for(lambda overview: all(summary_of(n, overview).silent_ms > 2500 * REPAIR_AFTER_S for n in nodes))
        wait_until(lambda: "repair is paused, because over a third of the nodes are silent" in cluster.ctl("nodes"))
        assert cluster.directories() == before
        cluster.ctl("repair", "--after", "10m")  # a slow machine may take longer than the delay to reconnect
        self.network.connect(hosts)
        cluster.wait_redundant()
        cluster.ctl("repair", "--after", f"{REPAIR_AFTER_S}s")
        assert cluster.directories() == before

    def return_after_replacement(self, node: Node) -> None:
        stale = node.directories()
        self.power_off(node)
        self.cluster.wait_redundant()
        self.power_on(node)
        self.cluster.wait_balanced()
        assert node.directories() and not node.directories() & stale

    def destroy(self, node: Node) -> None:
        start_s = time.monotonic()
        self.power_off(node)
        shutil.rmtree(node.data_dir)
        self.cluster.wait_redundant()
        print(f"    full redundancy after {time.monotonic() - start_s:.1f} s")

    def damage_table(self) -> None:
        """Flip a bit in the largest table of group 1's leader."""
        cluster = self.cluster
        overview = cluster.wait_balanced()
        [node] = [
            node
            for node in cluster.nodes
            if node.running
            for each in members(summary_of(node, overview))
            if (each.group.label, each.state) == ("1", "leader")
        ]
        [directory] = (path for path in node.data_dir.glob("shardkv-1-*") if path.suffix != ".damaged")
        kept = directory.with_suffix(".damaged")
        for _ in attempts("finding the damage before the next compaction"):
            wait_until(lambda: kept.exists() or list(directory.glob("engine/*/*.sst")))
            with suppress(FileNotFoundError):  # a compaction has just deleted a table
                if tables := list(directory.glob("engine/*/*.sst")):
                    table = max(tables, key=lambda path: path.stat().st_size)
                    damage(table, "flip", table.stat().st_size // 2)
                    cluster.wait_for(lambda _, table=table: not table.exists())
            # A compaction that finds the intact block in the cache removes the damage, before or after it is reported.
            wait_until(lambda: kept.exists() or self._is_verified())
            if kept.exists():
                break
        assert "because it is damaged" in "".join(each.log() for each in cluster.nodes)
        cluster.wait_for(lambda overview: f"keeps {kept.name}" in shown(overview))

    def _is_verified(self) -> bool:
        """Whether all replicas could be compared. None may differ from its group."""
        ran = self.cluster.run("raftkv-ctl", "verify")
        assert b"differs" not in ran.out.lower(), ran
        return ran.code == 0

    def decommission(self, node: Node) -> None:
        self.cluster.ctl("decommission", node.address)
        assert [name for name in node.directories() if not name.endswith(".damaged")] == []
        assert node.terminate() == 0
        self.power_off(node)

    def restart_all(self) -> None:
        running = [node for node in self.cluster.nodes if node.running]
        before = self.cluster.directories()
        self.power_off(*running)
        self.power_on(*running)
        self.cluster.wait_redundant()
        assert self.cluster.directories() == before

    def scale(self, groups: int) -> None:
        self.cluster.ctl("scale", str(groups))
        overview = self.cluster.wait_balanced()
        assert sum(group.id.role == "shardkv" for group in overview.groups) == groups
        names = [name for node in self.cluster.nodes if node.running for name in node.directories()]
        assert sum(name.startswith("shardkv") and not name.endswith(".damaged") for name in names) == 3 * groups


def variables(text: str) -> dict[str, str]:
    """Parse an environment file of `raftkv secure`."""
    return dict(line.removeprefix("export ").split("=", 1) for line in text.splitlines() if not line.startswith("#"))
