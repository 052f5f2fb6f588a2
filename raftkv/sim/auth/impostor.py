"""The impostor: a client without the cluster key that sends what only daemons may send.

The invariant OnlyDaemonsActAsDaemons: once authentication is on, each attempt is refused before a handler sees it.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING

from raftkv.client.rpc.pool import Pool
from raftkv.machines.commands.transactions import TxnDecide, TxnPrepare, TxnVote
from raftkv.machines.txids import make_txid
from raftkv.protocol.errors import (
    ConnectFailed,
    ConnectionLost,
    Denied,
    NotAuthenticated,
    RaftKVError,
    Unavailable,
)
from raftkv.protocol.messages import Hello
from raftkv.protocol.parts import Part
from raftkv.protocol.requests.base import Request
from raftkv.protocol.requests.cluster import FetchUsers
from raftkv.protocol.requests.commands import TxnRequest
from raftkv.protocol.requests.coordinators import CoordinateDoubt, CoordinateRecover
from raftkv.protocol.requests.migration import (
    PausePops,
    ShardChanges,
    ShardFreeze,
    ShardList,
    ShardPages,
    ShardPull,
    ShardRelease,
    ShardRoom,
)
from raftkv.protocol.transport.channel import Channel
from raftkv.sim.auth.credentials import SeededKey
from raftkv.sim.auth.probers import TIMEOUT_S, ask, cluster_time_ms
from raftkv.sim.auth.revocations import PROBER, Revocations
from raftkv.sim.process import DaemonProcess

if TYPE_CHECKING:
    from raftkv.sim.cluster import Cluster

HOST = f"{PROBER}-impostor"
THINK_S = 0.2


class Impostor:
    """Half of its attempts are anonymous, and half are made as the workloads' user."""

    def __init__(self, cluster: Cluster, revocations: Revocations) -> None:
        self._cluster = cluster
        self._revocations = revocations
        self._rng = cluster.world.rng("impostor")

    async def main(self) -> None:
        cluster, rng = self._cluster, self._rng
        pools = Pool(), Pool(None, cluster.workload.login)
        while not cluster.workload.stopping:
            await asyncio.sleep(rng.expovariate(1 / THINK_S))
            target = rng.choice(cluster.daemons)
            may_be_open = target.host in cluster.outgoing and not cluster.is_born_closed
            if self._revocations.is_enforced and not may_be_open:
                await self._attempt(target, rng.choice(pools))

    async def _attempt(self, target: DaemonProcess, pool: Pool) -> None:
        cluster, address = self._cluster, target.options.address
        outcome = "accepted"
        try:
            if self._rng.random() < 0.4:
                hello = self._hello(target, pool)
                what = f"a {hello.purpose} hello of {hello}"
                (await Channel.open(address, hello, timeout_s=TIMEOUT_S)).close()
            else:
                request = self._request(target)
                what = f"a {request.verb.name} request"
                await ask(pool, address, request, is_relayed=self._rng.random() < 0.3)
        except (Denied, NotAuthenticated):
            return cluster.probes.hit("impostor refused")
        except (ConnectFailed, ConnectionLost, Unavailable):
            return None
        except RaftKVError as error:
            outcome = f"handled, with the result: {error}"
        return cluster.violate(f"OnlyDaemonsActAsDaemons: {what} from a client to {target.host} was {outcome}")

    def _hello(self, target: DaemonProcess, pool: Pool) -> Hello:
        """Return a copy of a daemon's hello, with a user's credentials, another key, or none."""
        rng = self._rng
        purpose = rng.choice(("peer", "client"))
        model = rng.choice(self._cluster.group_of(target).processes if purpose == "peer" else self._cluster.daemons)
        hello = model.daemon._peers.hello.for_client() if model.started and model.daemon else Hello(role="controller")
        return replace(hello, purpose=purpose, credentials=SeededKey(rng) if rng.random() < 0.3 else pool.credentials)

    def _request(self, target: DaemonProcess) -> Request:
        rng, role = self._rng, target.options.role
        txid = make_txid(cluster_time_ms(self._cluster), rng.randbytes(8))
        shard = rng.randrange(self._cluster.scenario.cluster.shards)
        if role == "controller":
            return FetchUsers(since=0)
        if role == "coordinator":
            return rng.choice((CoordinateDoubt([txid]), CoordinateRecover([(txid, [shard])])))
        if rng.random() < 0.5:
            return rng.choice(_migration_requests(shard))
        parts = [Part(shard, [], [(b"k1", b"forged")])]
        commands = (
            TxnPrepare(txid, 1, 1, parts),
            TxnVote(txid, 1, 1, [shard], parts),
            TxnDecide(txid, True, [shard]),
        )
        return TxnRequest(rng.choice(commands).encode())


def _migration_requests(shard: int) -> list[Request]:
    move = shard, 1, 1
    return [
        ShardList(*move, attempt=1),
        ShardPull(*move, attempt=1, list_id=1, cursor=b""),
        ShardChanges(*move, attempt=1, list_id=1, since=0, cursor=b""),
        ShardFreeze(*move, attempt=1, list_id=1, since=0),
        ShardRelease(*move),
        ShardPages(*move, attempt=1, list_id=1, since=0, cursor=b"", size_bytes=1, throttle=False),
        ShardRoom(*move),
        PausePops(1, ""),
    ]
