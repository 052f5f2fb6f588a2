"""A cluster whose nodes run earlier releases or this one, and an operator who has the commands of each."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from raftkv.cli.ctl.nodes.report import members
from raftkv.protocol.replies.nodes import Overview
from tests.cli.clusters import Ran
from tests.compatibility.procedure import HOST, MISSED_DEADLINE, check_release, release
from tests.nodes.cluster import Node, NodeCluster, loopback_addresses, summary_of, supervised
from tests.ports import free_port
from tests.system.resp import Resp
from tests.waiting import HANG_S, attempts, wait_until

UNHEALTHY = 5
"""The exit code of a command that a daemon has answered too late."""


class MixedNodes(NodeCluster):
    """Each node has a Redis port: on `redis_host`, or without one on its own host."""

    def __init__(self, folder: Path, addresses: Sequence[str], options: Sequence[str], redis_host: str = "") -> None:
        super().__init__(folder, addresses, options)
        self._versions: dict[Node, str] = {}
        for node in self.nodes:
            node.redis_port = free_port()
            node.arguments += ["--redis-listen", f"{redis_host or node.host}:{node.redis_port}"]
        # What `procedure.Load` needs of a cluster:
        self.processes, self.controller_addresses, self.addresses = self.nodes, self.join, ",".join(self.join)

    def start(self, nodes: Sequence[Node], version: str, environment: dict[str, str] | None = None) -> None:
        for node in nodes:
            self._versions[node] = version
            node.environment = release(version) | (environment or {})
            node.start()
        for node in nodes:
            node.wait_ready()

    def attempt(self, version: str, command: str, stdin: bytes = b"") -> Ran:
        return self.run(*command.split(), stdin=stdin, **release(version))

    def type(self, version: str, command: str, stdin: bytes = b"") -> str:
        """Run a command that must succeed, and return its output."""
        for _ in attempts(command):
            ran = self.attempt(version, command, stdin)
            if ran.code != UNHEALTHY and not (ran.code and MISSED_DEADLINE.search(ran.err)):
                break
            print(ran)
        assert ran.code == 0, ran
        return ran.out.decode()

    def wait_healthy(self) -> Overview:
        """Wait for all replicas. Check that each node and its daemons run the release that it was started with."""
        overview = self.wait_redundant()
        for node in self.nodes:
            if node.running:
                # A retired daemon may be exiting, so only the members are checked.
                addresses = {replica.address for replica in members(summary_of(node, overview))}
                daemons = [pid for pid, command in node.processes().items() if addresses & {*command}]
                assert len(daemons) >= len(addresses)
                for pid in {node.pid, *daemons}:
                    check_release(pid, self._versions[node])
        return overview

    def redis(self, node: Node | None = None) -> Resp:
        def connected() -> Resp | None:
            with suppress(ConnectionRefusedError):
                return Resp((node or self.nodes[0]).redis_port, HANG_S)

        return wait_until(connected)


def loopback_nodes(folder: Path, count: int, options: Sequence[str]) -> MixedNodes:
    """The nodes have a cluster key. Authentication is off."""
    key = folder / "key"
    options = ["--cluster-key", str(key), "--auth", "off", *options]
    cluster = MixedNodes(folder, loopback_addresses(count), options, HOST)
    key.touch(0o600)
    key.write_text("k" * 32)
    cluster.environment["RAFTKV_CLUSTER_KEY"] = str(key)
    cluster.login = {"cluster_key": str(key)}
    return cluster


@contextmanager
def initialized(
    folder: Path,
    version: str,
    *options: str,
    count: int = 1,
    groups: int = 2,
    environment: dict[str, str] | None = None,
) -> Iterator[MixedNodes]:
    """Yield a cluster that `version` has created. Repair is off, so replicas and leaders move only on request.

    Only the first three nodes are started.
    """
    with supervised(loopback_nodes(folder, count, options)) as cluster:
        cluster.start(cluster.nodes[:3], version, environment)
        script = f"init --replicas {3 if count >= 3 else 1} --groups {groups} --shards 4\nrepair off --after 7m\n"
        cluster.type(version, "raftkv-ctl", script.encode())
        cluster.wait_healthy()
        yield cluster


def table_of(overview: Overview) -> dict[str, object]:
    """Return what an overview shows of the node table: everything but the state of processes."""
    return {
        "policy": overview.policy,
        "groups": [(group.id, group.state) for group in overview.groups],
        "nodes": [
            (each.node, each.kept, [(replica.group, replica.replica, replica.address) for replica in each.replicas])
            for each in overview.nodes
        ],
    }
