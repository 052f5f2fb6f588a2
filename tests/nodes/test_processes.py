"""A node as a process: signals, its Redis port, its idle cost, and an `init` that is interrupted."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import redis

from raftkv.node.launcher import SUPERVISION_VARIABLE
from raftkv.protocol.addresses import parse_address
from raftkv.protocol.node_records import FIRST_ASSIGNMENT, NODE_PORTS
from tests.cli.clusters import BIN, clean_environment
from tests.nodes.cluster import Node, NodeCluster, loopback_addresses, start, supervised
from tests.waiting import HANG_S, sockets_of, wait_until

pytestmark = pytest.mark.cluster

IDLE_S = 10
RESIDENT_BYTES_MAX = 60_000_000


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeCluster]:
    """One node with a controller, a coordinator and two shard groups."""
    [address] = loopback_addresses(1, 21)
    host, port = parse_address(address)
    options = ["--redis-listen", f"{host}:{port + NODE_PORTS}"]
    with supervised(NodeCluster(tmp_path_factory.mktemp("cluster"), [address], options)) as cluster:
        start(*cluster.nodes)
        cluster.ctl("init", "--replicas", "1", "--groups", "2", "--shards", "4")
        assert cluster.run("raftkv-kv", "put", "k", "v").code == 0
        yield cluster


@pytest.fixture
def node(cluster: NodeCluster) -> Node:
    """The cluster's node, running, with its data."""
    [node] = cluster.nodes
    if not node.running:
        start(node)
    cluster.wait_balanced()
    assert cluster.run("raftkv-kv", "get", "k").out == b"v\n"
    return node


def test_idle_node_is_small_and_rarely_wakes(node: Node) -> None:
    """CPU time depends on the machine, so it is only printed. A slower machine doesn't wake the node more often."""

    def usage() -> tuple[float, int, int]:
        run_ns = sum(int(path.read_text().split()[0]) for path in Path(f"/proc/{node.pid}").glob("task/*/schedstat"))
        status = dict(line.split(":", 1) for line in Path(f"/proc/{node.pid}/status").read_text().splitlines())
        return time.monotonic(), run_ns, int(status["voluntary_ctxt_switches"])

    before = usage()
    time.sleep(IDLE_S)
    took_s, run_ns, wakeups = (new - old for new, old in zip(usage(), before, strict=True))
    resident_bytes = node.resident_bytes()
    print(f"{resident_bytes / 1e6:.1f} MB, {run_ns / took_s / 1e9:.2%} of a core, {wakeups / took_s:.1f} wakeups/s")
    assert resident_bytes < RESIDENT_BYTES_MAX
    assert wakeups / took_s < 50


def test_unknown_file_is_listed_even_if_its_name_is_not_utf8(cluster: NodeCluster, node: Node) -> None:
    stray = node.data_dir / os.fsdecode(b"caf\xe9")
    stray.touch()
    wait_until(lambda: "keeps caf" in cluster.ctl("nodes"))
    stray.unlink()


def test_redis_port_passes_to_another_daemon_when_its_holder_is_killed(cluster: NodeCluster, node: Node) -> None:
    host, port = parse_address(node.address)

    def connected() -> redis.Redis | None:
        with suppress(redis.ConnectionError):
            return redis.Redis(host, port + NODE_PORTS, socket_timeout=HANG_S, single_connection_client=True)

    with wait_until(connected) as client:
        assert client.mset({f"r{number}": number for number in range(10)})
        client_port = client.connection._sock.getsockname()[1]
        [(holder, command)] = [
            (pid, command)
            for pid, command in node.processes().items()
            if client_port in (each.remote_port for each in sockets_of(pid))
        ]
    down = Path(command[command.index("--data-dir") + 1] + ".down")
    os.kill(holder, signal.SIGKILL)
    down.touch()
    try:
        wait_until(lambda: "keeps it stopped" in node.recent_log() and holder not in node.processes())
        with wait_until(connected) as client:
            assert client.ping()
            down.unlink()
            assert cluster.run("raftkv-kv", "count", "r").out == b"10\n"
            assert client.mget(f"r{number}" for number in range(10)) == [b"%d" % number for number in range(10)]
    finally:
        down.unlink(missing_ok=True)


