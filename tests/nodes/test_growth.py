"""Real nodes gain replicas under a checked load, and coordinator groups as they gain groups."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import pytest

from raftkv.cli.ctl.nodes.report import members
from raftkv.client.kv import RaftKV
from raftkv.protocol.addresses import parse_address
from raftkv.protocol.node_records import COORDINATOR, METRICS_PORT, NODE_PORTS, GroupState, slot_address
from tests.compatibility.old_release import old_environment
from tests.nodes.cluster import NodeCluster, loopback_addresses, start, supervised
from tests.nodes.load import Load
from tests.waiting import HANG_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.timeout(1200)]

CLIENT = """
import sys
from raftkv import SyncRaftKV

with SyncRaftKV([sys.argv[1]], timeout_s=60) as kv:
    for _ in range(60):
        kv.run_transaction(lambda txn: [txn.append(b"k%d" % number, b".") for number in range(12)])
"""


def test_one_replica_grows_to_three_and_five_and_then_survives_two_failures(tmp_path: Path) -> None:
    cluster = NodeCluster(tmp_path, loopback_addresses(5, 41), ["--election-timeout", "2"], seeds=1)
    addresses = [node.address for node in cluster.nodes]
    load = Load(lambda reads: RaftKV(addresses, timeout_s=HANG_S, reads=reads))

    def refusal(*arguments: str) -> tuple[int, str]:
        ran = cluster.run("raftkv-ctl", "scale", *arguments)
        return ran.code, ran.err

    with supervised(cluster):
        start(cluster.nodes[0])
        cluster.ctl("init", "--replicas", "1", "--groups", "2", "--shards", "4")
        for arguments, code, text in (
            (["--replicas", "3"], 2, "pass --yes to confirm"),
            (["2", "--replicas", "3", "--yes"], 2, "either GROUPS or --replicas N"),
            ([], 2, "either GROUPS or --replicas N"),
            (["--replicas", "3", "--yes"], 1, "there are too few nodes"),
        ):
            assert (found := refusal(*arguments))[0] == code and text in found[1], found
        with load.running():
            for replicas in (3, 5):
                with load.step(f"grow to {replicas} replicas", is_planned=True):
                    start(*cluster.nodes[replicas - 2 : replicas])
                    cluster.wait_redundant()
                    cluster.ctl("scale", "--replicas", str(replicas), "--yes")
                assert [group.healthy for group in cluster.wait_redundant().groups] == [replicas] * 4
            assert "can't be lowered" in refusal("--replicas", "3", "--yes")[1]
            with load.step("lose two machines", is_planned=False):
                for node in cluster.nodes[:2]:  # the first had the only copy of everything
                    node.kill_all()
            with load.step("run without them", is_planned=True):
                cluster.join = addresses[2:]
                cluster.wait_for(lambda overview: all(group.healthy == 3 for group in overview.groups))


def test_four_groups_get_a_second_coordinator_group(tmp_path: Path) -> None:
    (address,) = loopback_addresses(1, 46)
    host, port = parse_address(address)
    cluster = NodeCluster(tmp_path / "cluster", [address], ["--metrics-listen", f"{host}:{port + NODE_PORTS}"])
    (node,) = cluster.nodes

    def coordinators() -> dict[str, str]:
        """Wait for two groups, and return their addresses by label."""

        def has_two(overview) -> bool:
            return sum(each.id.role == COORDINATOR and each.state is GroupState.ACTIVE for each in overview.groups) == 2

        replicas = members(cluster.wait_for(has_two).nodes[0])
        return {each.group.label: each.address for each in replicas if each.group.role == COORDINATOR}

    def metrics(at: str) -> dict[str, float]:
        with urlopen(f"http://{slot_address(at, 0, METRICS_PORT)}/metrics", timeout=HANG_S) as reply:
            lines = (line.rpartition(" ") for line in reply.read().decode().splitlines() if line[:1] != "#")
            return {name: float(value) for name, _, value in lines}

    def run_old_client() -> None:
        subprocess.run([sys.executable, "-c", CLIENT, address], env=old_environment(), check=True)

    with supervised(cluster):
        start(node)
        cluster.ctl("init", "--replicas", "1", "--groups", "4", "--shards", "8")
        found = coordinators()
        assert list(found) == ["coordinator", "coordinator-2"]
        run_old_client()
        for at in found.values():
            assert metrics(at)['raftkv_txn_commits_total{outcome="committed",way="coordinated"}'] > 0
        assert metrics(address)['raftkv_group_missing_replicas{group="coordinator-2"}'] == 0
        replicas = json.loads(cluster.ctl("status", "-o", "json"))["replicas"]
        assert {each["group"]: each["addr"] for each in replicas if each["role"] == COORDINATOR} == found
        assert b"\ncoordinator-2 " in cluster.run("raftkv", "top").out
        for name in ("coordinator", "coordinator-1", "coordinator-2"):
            cluster.ctl("lead", f"{name}/0")
        cluster.ctl("backup", str(tmp_path / "backup"))
        cluster.ctl("restore", str(tmp_path / "backup"), "--check")

        (directory,) = (name for name in node.directories() if name.startswith("coordinator-2-"))
        (node.data_dir / f"{directory}.down").touch()
        status = lambda: cluster.run("raftkv-ctl", "status").out  # noqa: E731
        wait_until(lambda: b"UNHEALTHY: coordinator group 2: no leader" in status(), status)
        assert b"(group 2)" in cluster.run("raftkv-ctl", "txns").out
        cluster.ctl("leave", "coordinator-2", "--lost", "--yes")
        assert list(coordinators()) == ["coordinator", "coordinator-3"]
        run_old_client()
        assert cluster.run("raftkv-kv", "get", "k0").out == b"." * 120 + b"\n"
