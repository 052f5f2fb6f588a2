"""Clients of earlier releases, which know nothing of nodes, work against a cluster of them."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from raftkv.cli.commands.admin.nodes.report import members
from tests.compatibility.old_release import COMMITS, old_command, old_environment
from tests.nodes.cluster import NodeCluster, loopback_addresses, start, summary_of, supervised
from tests.waiting import wait_until

pytestmark = pytest.mark.cluster

CLIENT = """
import sys
from raftkv.client.sync import SyncRaftKV

name, address = sys.argv[1].encode(), sys.argv[2]
keys = [b"%b-%d" % (name, number) for number in range(12)]
with SyncRaftKV([address], timeout_s=60) as kv:
    for line in sys.stdin:
        word = line.strip().encode()
        kv.put(name, word)
        kv.run_transaction(lambda txn: [txn.append(key, word) for key in keys])
        print(*{kv.get(key).value.decode() for key in keys}, kv.get(name).value.decode(), flush=True)
"""
"""For each line of input: a put, a transaction over all groups, and reads of both."""


def typed(version: str, addresses: list[str], *words: str) -> subprocess.CompletedProcess[str]:
    environment = old_environment(version) | {"RAFTKV_CONTROLLERS": ",".join(addresses), "RAFTKV_TIMEOUT": "60"}
    return subprocess.run(old_command(*words), env=environment, capture_output=True, text=True, check=False)


def wait_healthy(version: str, addresses: list[str]) -> None:
    status = partial(typed, version, addresses, "ctl", "status")
    wait_until(lambda: status().returncode == 0, lambda: status().stdout)


def answers(clients: list[subprocess.Popen[str]], word: str) -> set[str]:
    for client in clients:
        print(word, file=client.stdin, flush=True)
    return {client.stdout.readline() for client in clients}


@pytest.mark.release
def test_old_clients_follow_a_redirecting_node_and_moved_replicas(tmp_path: Path) -> None:
    cluster = NodeCluster(tmp_path, loopback_addresses(4), ["--election-timeout", "1"])
    with supervised(cluster), ExitStack() as stack:
        first, *_, added = cluster.nodes
        start(*cluster.nodes)
        cluster.ctl("init", "--groups", "2", "--shards", "4")
        cluster.ctl("repair", "off")
        assert "controller" not in {each.group.role for each in members(summary_of(added, cluster.wait_redundant()))}
        clients = []
        for version in COMMITS:
            assert typed(version, [added.address], "kv", "put", "k", version).returncode == 0
            assert typed(version, cluster.join, "kv", "get", "k").stdout == f"{version}\n"
            wait_healthy(version, cluster.join)
            for address in (first.address, added.address):
                command = [sys.executable, "-c", CLIENT, f"{version}@{address}", address]
                pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
                clients.append(subprocess.Popen(command, env=old_environment(version), text=True, **pipes))
                stack.enter_context(clients[-1])
                stack.callback(clients[-1].kill)
        assert answers(clients, "a") == {"a a\n"}

        cluster.ctl("decommission", first.address)
        assert answers(clients, "b") == {"ab b\n"}
        for version in COMMITS:
            assert typed(version, [first.address], "kv", "get", "k").stdout == f"{max(COMMITS)}\n"
            # The `status` of 0.1.0 takes every address for a controller's. Later ones need only one controller.
            wait_healthy(version, cluster.join[1:] if version == "0.1.0" else cluster.join[:2])
        assert first.terminate() == 0
        assert answers(clients, "c") == {"abc c\n"}
