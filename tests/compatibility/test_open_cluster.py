"""An open cluster of the baseline serves a network. Under load, it is upgraded and then either secured or kept open.

The steps are those of docs/operating/upgrades.md and security.md. Each node has a network namespace of its own.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import pytest

import raftkv
from raftkv.protocol.cluster_versions import PRESENT
from tests.compatibility.nodes import MixedNodes
from tests.compatibility.old_release import CLUSTER_VERSIONS, VERSION
from tests.compatibility.procedure import DATA, NEW, Load, release, settings_in, status_of
from tests.nodes.cluster import Node, supervised
from tests.nodes.network import Network, private_network
from tests.waiting import HANG_S, wait_until

pytestmark = [pytest.mark.release, pytest.mark.cluster]

SWITCH = {"RAFTKV_INSECURE": "1"}
DEADLINES = ("--election-timeout", "3", "--redis-timeout", "30")
"""A busy machine must not cause a failed request."""
Variables = Mapping[Node, Mapping[str, str]]
"""What each node has in its environment file."""


class Rollout:
    """The operator. A request of either release's SDK that fails ends the test at the next `load.goes_on`."""

    def __init__(self, network: Network, cluster: MixedNodes) -> None:
        self.network, self.cluster = network, cluster
        self.load = Load(cluster, redis_host=lambda node: node.host)

    def everywhere(self, variables: Mapping[str, str]) -> Variables:
        return dict.fromkeys(self.cluster.nodes, variables)

    def start(self, node: Node, version: str, variables: Mapping[str, str]) -> None:
        with self.network.on(node.host):
            self.cluster.start([node], version, dict(variables))

    def stop(self, node: Node, version: str) -> None:
        self.cluster.type(version, f"raftkv-ctl drain {node.address}")
        assert node.terminate() == 0

    def rejoin(self, node: Node, version: str, variables: Mapping[str, str]) -> None:
        self.start(node, version, variables)
        self.settle(node, version)

    def settle(self, node: Node, version: str) -> None:
        self.cluster.wait_healthy()
        self.status(version)
        self.load.goes_on(restarted=[node])
        assert not self.load.redis_failures

    def roll(self, version: str, variables: Variables) -> None:
        for node in self.cluster.nodes:
            self.stop(node, version)
            self.rejoin(node, version, variables[node])
        assert self.cluster_versions() == {CLUSTER_VERSIONS[VERSION]}

    def status(self, version: str = NEW) -> str:
        """Wait until `status` ends with `healthy`, as upgrade scripts do, and return its output."""
        ran = None

        def is_healthy() -> bool:
            nonlocal ran
            ran = self.cluster.attempt(version, "raftkv-ctl status")
            return ran.code == 0 and ran.out.endswith(b"\nhealthy\n")

        wait_until(is_healthy, lambda: str(ran), pause_s=1)
        return ran.out.decode() + ran.err

    def daemons(self) -> list[str]:
        return [replica.address for node in self.cluster.overview().nodes for replica in node.replicas]

    def cluster_versions(self) -> set[int]:
        with raftkv.SyncControllers(self.cluster.join, timeout_s=HANG_S, **self.cluster.login) as admin:
            return {status_of(admin, address)["level"] for address in self.daemons()}

    def check_upgrade_is_refused(self, reason: str) -> None:
        """`status` warns. The baseline's raftkv-ctl has no check of its own, so there the controllers refuse."""
        outputs = [self.status()]
        for version in (NEW, VERSION):
            ran = self.cluster.attempt(version, "raftkv-ctl upgrade")
            assert ran.code == 1, ran
            outputs.append(ran.err)
        daemons = self.daemons()
        for output in outputs:
            text = " ".join(output.split())
            assert reason in text and "RAFTKV_INSECURE=1" in text, output
            assert all(address in text for address in daemons), output
        assert self.cluster_versions() == {CLUSTER_VERSIONS[VERSION]}

    def upgrade(self) -> None:
        assert "RAFTKV_INSECURE" not in self.status()
        self.cluster.type(NEW, "raftkv-ctl upgrade")
        assert self.cluster_versions() == {PRESENT.highest}
        self.load.goes_on()

    def replace_disk(self, node: Node) -> None:
        """The previous node still counts as up for some seconds, so the cluster looks healthy until it is replaced."""
        (previous,) = (each.node for each in self.cluster.overview().nodes if each.node.address == node.address)
        self.stop(node, NEW)
        shutil.rmtree(node.data_dir)
        self.start(node, NEW, {"RAFTKV_REPLACE_PREVIOUS": "1"})
        wait_until(lambda: all(each.node.id != previous.id for each in self.cluster.overview().nodes), pause_s=1)
        self.settle(node, NEW)
        assert len(node.directories()) == 3

    def check_exits(self, node: Node, unsafe: Mapping[str, str], safe: Mapping[str, str]) -> None:
        """The node refuses to run with the `unsafe` variables, and keeps its replicas."""
        directories = node.directories()
        self.stop(node, NEW)
        node.environment = release(NEW) | dict(unsafe)
        with self.network.on(node.host):
            node.start()
        assert node.wait() == os.EX_CONFIG and "RAFTKV_INSECURE=1" in node.last_words(), node.recent_log()
        self.rejoin(node, NEW, safe)
        assert node.directories() == directories

    def check_data(self) -> None:
        self.load.check_history()
        with self.load.client() as kv:
            assert {key.decode(): found.text for key, found in kv.scan("app/data/")} == DATA


