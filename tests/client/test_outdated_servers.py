"""Clients skip a server whose release is below the floor, and say so if no other one serves."""

import pickle
import subprocess
import sys
from contextlib import closing
from dataclasses import replace

import pytest

from raftkv.client.admin.controllers import Controllers
from raftkv.client.admin.status import Poller
from raftkv.client.blocking.clients import SyncRaftKV
from raftkv.protocol.cluster_versions import FLOOR
from raftkv.protocol.errors import HandshakeRefused, Timeout
from raftkv.protocol.messages import Verb
from tests.client.fakes import client, key_of, with_cluster
from tests.client.served import Served
from tests.virtual import now
from tests.waiting import HANG_S

TOO_OLD = r"127\.0\.0\.1:\d+ runs release 0\.5\.0, which is too old; .* 0\.6\.0 .*see `raftkv manual upgrades`"


def outdate(*servers):
    for server in servers:
        server.hello = replace(server.hello, cluster_version=4, highest=4, release="0.5.0")


@pytest.fixture
def served():
    served = Served()
    yield served
    served.stop()


@pytest.mark.parametrize("gid", [0, 1])
def test_outdated_group_is_reported_at_once_and_gets_no_request(gid):
    async def run(cluster):
        servers = cluster.groups[gid] if gid else cluster.controllers
        outdate(*servers)
        async with client(cluster) as kv:
            started = now()
            with pytest.raises(HandshakeRefused, match=TOO_OLD) as raised:
                await kv.put(key_of(1), b"v")
            assert now() - started < 1
        assert not any(server.requests for server in servers)
        assert str(pickle.loads(pickle.dumps(raised.value))) == str(raised.value)

    with_cluster(run)


@pytest.mark.parametrize("old", range(3))
def test_one_outdated_replica_is_skipped(old):
    async def run(cluster):
        for gid, servers in ((0, cluster.controllers), (1, cluster.groups[1])):
            outdate(servers[old])
            cluster.leaders[gid] = servers[old - 1]
        async with client(cluster) as kv:
            assert await kv.put(key_of(1), b"v") == 1

    with_cluster(run)


def test_timeout_names_the_outdated_replicas_if_the_others_are_down():
    async def run(cluster):
        outdate(*cluster.controllers)
        cluster.controllers[1].stop()
        async with client(cluster) as kv:
            with pytest.raises(Timeout, match=r"\(release 0\.5\.0 is too old; see `raftkv manual upgrades`\)"):
                await kv.get(b"k")

    with_cluster(run)


def test_poll_records_an_outdated_replica_and_accepts_one_of_the_floors_release():
    async def run(cluster):
        old, accepted, _ = cluster.controllers
        outdate(old)
        accepted.hello = replace(accepted.hello, cluster_version=4, highest=FLOOR.number, release=FLOOR.release)
        async with Controllers(cluster.addresses) as controllers:
            poller = Poller(controllers.status_of, None)
            answers = await poller.poll(cluster.addresses)
        assert [address for address, answer in answers.items() if not answer] == [old.address]
        assert str(poller.handshake_errors[old.address]).startswith(f"{old.address} runs release 0.5.0")

    with_cluster(run)


def test_blocking_client_sends_nothing_to_an_outdated_group(served):
    outdate(*served.cluster.groups[1])
    with closing(SyncRaftKV(served.cluster.addresses, timeout_s=HANG_S)) as kv:
        kv.put(key_of(2), b"v")  # the next requests take the fast path
        for request in (lambda: kv.put(key_of(1), b"v"), lambda: kv.get(key_of(1))):
            with pytest.raises(HandshakeRefused, match=TOO_OLD):
                request()
    assert not any(server.requests for server in served.cluster.groups[1])


@pytest.mark.long
@pytest.mark.parametrize("gid", [0, 1])
@pytest.mark.parametrize("words", [["get"], ["put", "v"]], ids=["get", "put"])
def test_one_shot_command_sends_only_reads_in_its_hello_and_ignores_outdated_replies(served, gid, words):
    cluster, (name, *value) = served.cluster, words
    cluster.data[key_of(1)] = (b"old", 1)
    outdate(*(cluster.groups[gid] if gid else cluster.controllers))
    options = ["--controllers", ",".join(cluster.addresses), "--timeout", f"{HANG_S}s"]
    command = [sys.executable, "-m", "raftkv", "kv", *options, name, key_of(1).decode(), *value]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode and not ended.stdout and "runs release 0.5.0, which is too old" in ended.stderr
    assert not cluster.asked(Verb.WRITE)
