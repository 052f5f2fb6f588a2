"""Five real nodes with TLS and one group, so that some have no `shardkv` replica: Redis clients, and `drain`."""

from __future__ import annotations

import json
import os
import signal
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import redis

from raftkv.cli.ctl.nodes.report import members
from raftkv.client.kv import RaftKV
from raftkv.kubernetes import nodes as hook
from raftkv.kubernetes.api import Pod
from raftkv.protocol.addresses import parse_address
from raftkv.protocol.limits import LOGIN_TIMEOUT_S
from raftkv.protocol.node_records import NODE_PORTS, SHARDKV
from raftkv.protocol.replies.nodes import DECOMMISSIONED, DECOMMISSIONED_EMPTY
from raftkv.protocol.tls import client_context
from tests.cli.clusters import run
from tests.nodes.cluster import Node, NodeCluster, loopback_addresses, start, summary_of, supervised
from tests.nodes.drill import variables
from tests.nodes.load import Load
from tests.ports import free_port
from tests.waiting import HANG_S, wait_until

pytestmark = [pytest.mark.release, pytest.mark.cluster, pytest.mark.timeout(1200)]


def redis_address(node: Node) -> tuple[str, int]:
    host, port = parse_address(node.address)
    return host, port + NODE_PORTS


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeCluster]:
    cluster = NodeCluster(tmp_path_factory.mktemp("cluster"), loopback_addresses(5, 31), ["--election-timeout", "2"])
    pki = cluster.folder / "pki"
    hosts = ",".join(node.host for node in cluster.nodes)
    assert run("raftkv", "secure", str(pki), "--hosts", hosts, "--clients", "billing").code == 0
    for node in cluster.nodes:
        folder = pki / "hosts" / node.host
        node.environment = variables((folder / "daemon.env").read_text().replace("/etc/raftkv/secure", str(folder)))
        node.arguments += ["--redis-listen", "{}:{}".format(*redis_address(node))]
    cluster.environment |= variables((pki / "admin.env").read_text())
    cluster.login = {"ssl": client_context(None, None, str(pki / "ca.pem")), "cluster_key": pki / "cluster.key"}
    with supervised(cluster):
        start(*cluster.nodes)
        cluster.ctl("init", "--if-needed", "--groups", "1", "--shards", "4")
        cluster.ctl("repair", "off")
        cluster.secret = cluster.ctl("secret", "app").strip()
        cluster.ctl("allow", "app", "write")
        cluster.ctl("allow", "app", "admin")
        cluster.wait_redundant()
        yield cluster


def connect(cluster: NodeCluster, node: Node, **login: str) -> redis.Redis:
    """Wait until the node serves. The client checks that the certificate is that of this node."""
    tls = {"ssl": True, "ssl_ca_certs": str(cluster.folder / "pki/ca.pem"), "ssl_check_hostname": True}
    login = login or {"username": "app", "password": cluster.secret}

    def connected() -> redis.Redis | None:
        with suppress(redis.RedisError):
            client = redis.Redis(*redis_address(node), socket_timeout=HANG_S, **tls, **login)
            return client if client.ping() else None

    return wait_until(connected, node.recent_log)


def forwarder(cluster: NodeCluster) -> Node:
    overview = cluster.wait_redundant()
    return next(
        node
        for node in cluster.nodes
        if all(each.group.role != SHARDKV for each in members(summary_of(node, overview)))
    )


def test_init_if_needed_changes_nothing(cluster: NodeCluster) -> None:
    before = cluster.wait_redundant()
    ran = cluster.run("raftkv-ctl", "init", "--if-needed", "--groups", "2")
    assert (ran.code, cluster.overview().revision) == (0, before.revision) and "nothing was changed" in ran.err


def test_every_node_serves_redis_clients(cluster: NodeCluster) -> None:
    value = bytes(range(256)) * 4_000
    for node in cluster.nodes:
        with connect(cluster, node) as client:
            assert client.set("large", value)
            pipeline = client.pipeline(transaction=False)
            for _ in range(30):
                pipeline.get("large")
            assert pipeline.execute() == [value] * 30


def test_forwarded_client_has_its_own_address_and_login(cluster: NodeCluster) -> None:
    node = forwarder(cluster)
    with connect(cluster, node) as client:
        assert client.client_info()["laddr"] == "{}:{}".format(*redis_address(node))
    # The node's own certificate must not become the login of a client that has none.
    cluster.ctl("secret", node.host, "--certificate")
    cluster.ctl("allow", node.host, "write")
    with pytest.raises(redis.AuthenticationError):
        redis.Redis(*redis_address(node), ssl=True, ssl_ca_certs=str(cluster.folder / "pki/ca.pem")).get("k")
    cluster.ctl("secret", "billing", "--certificate")
    cluster.ctl("allow", "billing", "write", "billing/")
    folder = cluster.folder / "pki/clients/billing"
    with connect(cluster, node, ssl_certfile=str(folder / "tls.pem"), ssl_keyfile=str(folder / "tls.key")) as client:
        assert client.set("billing/1", "v")
        with pytest.raises(redis.exceptions.NoPermissionError):
            client.set("other", "v")


