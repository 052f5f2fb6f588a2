"""examples/transfer.js and examples/transfer.go apply a transfer exactly once, whatever happens to their first EXEC.

A proxy kills or pauses their daemon at that EXEC. A missing library is skipped, unless RAFTKV_REDIS_CLIENTS=required,
as in CI.
"""

import os
import select
import shutil
import signal
import socket
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from raftkv.machines.slots import shard_of
from tests.system.cluster import Cluster, running
from tests.system.resp import Resp, packed
from tests.waiting import HANG_S, wait_until

EXAMPLES = Path(__file__).parents[1] / "examples"
ENVIRONMENT = {**os.environ, "NODE_PATH": "/usr/share/nodejs", "GOPATH": "/usr/share/gocode", "GO111MODULE": "off"}
TRANSFERRED = (0, "transferred\n")
REPLIES = 5
"""Those to MULTI, three writes and EXEC."""


def require(probe, packages):
    """Skip unless the command `probe` succeeds; with RAFTKV_REDIS_CLIENTS=required, fail."""
    if not shutil.which(probe[0]) or subprocess.run(probe, env=ENVIRONMENT, check=False).returncode:
        reason = f"the library isn't installed: on Debian, install {packages}"
        (pytest.fail if os.environ.get("RAFTKV_REDIS_CLIENTS") == "required" else pytest.skip)(reason)


@pytest.fixture(scope="module", params=["node", "go"])
def program(request, tmp_path_factory):
    """The command that runs the example."""
    if request.param == "node":
        require(["node", "-e", "require('redis')"], "nodejs and node-redis")
        return ["node", EXAMPLES / "transfer.js"]
    require(["go", "list", "github.com/gomodule/redigo/redis"], "golang-go and golang-github-gomodule-redigo-dev")
    binary = tmp_path_factory.mktemp("go") / "transfer"
    subprocess.run(["go", "build", "-o", binary, EXAMPLES / "transfer.go"], env=ENVIRONMENT, check=True)
    return [binary]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("cluster"), controllers=1, coordinators=1, redis="plain")
    cluster.add_group(2, 1)
    with running(cluster):
        with cluster.admin() as admin:
            owners = admin.query().owners
        assert {owners[shard_of(key, len(owners))] for key in (b"alice", b"bob")} == {1, 2}
        yield cluster


@pytest.fixture
def kv(program, cluster):
    """A client of the healthy cluster, in which alice has 100 and no other key exists."""
    with cluster.client() as client:
        client.delete_prefix(all=True)
        client.put("alice", "100")
        yield client
    for node in cluster.groups[1]:
        if node.running:
            node.signal(signal.SIGCONT)
        else:
            node.start()
            node.wait_ready()


def balances(kv):
    return {key.decode(): found.text for key, found in kv.scan("") if not key.startswith(b"transfer:")}


def transfer(program, cluster, fault=None):
    """Transfer 10 through a proxy for each replica of group 1, the leader first. Return the exit code and the output.

    The proxy withholds the first MULTI … EXEC, and calls `fault(node, connection, request)` with its connection to the
    node. It then continues to relay.
    """
    leader = cluster.leader(1)

    def relay(client, node, upstream):
        nonlocal fault
        while ready := select.select([client, upstream.socket], [], [], HANG_S)[0]:
            if not (data := ready[0].recv(65536)):
                return
            if ready[0] is not client:
                client.sendall(data)
            elif fault and b"MULTI" in data:
                while not data.endswith(packed("EXEC")):
                    data += client.recv(65536) or pytest.fail("the program sent no EXEC")
                inject, fault = fault, None
                inject(node, upstream, data)
            else:
                upstream.send(data)

    with ExitStack() as stack:
        nodes = sorted(cluster.groups[1], key=lambda node: node is not leader)
        proxies = {stack.enter_context(socket.create_server(("127.0.0.1", 0))): node for node in nodes}
        urls = [f"redis://127.0.0.1:{proxy.getsockname()[1]}" for proxy in proxies]
        process = stack.enter_context(
            subprocess.Popen([*program, "order-1", "10", *urls], env=ENVIRONMENT, stdout=subprocess.PIPE, text=True)
        )
        stack.callback(process.kill)

        def serve():
            for proxy in select.select(proxies, [], [], 0)[0]:
                with (
                    proxy.accept()[0] as client,
                    suppress(ConnectionError),
                    Resp(proxies[proxy].redis_port) as upstream,
                ):
                    relay(client, proxies[proxy], upstream)
            return process.poll() is not None

        wait_until(serve)
        assert fault is None, "the program sent no transaction"
        return process.returncode, process.stdout.read()


def test_transfer_is_not_repeated_if_the_leader_dies_after_the_commit(program, cluster, kv):
    def lose_reply(node, connection, request):
        connection.send(request)
        for _ in range(REPLIES):
            connection.reply()
        node.kill()

    assert transfer(program, cluster, lose_reply) == TRANSFERRED
    assert balances(kv) == {"alice": "90", "bob": "10"}
    assert transfer(program, cluster) == TRANSFERRED  # a second run with the same ID
    assert balances(kv) == {"alice": "90", "bob": "10"}


@pytest.mark.release
def test_hung_leader_is_skipped_and_its_late_exec_has_no_effect(program, cluster, kv):
    held = []

    def hang(node, connection, request):
        node.signal(signal.SIGSTOP)
        connection.send(request)
        held.extend([node, stack.enter_context(connection.socket.dup())])  # keeps the connection open

    with ExitStack() as stack:
        assert transfer(program, cluster, hang) == TRANSFERRED
        kv.put("alice", "50")  # which a late EXEC would overwrite
        node, connection = held
        node.signal(signal.SIGCONT)
        with connection.makefile("rb") as replies:
            *queued, reply = (replies.readline() for _ in range(REPLIES))
    assert queued == [b"+OK\r\n"] + [b"+QUEUED\r\n"] * 3
    assert reply.startswith((b"*-1", b"-")), reply
    assert balances(kv) == {"alice": "50", "bob": "10"}


def test_conflict_is_retried_with_the_new_balance(program, cluster, kv):
    def withdraw(node, connection, request):
        kv.put("alice", "9")
        connection.send(request)

    assert transfer(program, cluster, withdraw) == (1, "insufficient funds\n")
    assert balances(kv) == {"alice": "9"}


def test_bad_balance_is_an_error_and_nothing_is_written(program, cluster, kv):
    kv.put("bob", "text")
    assert transfer(program, cluster) == (2, "")
    assert balances(kv) == {"alice": "100", "bob": "text"}
