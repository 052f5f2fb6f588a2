"""A node's Redis address stays open while it passes between the node and its daemons."""

from __future__ import annotations

import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from raftkv.protocol.addresses import parse_address
from raftkv.protocol.node_records import NODE_PORTS
from tests.nodes.cluster import Node, NodeCluster, loopback_addresses, start, supervised
from tests.waiting import HANG_S, sockets_of, wait_until

pytestmark = pytest.mark.cluster


def redis_address(node: Node) -> tuple[str, int]:
    host, port = parse_address(node.address)
    return host, port + NODE_PORTS


def server_of(node: Node) -> str | None:
    """Return who serves a new client; None if it is told to retry, or is disconnected by a handover."""
    with socket.create_connection(redis_address(node), HANG_S) as client, suppress(ConnectionResetError):
        client.sendall(b"PING\r\n")
        if client.recv(200) == b"+PONG\r\n":
            port = client.getsockname()[1]
            return "node" if port in (each.remote_port for each in sockets_of(node.pid)) else "daemon"
    return None


def is_open(node: Node) -> bool:
    with suppress(ConnectionRefusedError):
        return server_of(node) is not None
    return False


def test_no_client_is_refused_while_a_daemon_comes_and_goes(tmp_path: Path) -> None:
    cluster = NodeCluster(tmp_path, loopback_addresses(2, 51))
    for node in cluster.nodes:
        node.arguments += ["--redis-listen", "{}:{}".format(*redis_address(node))]
    is_done = threading.Event()

    def keep_connecting(node: Node) -> None:
        while not is_done.wait(0.02):
            server_of(node)

    def wait_for_servers(*expected: str) -> None:
        wait_until(lambda: sorted(str(server_of(node)) for node in cluster.nodes) == list(expected))

    with supervised(cluster), ThreadPoolExecutor(2) as pool:
        start(*cluster.nodes)
        assert not any(map(is_open, cluster.nodes))
        cluster.ctl("init", "--replicas", "1", "--groups", "1", "--shards", "4")
        wait_until(lambda: all(map(is_open, cluster.nodes)))
        clients = [pool.submit(keep_connecting, node) for node in cluster.nodes]
        try:
            wait_for_servers("daemon", "node")
            cluster.ctl("scale", "2")
            wait_for_servers("daemon", "daemon")
            cluster.ctl("scale", "1")
            wait_for_servers("daemon", "node")
        finally:
            is_done.set()
        for each in clients:
            each.result()
