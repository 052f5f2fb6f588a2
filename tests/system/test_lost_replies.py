"""A write that loses the reply to its first attempt, on the fast path, applies exactly once.

The client is a program that runs the blocking SDK or `raftkv-kv`. It discards the reply to its write, prints it, and
waits until the test has killed the leader or moved the shard. Then it sees a broken connection.
"""

from __future__ import annotations

import json
import select
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from raftkv.machines.slots import shard_of
from tests.cli.clusters import clean_environment
from tests.system.cluster import Cluster, running
from tests.waiting import HANG_S, wait_until

CLIENT = """
import json, sys
from msgpack import unpackb
from raftkv.client.rpc import direct

kind, command, key, is_ablated, timeout_s = json.loads(sys.argv[1])
direct.DIAL_TIMEOUT_S = direct.READ_ATTEMPT_S = direct.WRITE_ATTEMPT_S = timeout_s  # a slow machine changes nothing
send = direct.FirstAttempt.send

def send_and_lose_reply(first, link, *args):
    body = send(first, link, *args)
    if body is None or first.key != key.encode():
        return body
    print(json.dumps({"lost": body[1], "address": link.address}), flush=True)
    sys.stdin.readline()
    first.reply, first.failure = None, ConnectionResetError("reset by the test")
    if is_ablated:
        first.command[3] += 1  # the retry gets a new sequence number
    return None

direct.FirstAttempt.send = send_and_lose_reply
if kind == "command":
    from raftkv.cli.main import raftkv_kv
    sys.argv[1:] = [command, key, "1", "-o", "json"]
    raftkv_kv()
else:
    import raftkv
    with raftkv.connect(timeout_s=timeout_s) as kv:
        kv.get(key + "-other")  # in the same shard: the client learns the map and the leader
        print(json.dumps({"value": kv.incr(key)} if command == "incr" else {"version": kv.append(key, "1")}))
"""
SHARDS = 4
CASES = [
    (kind, command, is_ablated)
    for kind in ("sdk", "command")
    for command, is_ablated in (("append", False), ("incr", False), ("incr", True))
]
"""An ablated client retries with a new sequence number. It shows that the test notices a write that applies twice."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    made = Cluster(tmp_path_factory.mktemp("lost-replies"), replicas=3, controllers=1, shards=SHARDS)
    made.add_group(2, 1)
    with running(made):
        yield made


def lose_reply(stack: ExitStack, cluster: Cluster, arguments: list[object]) -> tuple[subprocess.Popen[str], Any]:
    """Start a client. Return it, and the first line that it prints."""
    client = stack.enter_context(
        subprocess.Popen(
            [sys.executable, "-c", CLIENT, json.dumps([*arguments, HANG_S])],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=clean_environment(RAFTKV_CONTROLLERS=cluster.addresses, RAFTKV_TIMEOUT=str(10 * HANG_S)),
        )
    )
    stack.callback(client.kill)
    assert client.stdout is not None and select.select([client.stdout], [], [], HANG_S)[0]
    return client, json.loads(client.stdout.readline())


def check_all_cases(cluster: Cluster, name: str, fault: Callable[[int, str], None]) -> None:
    """Let one write of each case lose its reply, call `fault(shard, address of the last one)`, and let them retry."""
    tag = cluster.key_of(1).decode()
    with ExitStack() as stack, cluster.client() as kv:
        waiting = []
        for kind, command, is_ablated in CASES:
            for run in range(20):  # an election may take a write off the fast path
                key = f"{{{tag}}}{name}-{kind}-{command}-{is_ablated}-{run}"
                client, said = lose_reply(stack, cluster, [kind, command, key, is_ablated])
                if "lost" in said:
                    break
            assert "lost" in said, f"the {kind} never took the fast path"
            applied = kv.get(key)
            assert applied is not None and applied.value == b"1", "the first attempt has applied"
            assert said["lost"] == (1 if command == "incr" else applied.version)
            waiting.append((client, key, said["lost"], applied))

        fault(shard_of(tag.encode(), SHARDS), said["address"])

        for (_, command, is_ablated), (client, key, lost, applied) in zip(CASES, waiting, strict=True):
            output, _ = client.communicate("\n", HANG_S)
            assert client.returncode == 0, key
            result, found = json.loads(output)["value" if command == "incr" else "version"], kv.get(key)
            if is_ablated:
                assert found is not None and found.value == b"2" and result != lost, key
            else:
                assert (found, result) == (applied, lost), key


@pytest.mark.release
def test_with_the_leader_killed(cluster: Cluster) -> None:
    def kill(shard: int, address: str) -> None:
        next(process for process in cluster.groups[1] if process.address == address).kill()

    check_all_cases(cluster, "killed", kill)
    for process in cluster.groups[1]:
        if not process.running:
            process.start()
            process.wait_ready()


@pytest.mark.release
def test_with_the_shard_moved(cluster: Cluster) -> None:
    def move(shard: int, address: str) -> None:
        with cluster.admin() as admin:
            admin.move(shard, 2)
        wait_until(lambda: [shard, "serving"] in cluster.leader(2).status()["shards"])

    check_all_cases(cluster, "moved", move)
