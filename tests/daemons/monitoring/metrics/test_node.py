"""A node's HTTP endpoints, the reconciler's metrics, and `raftkv health` at a node's address."""

from __future__ import annotations

import asyncio
import json
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftkv.daemons.monitoring.metrics.table import METRICS, PROCESS_METRICS
from raftkv.daemons.options import DaemonOptions
from raftkv.machines.nodes.permits import PERMIT_S
from raftkv.node.children import Child
from raftkv.node.directory import Recorded
from raftkv.node.metrics import NodeMetrics
from raftkv.node.node import NodeDaemon
from raftkv.node.options import NodeOptions
from raftkv.protocol.node_records import AssignmentState, GroupId, Node, NodeState, initial_assignments
from raftkv.protocol.replies.nodes import Orders, ReplicaStatus
from raftkv.raft.membership import NOBODY
from raftkv.storage.disk import OsDisk
from tests.cli.clusters import run
from tests.ports import free_base_port, free_port
from tests.system.cluster import Process
from tests.system.scraping import fetch, scrape, total
from tests.virtual import run_virtual
from tests.waiting import HANG_S, wait_until


@pytest.mark.parametrize(
    ("listen", "metrics", "target"),
    [
        ("10.0.0.1:7000", "0.0.0.0:9000", "10.0.0.1:7005"),
        ("10.0.0.1:7000", "10.1.0.1:9000", "10.1.0.1:7005"),
        ("[fd00::1]:7000", "[::]:9000", "[fd00::1]:7005"),
    ],
)
def test_targets_are_the_live_replicas_at_a_reachable_host(
    tmp_path: Path, listen: str, metrics: str, target: str
) -> None:
    async def targets() -> bytes:
        shared = DaemonOptions("controller", 0, listen, {0: listen}, str(tmp_path), metrics_listen=metrics)
        node = NodeDaemon(NodeOptions(shared, (listen,)), OsDisk(), pytest.fail, pytest.fail)  # never started
        (live,) = initial_assignments(GroupId("shardkv", 4), 10, [(node.node, 1)])
        retired = live._replace(id=11, slot=2, state=AssignmentState.RETIRED)
        node.file = node.file._replace(replicas=(Recorded(live), Recorded(retired)))
        paths = NodeMetrics(node).http.paths
        assert paths["/readyz"]("")[:2] == (503, b"[-]node failed: it is starting\n")
        return paths["/targets"]("").body

    assert json.loads(asyncio.run(targets())) == [{"targets": [target], "labels": {"role": "shardkv", "gid": "4"}}]


@pytest.mark.parametrize("listen", ["0.0.0.0:7000", "[::]:7000"])
def test_replicas_of_a_node_on_all_addresses_keep_metrics_and_redis_private(listen: str) -> None:
    own, private = "10.0.0.1:7000", {"metrics_listen": "10.1.0.1:9000", "redis_listen": "127.0.0.1:6379"}
    options = NodeOptions(DaemonOptions("controller", 0, listen, {0: own}, "data", advertise=own, **private), (own,))
    (assignment,) = initial_assignments(GroupId("shardkv", 4), 10, [(Node(bytes(16), own, None), 1)])
    daemon = options.of_daemon(assignment, bytes(16), (own,), 4)
    assert (daemon.metrics_listen, daemon.redis_listen) == ("10.1.0.1:7005", "127.0.0.1:7004")


def test_servingz_fails_only_for_reasons_of_the_node_itself(tmp_path: Path) -> None:
    async def script() -> None:
        shared = DaemonOptions("controller", 0, "a:7000", {0: "a:7000"}, str(tmp_path), redis_listen="a:6379")
        node = NodeDaemon(NodeOptions(shared, ("a:7000",)), OsDisk(), pytest.fail, pytest.fail)  # never started
        metrics, orders = NodeMetrics(node), Orders(bytes(16), "b:7000", None)

        def problem(path: str = "/servingz") -> str:
            status, body, _ = metrics.http.paths[path]("")
            assert status == (200 if body == b"ok\n" else 503)
            return body.decode().partition("failed: ")[2].strip()

        def run_replica(role: str, follows: int) -> None:
            (assignment,) = initial_assignments(GroupId(role, 1), 10, [(node.node, 1)])
            child = node.children[0] = Child(Recorded(assignment), node.directory)
            status = ReplicaStatus(1, 0, "no leader" if follows == NOBODY else None, False, None, follows)
            child.process = SimpleNamespace(status=lambda: status)

        assert problem() == "it is starting"
        metrics.transition = None
        assert problem() == "it has not reached the controllers yet"
        node._on_orders(orders)
        assert problem() == "nothing serves Redis clients at a:6379 yet"
        node._redis.problem = ""
        for role in ("coordinator", "shardkv"):
            run_replica(role, NOBODY)
            assert problem() == "" and "no leader" in problem("/readyz")

        node.contact_problem = "no contact with the controllers"
        assert problem() == node.contact_problem
        run_replica("shardkv", 1)
        assert problem() == ""
        node.children.clear()
        node._redis._servers = [object()]  # it forwards
        assert problem() == ""

        for is_drained in (True, False, True):
            node._on_orders(orders._replace(is_drained=is_drained))
            assert (problem(), problem("/readyz")) == ("it is drained" if is_drained else "", "")
        await asyncio.sleep(PERMIT_S + 1)  # the controllers are silent
        assert problem() == ""
        node.file = node.file._replace(state=NodeState.LEAVING)
        assert problem() == "it is being decommissioned"

    run_virtual(script())