def test_daemons_stop_gracefully_when_their_node_is_killed(node: Node) -> None:
    node.kill()
    wait_until(lambda: not node.processes(), lambda: str(node.processes()))
    assert node.recent_log().count(": stopped\n") >= 4


@pytest.mark.parametrize(
    ("send", "number"), [(os.kill, signal.SIGTERM), (os.killpg, signal.SIGINT)], ids=["SIGTERM", "Ctrl-C"]
)
def test_signal_stops_the_daemons_and_then_the_node(node: Node, send, number: signal.Signals) -> None:
    send(node.pid, number)
    assert node.wait() == 0
    assert node.processes() == {}
    log = node.recent_log()
    assert log.count(": stopped\n") == 5 and log.endswith(f"node {node.address}: stopped\n")
    assert "will be restarted" not in log


def test_ctrl_c_while_the_daemons_start_is_clean(node: Node) -> None:
    assert node.terminate() == 0
    node.start()
    wait_until(lambda: len(node.processes()) >= 5)
    os.killpg(node.pid, signal.SIGINT)
    assert node.wait() == 0
    assert node.processes() == {}
    assert "Traceback" not in node.recent_log() and "will be restarted" not in node.recent_log()


@pytest.mark.parametrize(("variables", "code"), [({}, 130), ({SUPERVISION_VARIABLE: "90"}, 0)])
def test_starting_daemon_leaves_ctrl_c_to_its_node(variables: dict[str, str], code: int) -> None:
    program = """if True:
        import os, signal, sys
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
        os.kill(os.getpid(), signal.SIGINT)
        os.execv(sys.executable, [sys.executable, "-m", "raftkv", "shardkv", "--help"])
    """
    ran = subprocess.run([sys.executable, "-c", program], env=os.environ | variables, capture_output=True, check=False)
    assert ran.returncode == code


def test_drain_refuses_to_stop_the_only_replica(cluster: NodeCluster, node: Node) -> None:
    ran = cluster.run("raftkv-ctl", "drain", node.address)
    assert ran.code == 3 and "each group has only one replica" in ran.err, ran


def test_first_process_reaps_orphans_and_passes_on_signals() -> None:
    program = """if True:
        import os, signal, subprocess, sys, time
        from raftkv.node.init_process import fork_if_first
        fork_if_first()
        orphan = int(subprocess.check_output("sleep 0 > /dev/null & echo $!", shell=True))
        while os.path.exists(f"/proc/{orphan}"):
            time.sleep(0.01)
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
        os.kill(1, signal.SIGTERM)
        time.sleep(3600)
    """
    unshare = ["unshare", "--map-root-user", "--pid", "--fork", "--kill-child", "--mount-proc"]
    if subprocess.run([*unshare, "true"], capture_output=True, check=False).returncode:
        pytest.skip("no PID namespace can be created")
    assert subprocess.run([*unshare, sys.executable, "-c", program], timeout=HANG_S, check=False).returncode == 7


@pytest.mark.release
def test_interrupted_init_resumes(tmp_path: Path) -> None:
    with supervised(NodeCluster(tmp_path, loopback_addresses(3))) as cluster:
        first, *others = cluster.nodes
        start(first, *others)
        holds = [node.data_dir / f"controller-0-{number}.down" for node in others for number in range(FIRST_ASSIGNMENT)]
        for path in holds:
            path.touch()
        command, environment = [BIN / "raftkv-ctl", "init", "--shards", "4"], clean_environment(**cluster.environment)
        with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True) as init:
            try:
                wait_until(first.directories, first.log)
            finally:
                init.send_signal(signal.SIGINT)
            assert "run the same command again to resume" in init.communicate()[1]
        for path in holds:
            path.unlink()
        other = cluster.run("raftkv-ctl", "init", "--shards", "8")
        assert other.code == 1 and "--shards 4; repeat that command" in other.err, other
        cluster.ctl("init", "--shards", "4")
        assert cluster.run("raftkv-kv", "put", "k", "v").code == 0
