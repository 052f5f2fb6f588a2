"""An operator's mistakes with nodes each get a clear message, and change nothing."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv.protocol.addresses import parse_address
from tests.cli.clusters import Ran, run
from tests.nodes.cluster import NodeCluster, loopback_addresses, start, supervised
from tests.system.cluster import Cluster, running
from tests.waiting import wait_until

pytestmark = pytest.mark.cluster


def contents(*folders: Path) -> dict[Path, bytes | None]:
    """A LOCK file holds only the PID of its last owner."""
    paths = [path for folder in folders for path in folder.rglob("*")]
    return {path: path.read_bytes() if path.is_file() and path.name != "LOCK" else None for path in paths}


def check(ran: Ran, code: int, *parts: str) -> None:
    """Check that a command has failed with one line that has all these parts."""
    print(ran.err, end="")
    assert (ran.code, ran.out, ran.err.count("\n")) == (code, b"", 1), ran
    assert [part for part in parts if part not in ran.err] == []


def refused_node(address: str, join: list[str], data_dir: Path, *options: str) -> Ran:
    before = data_dir.exists(), contents(data_dir)
    ran = run("raftkv", "node", "--listen", address, "--join", ",".join(join), "--data-dir", str(data_dir), *options)
    assert (data_dir.exists(), contents(data_dir)) == before
    return ran


def refused_init(cluster: NodeCluster, *options: str) -> Ran:
    folders = [node.data_dir for node in cluster.nodes]
    before = contents(*folders)
    ran = cluster.run("raftkv-ctl", "init", *options)
    assert contents(*folders) == before
    return ran


# ---- before there is a cluster


@pytest.mark.release
def test_init_refuses_too_few_nodes_and_different_join_lists(tmp_path: Path) -> None:
    with supervised(NodeCluster(tmp_path, loopback_addresses(3), seeds=2)) as cluster:
        a, b, c = cluster.nodes
        start(a)
        check(refused_init(cluster, "--timeout", "2"), 3, "no node is responding at", "all nodes in --join")
        start(b)
        check(refused_init(cluster), 1, "too few nodes: 3 replicas need 3 different hosts, but --join lists 2")
        assert b.terminate() == 0
        b.start(extra=["--join", f"{a.address},{c.address}"])
        b.wait_ready()
        check(refused_init(cluster, "--replicas", "1"), 1, "disagree on --join", a.address, b.address, c.address)


@pytest.mark.parametrize(("offset", "remark"), [(0, "needs the ports"), (99, "needs the ports"), (100, "--redis")])
def test_new_node_refuses_a_busy_port(tmp_path: Path, offset: int, remark: str) -> None:
    [address] = loopback_addresses(1)
    host, port = parse_address(address)
    with socket.create_server((host, port + offset)):
        ran = refused_node(address, [address], tmp_path / "data", "--redis-listen", f"{host}:{port + 100}")
    check(ran, 1, f"can't listen on {host}:{port + offset}: Address already in use", remark)


def test_node_explains_a_join_where_nothing_answers(tmp_path: Path) -> None:
    wrong, address = loopback_addresses(2)
    with supervised(NodeCluster(tmp_path, [wrong, address], seeds=1)) as cluster:
        node = cluster.nodes[1]
        start(node)
        before = contents(node.data_dir)
        wait_until(lambda: f"check --join: {wrong}" in node.log().replace("can't connect to ", ""), node.log)
        print(node.log())
        assert node.running and contents(node.data_dir) == before


@pytest.mark.release
def test_nodes_and_hand_started_daemons_do_not_mix(tmp_path: Path) -> None:
    [address] = loopback_addresses(1)
    with running(Cluster(tmp_path, groups=0, controllers=1), join=False) as by_hand:
        [controller] = by_hand.controllers
        controller.wait_ready()
        check(by_hand.ctl("init"), 1, "has no nodes", "raftkv-ctl status")
        with supervised(NodeCluster(tmp_path, [controller.address, address], seeds=1)) as cluster:
            node = cluster.nodes[1]
            start(node)
            before = contents(node.data_dir)
            wait_until(lambda: "hand-started cluster" in node.log(), node.log)
            print(node.log())
            assert contents(node.data_dir) == before
        assert controller.terminate() == 0
    ran = refused_node(address, [address], controller.data_dir)
    check(ran, os.EX_CONFIG, "is the data directory of a single daemon", "choose an empty --data-dir")


# ---- with two clusters of one node each


@pytest.fixture(scope="module")
def clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[NodeCluster, NodeCluster]]:
    """The first one is running, and the second one is stopped."""
    first, second = (NodeCluster(tmp_path_factory.mktemp("cluster"), [each]) for each in loopback_addresses(2, 11))
    with supervised(first), supervised(second):
        start(*first.nodes, *second.nodes)
        for cluster in (first, second):
            cluster.ctl("init", "--replicas", "1", "--shards", "4")
        assert second.nodes[0].terminate() == 0
        yield first, second


def test_second_init_is_refused(clusters) -> None:
    cluster, _ = clusters
    before = cluster.wait_balanced()
    for options in (["--replicas", "1", "--shards", "4"], ["--groups", "2"]):
        check(cluster.run("raftkv-ctl", "init", *options), 1, "already belongs to a cluster; nothing was changed")
    after = cluster.overview()
    assert (after.revision, after.config_num) == (before.revision, before.config_num)


def test_commands_refuse_what_too_few_nodes_cannot_do(clusters) -> None:
    cluster, _ = clusters
    before = cluster.wait_balanced()
    check(cluster.run("raftkv-ctl", "decommission", cluster.join[0]), 1, "can't be decommissioned")
    assert cluster.overview().revision == before.revision


def test_node_refuses_the_directory_of_another_cluster(clusters) -> None:
    first, second = clusters
    before, [other] = first.wait_balanced(), second.nodes
    ran = refused_node(other.address, first.join, other.data_dir)
    check(ran, os.EX_CONFIG, f"{other.data_dir} belongs to cluster", first.join[0], "check --data-dir and --join")
    assert first.overview().revision == before.revision


def test_node_refuses_the_directory_of_another_address(clusters) -> None:
    _, second = clusters
    [other], [address] = second.nodes, loopback_addresses(1)
    ran = refused_node(address, second.join, other.data_dir)
    check(ran, os.EX_CONFIG, f"belongs to the node at {other.address}, not {address}", "check --listen and --data-dir")


def test_restarted_node_refuses_a_busy_port(clusters) -> None:
    _, second = clusters
    [node] = second.nodes
    with socket.create_server(parse_address(node.address)):
        ran = refused_node(node.address, second.join, node.data_dir)
    check(ran, 1, f"can't listen on {node.address}: Address already in use")


def test_node_refuses_a_directory_in_use(clusters) -> None:
    first, _ = clusters
    [node] = first.nodes
    check(run("raftkv", *node.arguments, "--data-dir", str(node.data_dir)), 1, f"{node.data_dir}", "in use")


def test_new_node_refuses_a_join_with_two_clusters(clusters, tmp_path: Path) -> None:
    first, second = clusters
    [address], [other] = loopback_addresses(1), second.nodes
    start(other)
    try:
        second.wait_redundant()
        ran = refused_node(address, [*first.join, *second.join], tmp_path / "data")
    finally:
        assert other.terminate() == 0
    check(ran, os.EX_CONFIG, *first.join, *second.join, "belong to different clusters; check --join")