def test_node_with_metrics_does_not_import_the_storage_engine() -> None:
    code = "import sys, raftkv.cli.tools.node, raftkv.node.metrics; print('rocksdict' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", code]) == b"False\n"


def node_at(folder: Path, port: int, first_port: int, metrics_port: int) -> Process:
    address = f"127.0.0.1:{port}"
    addresses = ["--listen", address, "--join", f"127.0.0.1:{first_port}"]
    return Process(str(port), ["node", *addresses, "--metrics-listen", f"127.0.0.1:{metrics_port}"], address, folder)


def test_busy_metrics_port_is_reported_before_the_directory_is_created(tmp_path: Path) -> None:
    base, port = free_base_port(), free_port()
    node = node_at(tmp_path, base, base, port)
    with socket.create_server(("127.0.0.1", port)):
        node.start()
        assert node.wait() == 1
    assert node.last_words().endswith(f"can't listen on 127.0.0.1:{port}: Address already in use (--metrics-listen)")
    assert not node.data_dir.exists()


@pytest.mark.cluster
@pytest.mark.release
def test_metrics_probes_and_health_follow_the_cluster(tmp_path: Path) -> None:
    base = free_base_port()
    first, second = (node_at(tmp_path, port, base, free_port()) for port in (base, base + 100))

    def health_has(text: str, code: int) -> bool:
        ran = run("raftkv", "health", "--listen", second.address)
        return ran.code == code and text in ran.out.decode() + ran.err

    try:
        for node in (first, second):
            node.start()
        wait_until(lambda: "is ready" in first.log() and "is ready" in second.log(), first.log)
        assert (fetch(first, "/livez"), fetch(first, "/targets")) == ((200, "ok\n"), (200, "[]\n"))
        assert fetch(first, "/readyz")[0] == fetch(first, "/servingz")[0] == 503
        assert health_has("run `raftkv-ctl init`", 5)

        arguments = ["init", "--replicas", "1", "--groups", "1", "--timeout", str(HANG_S)]
        init = run("raftkv-ctl", *arguments, RAFTKV_CONTROLLERS=first.address)
        assert init.code == 0, init.err
        wait_until(lambda: fetch(first, "/readyz") == (200, "ok\n"), first.log)
        wait_until(lambda: health_has("in contact with the controllers", 0), second.log)
        expected = [metric for metric in METRICS if "node" in metric.roles] + list(PROCESS_METRICS)
        assert {name for name, _ in scrape(first)} == {metric.name for metric in expected}

        found = json.loads(fetch(first, "/targets")[1])
        (target,) = (each["targets"][0] for each in found if each["labels"] == {"role": "controller", "gid": "0"})
        controller = Process("controller", ["--metrics-listen", target], target, tmp_path)
        wait_until(lambda: total([controller], "raftkv_nodes", state="up") == 2)
        wait_until(lambda: total([controller], "raftkv_group_missing_replicas") == 0)
        assert {name for name, _ in scrape(controller)} >= {m.name for m in METRICS if "reconciler" in m.roles}

        (directory,) = tmp_path.glob("*/shardkv-1-*")
        Path(f"{directory}.down").touch()
        (owner,) = (node for node in (first, second) if node.data_dir == directory.parent)
        wait_until(lambda: total([controller], "raftkv_group_missing_replicas", group="1") == 1)
        wait_until(lambda: scrape(owner)["raftkv_node_daemon_up", (("gid", "1"), ("role", "shardkv"))] == 0)
        wait_until(lambda: "keeps it stopped" in fetch(owner, "/readyz")[1])
        assert fetch(owner, "/servingz") == (200, "ok\n")

        first.popen.terminate()
        assert first.wait() == 0
        wait_until(lambda: health_has("no contact with the controllers", 5), second.log)
    finally:
        for node in (first, second):
            if node.running:
                node.popen.terminate()
                node.wait()


@pytest.mark.cluster
@pytest.mark.release
def test_drained_node_leaves_the_load_balancer_until_it_has_restarted(tmp_path: Path) -> None:
    port, hosts = free_base_port(), [f"127.0.0.{number}" for number in (1, 2, 3)]
    addresses = [f"{host}:{port}" for host in hosts]
    nodes = [
        Process(
            host,
            ["node", "--listen", address, "--join", ",".join(addresses), "--metrics-listen", metrics],
            address,
            tmp_path,
        )
        for host, address in zip(hosts, addresses, strict=True)
        for metrics in [f"{host}:{port + 100}"]
    ]
    drained = nodes[0]
    try:
        for node in nodes:
            node.start()
        for arguments in (["init", "--groups", "1"], ["drain", drained.address]):
            ran = run("raftkv-ctl", *arguments, "--timeout", str(HANG_S), RAFTKV_CONTROLLERS=",".join(addresses))
            assert ran.code == 0, ran.err
        wait_until(lambda: fetch(drained, "/servingz") == (503, "[-]serving failed: it is drained\n"), drained.log)
        wait_until(lambda: fetch(drained, "/readyz") == fetch(nodes[1], "/servingz") == (200, "ok\n"))
        drained.popen.terminate()
        assert drained.wait() == 0
        drained.start()
        wait_until(lambda: drained.log().count("is ready") > 1, drained.log)
        wait_until(lambda: fetch(drained, "/servingz") == (200, "ok\n"), drained.log)
    finally:
        for node in nodes:
            if node.running:
                node.popen.terminate()
                node.wait()