def test_job_is_requeued_if_the_forwarding_node_dies_with_it(cluster: NodeCluster) -> None:
    node = forwarder(cluster)
    direct = next(each for each in cluster.nodes if list(each.data_dir.glob("shardkv-*")))
    with connect(cluster, node) as worker, connect(cluster, direct) as producer:
        producer.rpush("jobs", "first")
        assert worker.blpop("jobs") == (b"jobs", b"first")
        connection = worker.connection_pool.get_connection()
        connection.send_command("BLPOP", "jobs", 0)
        wait_until(lambda: any("b" in each["flags"] for each in worker.client_list()))
        os.kill(node.pid, signal.SIGSTOP)
        producer.rpush("jobs", "second")
        wait_until(lambda: not producer.llen("jobs"))
        node.kill_all()
        wait_until(lambda: producer.lrange("jobs", 0, -1) == [b"second"])
    start(node)


def test_forwarded_client_may_finish_its_handshake_late(cluster: NodeCluster) -> None:
    node, folder = forwarder(cluster), cluster.folder / "pki/clients/billing"
    context = client_context(str(folder / "tls.pem"), str(folder / "tls.key"), str(folder / "ca.pem"))
    cluster.ctl("secret", "billing", "--certificate")
    cluster.ctl("allow", "billing", "write", "billing/")
    with connect(cluster, node) as client, socket.create_connection(redis_address(node), HANG_S) as plain:
        time.sleep(LOGIN_TIMEOUT_S + 0.5)
        with context.wrap_socket(plain, server_hostname=node.host) as secured:
            secured.sendall(b"SET billing/late v\r\n")
            assert secured.recv(100) == b"+OK\r\n"
        assert client.get("billing/late") == b"v"


def test_taken_redis_port_is_reported_until_it_is_free(cluster: NodeCluster) -> None:
    node = forwarder(cluster)
    assert node.terminate() == 0
    with socket.create_server(redis_address(node)):
        start(node)
        cause = "can't listen on {}:{} for Redis clients: Address already in use".format(*redis_address(node))
        wait_until(lambda: cause in cluster.ctl("nodes"))
        wait_until(lambda: cause in cluster.run("raftkv-ctl", "status", "--strict").out.decode())
    connect(cluster, node).close()
    wait_until(lambda: cause not in cluster.ctl("nodes"))


def test_drain_times_out_while_a_group_needs_the_node(cluster: NodeCluster) -> None:
    overview = cluster.wait_redundant()
    down, needed, _ = (
        node
        for node in cluster.nodes
        if any(each.group.role == SHARDKV for each in summary_of(node, overview).replicas)
    )
    [directory] = down.data_dir.glob("shardkv-1-*")
    hold = directory.with_suffix(".down")
    hold.touch()
    try:
        wait_until(lambda: "keeps it stopped" in cluster.run("raftkv-ctl", "status").out.decode())

        def is_refused() -> bool:
            ran = cluster.run("raftkv-ctl", "--timeout", "3", "drain", needed.address)
            assert ran.code == 3 and "must not be stopped yet" in ran.err, ran
            return "group 1 would lose its majority" in ran.err

        wait_until(is_refused)
    finally:
        hold.unlink()


def test_all_nodes_drain_and_restart_at_once_under_load(cluster: NodeCluster) -> None:
    def restart(node: Node) -> None:
        reply = json.loads(cluster.ctl("--timeout", str(4 * HANG_S), "drain", node.address, "-o", "json"))
        assert reply["permit_s"] == 60
        print(f"{node.address} may stop after {time.monotonic() - start_s:.1f} s")
        assert node.terminate() == 0
        start(node)

    def client(reads: str) -> RaftKV:
        login = {"ssl": cluster.login["ssl"], "user": "app", "password": cluster.secret}
        return RaftKV(cluster.join, timeout_s=HANG_S / 2, reads=reads, **login)

    cluster.wait_redundant()
    directories, load = cluster.directories(), Load(client)
    redis_clients = [connect(cluster, node) for node in cluster.nodes]
    with load.running(), load.step("drain and restart all", is_planned=True), ThreadPoolExecutor(5) as pool:
        start_s = time.monotonic()
        list(pool.map(restart, cluster.nodes))
        cluster.wait_redundant()
    assert cluster.directories() == directories

    def has_reconnected(client: redis.Redis) -> bool:
        with suppress(redis.RedisError):
            return client.set("after", "restart")
        return False

    for each in redis_clients:
        wait_until(lambda each=each: has_reconnected(each))


def test_decommissioned_node_says_whether_it_holds_data(cluster: NodeCluster, monkeypatch) -> None:
    """The Helm chart's hook deletes a volume on this answer."""
    node, port = cluster.nodes[-1], free_port()
    cluster.ctl("--timeout", str(4 * HANG_S), "drain", node.address)
    assert node.terminate() == 0
    node.arguments += ["--metrics-listen", f"{node.host}:{port}"]
    start(node)
    monkeypatch.setattr(hook, "METRICS_PORT", port)
    pod, probes, kept = Pod("kv-4", ip=node.host), hook.Nodes("unused"), node.data_dir / "shardkv-9-99.damaged"
    for directory in (kept, node.data_dir / "lost+found"):
        directory.mkdir()
    cluster.wait_redundant()
    cluster.ctl("decommission", node.address)
    assert wait_until(lambda: DECOMMISSIONED in (answer := probes.why_unready(pod)) and answer) == DECOMMISSIONED
    wait_until(lambda: "it is decommissioned; stop it" in node.log())
    assert probes.why_unready(pod) == DECOMMISSIONED
    probes.drain(pod)  # needs no controller
    kept.rmdir()
    wait_until(lambda: probes.why_unready(pod) == DECOMMISSIONED_EMPTY)
