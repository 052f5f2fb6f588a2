"""The pool's dials to simulated daemons: slow handshakes, partitions, load balancers and aliases."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from raftkv.client.rpc.pool import SHORT_DIALS, Pool
from raftkv.protocol.errors import ConnectFailed
from raftkv.protocol.limits import CONNECT_TIMEOUT_S, DIAL_TIMEOUT_S, HELLO_TIMEOUT_S, PEER_UNACKED_TIMEOUT_MS
from raftkv.protocol.transport.connection import KEEPALIVE_PROBE_S
from raftkv.sim.network import SimTransport
from tests.acceptance.kv_rig import Clerk, Rig

NOTICED_S = 2 * CONNECT_TIMEOUT_S + PEER_UNACKED_TIMEOUT_MS / 1000


@pytest.fixture
def rig() -> Iterator[Rig]:
    with Rig(3, 0) as made:
        yield made


def connections_of(clerk: Clerk) -> list[SimTransport]:
    return [each for each in clerk.rig.network.connections() if each.interface.host == clerk.host]


def stall(clerk: Clerk, pool: Pool, address: str) -> None:
    """A caller waits no longer for a stalled handshake than for one that is abandoned."""
    began_s = clerk.rig.now
    with pytest.raises(ConnectFailed, match="no handshake reply within 1 s"):
        clerk.do(pool.get(address, timeout_s=60))
    assert clerk.rig.now - began_s < 1.1 * CONNECT_TIMEOUT_S


def waiting_handshake(rig: Rig) -> tuple[Clerk, Pool, str]:
    """Pause the first server, and dial it from a client that has already reached its cluster."""
    clerk, pool, address = rig.clerk(), Pool(), rig.servers[0].options.address
    pool.cluster_id = clerk.do(pool.get(rig.cluster.controllers[0], timeout_s=1)).server_hello.cluster_id
    pool.keep_only(())
    rig.end(rig.servers[0], "pause")
    stall(clerk, pool, address)
    return clerk, pool, address


def test_a_waiting_handshake_is_kept_until_the_server_answers(rig: Rig) -> None:
    clerk, pool, address = waiting_handshake(rig)
    [first] = connections_of(clerk)
    for _ in range(int(HELLO_TIMEOUT_S / CONNECT_TIMEOUT_S) - 2):
        stall(clerk, pool, address)
    rig.revive(rig.servers[0])
    clerk.do(pool.get(address, timeout_s=1))
    assert connections_of(clerk) == [first]
    assert (first.user_timeout_s, first.probe_s) == (None, KEEPALIVE_PROBE_S)


def test_a_waiting_handshake_has_a_deadline(rig: Rig) -> None:
    clerk, _, _ = waiting_handshake(rig)
    rig.sleep(HELLO_TIMEOUT_S + CONNECT_TIMEOUT_S)
    assert connections_of(clerk) == []


def test_a_partition_ends_a_waiting_handshake(rig: Rig) -> None:
    clerk, pool, address = waiting_handshake(rig)
    rig.network.half_open(*connections_of(clerk))
    rig.revive(rig.servers[0])
    rig.sleep(NOTICED_S)
    clerk.do(pool.get(address, timeout_s=0.1))


@pytest.mark.parametrize("cancels", [False, True])
def test_a_client_that_is_short_of_cpu_dials_no_further_replicas(rig: Rig, cancels: bool) -> None:
    clerk, leader = rig.clerk(), rig.leader()
    clerk.do(clerk.kv.get("k"))
    cluster = clerk.kv._cluster
    cluster.pool.keep_only(())
    retries, began_s = cluster.caller.retries, rig.now

    async def get_beside_other_work() -> None:
        loop = clerk.process.loop
        gets = [loop.create_task(clerk.kv.get("k"))]
        while not cluster.pool.ready(leader.options.address):
            loop.spend(DIAL_TIMEOUT_S / 3)
            await asyncio.sleep(0)
            if cancels and len(gets) == 1:
                gets[0].cancel()
            gets.append(loop.create_task(clerk.kv.get("k")))
        await asyncio.gather(*gets[cancels:])

    clerk.do(get_beside_other_work())
    assert rig.now - began_s > 1.5 * DIAL_TIMEOUT_S
    assert (cluster.caller.retries, len(connections_of(clerk))) == (retries, 1)


def test_an_idle_client_waits_only_for_the_soft_timeout(rig: Rig) -> None:
    clerk, began_s = rig.clerk(), rig.now
    rig.end(rig.servers[0], "pause")
    with pytest.raises(ConnectFailed, match=r"no connection within 0\.25 s"):
        clerk.do(Pool().get(rig.servers[0].options.address, timeout_s=1, soft_timeout_s=DIAL_TIMEOUT_S))
    assert rig.now - began_s == pytest.approx(DIAL_TIMEOUT_S, rel=0.05)
    rig.revive(rig.servers[0])


def test_a_new_client_redials_a_name_that_may_be_a_load_balancer(rig: Rig) -> None:
    clerk, pool, (hung, healthy, _) = rig.clerk(), Pool(), rig.servers
    address = hung.options.address.replace(hung.host, "balancer")
    rig.network.wrong_names["balancer"] = hung.host
    rig.end(hung, "pause")
    for _ in range(SHORT_DIALS):
        stall(clerk, pool, address)
    rig.network.wrong_names["balancer"] = healthy.host
    assert clerk.do(pool.get(address, timeout_s=0.1)).server_hello.address == healthy.options.address
    rig.revive(hung)