@contextmanager
def open_cluster(folder: Path) -> Iterator[Rollout]:
    """Set up three nodes as the baseline's manual recommends, and keep the load running inside the block."""
    with private_network(3) as network:
        cluster = MixedNodes(folder, [f"{host}:7000" for host in network.hosts], DEADLINES)
        with supervised(cluster):
            rollout = Rollout(network, cluster)
            for node in cluster.nodes:
                rollout.start(node, VERSION, {})
            cluster.type(VERSION, "raftkv-ctl init --groups 1 --shards 4")
            cluster.wait_healthy()
            with rollout.load.client() as kv:
                kv.put_many(DATA)
            with rollout.load.running():
                yield rollout
            rollout.check_data()


def secure(rollout: Rollout, pki: Path) -> Variables:
    """Follow "Secure a running cluster" in security.md, without systemd. Return the nodes' final variables."""
    cluster, load = rollout.cluster, rollout.load
    homes = {node: cluster.folder / f"etc-{node.host}" for node in cluster.nodes}
    for node, home in homes.items():
        home.mkdir()
        settings = {"LISTEN": node.address, "JOIN": cluster.addresses, "DATA_DIR": node.data_dir}
        (home / "node.env").write_text("".join(f"RAFTKV_{name}={value}\n" for name, value in settings.items()))

    def stage(mode: str) -> Variables:
        for node, home in homes.items():
            with rollout.network.on(node.host):
                cluster.type(NEW, f"raftkv setup {pki}/{node.host}.setup --tls-mode {mode} --dir {home}")
        variables = {node: settings_in(home / "node.env") for node, home in homes.items()}
        rollout.roll(NEW, variables)
        return variables

    cluster.environment["RAFTKV_CONFIG"] = str(cluster.folder / "config.toml")
    (cluster.folder / "config.toml").touch()
    cluster.type(NEW, f"raftkv secure {pki} --hosts {','.join(rollout.network.hosts)} --context prod")
    stage("accept")
    cluster.environment["RAFTKV_CONTEXT"] = "prod"
    ca = str(pki / "ca.pem")
    cluster.login = {"ssl": raftkv.client_context(None, None, ca), "cluster_key": str(pki / "cluster.key")}
    secret = cluster.type(NEW, "raftkv-ctl secret app").strip()
    cluster.type(NEW, "raftkv-ctl", b"secret root\nallow root admin\nallow app write app/\nauth trial\n")
    load.settings = {each: {"ca": ca, "user": "app", "password": secret} for each in load.settings}
    load.goes_on()
    stage("dial")
    cluster.type(NEW, "raftkv-ctl auth on")
    rollout.check_upgrade_is_refused("--tls-mode dial")
    return stage("require")


def check_refuses_anonymous_clients(rollout: Rollout) -> None:
    for ca in (None, rollout.load.settings[NEW]["ca"]):
        with rollout.load.client(ca=ca, user=None, password=None) as kv, pytest.raises(raftkv.HandshakeRefused):
            kv.get("app/data/007")


def test_open_cluster_is_upgraded_and_secured_and_can_roll_back(tmp_path: Path) -> None:
    with open_cluster(tmp_path) as rollout:
        first, _, last = rollout.cluster.nodes
        rollout.roll(NEW, rollout.everywhere({}))
        rollout.check_upgrade_is_refused("without TLS")
        rollout.replace_disk(last)
        variables = secure(rollout, tmp_path / "pki")
        rollout.roll(VERSION, variables)
        check_refuses_anonymous_clients(rollout)
        rollout.roll(NEW, variables)
        rollout.upgrade()
        for mode in ("off", "trial"):
            ran = rollout.cluster.attempt(NEW, f"raftkv-ctl auth {mode}")
            assert ran.code == 1 and "RAFTKV_INSECURE=1" in ran.err, ran
        check_refuses_anonymous_clients(rollout)
        without_tls = {name: text for name, text in variables[first].items() if "_TLS_" not in name}
        rollout.check_exits(first, without_tls, variables[first])


def test_open_cluster_stays_open_with_the_switch_and_can_roll_back(tmp_path: Path) -> None:
    """The baseline ignores the variable, so a rollback needs no change to the environment files."""
    with open_cluster(tmp_path) as rollout:
        for version in (NEW, VERSION, NEW):
            rollout.roll(version, rollout.everywhere(SWITCH))
        rollout.upgrade()
        rollout.check_exits(rollout.cluster.nodes[0], {}, SWITCH)
