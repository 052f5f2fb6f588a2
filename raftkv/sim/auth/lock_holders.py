"""Lock holders: probers that lock a key, and keep renewing the lock whether they may still write the key or not.

A renewal is a heartbeat, or a lock on a further key, which the user never loses. RevocationHolds applies to both.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from raftkv.machines.commands.transactions import TxnCommand, TxnHeartbeat, TxnLock
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.slots import shard_of
from raftkv.machines.txids import make_txid
from raftkv.protocol.errors import Denied, RaftKVError
from raftkv.protocol.requests.commands import TxnRequest
from raftkv.sim.auth.probers import Prober, ask, cluster_time_ms
from raftkv.sim.auth.revocations import Revocations
from raftkv.sim.process import DaemonProcess

if TYPE_CHECKING:
    from raftkv.sim.cluster import Cluster

KEPT_PREFIX = b"kept/"
"""Every lock holder may write these keys for as long as its user exists."""
THINK_S = 0.2


class LockHolder:
    """Runs in the process of `prober`, with its newest secret."""

    def __init__(self, cluster: Cluster, revocations: Revocations, prober: Prober) -> None:
        self._cluster = cluster
        self._revocations = revocations
        self._prober = prober
        self._rng = cluster.world.rng(f"locks of {prober.name}")
        self._key = prober.prefix + b"{%b}" % prober.name.encode()
        self._kept_key = KEPT_PREFIX + self._key
        self._shard = shard_of(self._key, cluster.scenario.cluster.shards)

    async def main(self) -> None:
        cluster, rng = self._cluster, self._rng
        while not cluster.workload.stopping:
            await asyncio.sleep(rng.expovariate(1 / THINK_S))
            target = rng.choice(rng.choice(cluster.serving_groups).processes)
            machine = None if target.replica is None else target.replica.machine
            shard = machine.shards.serving.get(self._shard) if isinstance(machine, KvMachine) else None
            if shard is None:
                continue
            lock = shard.locks.explicit.get(self._key)  # a replica can only check the locks that it has applied
            if lock is not None:
                await self._renew(target, lock.txid)
                continue
            txid = make_txid(cluster_time_ms(cluster), rng.randbytes(8))
            with suppress(RaftKVError):
                await self._send(target, TxnLock(txid, txid, self._shard, [self._key]))

    async def _renew(self, target: DaemonProcess, txid: bytes) -> None:
        commands = {
            "heartbeat": TxnHeartbeat(txid, [self._shard]),
            "further lock": TxnLock(txid, txid, self._shard, [self._kept_key]),
        }
        kind = self._rng.choice(list(commands))
        text = f"renewal of the lock on {self._key.decode()} by a {kind} at {target.host}"
        request = self._revocations.sending(text, self._prober.accesses(["write"]), [])
        try:
            await self._send(target, commands[kind])
        except Denied:
            self._cluster.probes.hit("renewal of a revoked lock refused")
        except RaftKVError:
            pass
        else:
            if kind == "heartbeat" or self._still_holds(target, txid):
                self._revocations.answered(request, None)

    def _still_holds(self, target: DaemonProcess, txid: bytes) -> bool:
        """Whether the first lock hasn't expired meanwhile. If it has, a further lock is allowed."""
        machine = None if target.replica is None else target.replica.machine
        return isinstance(machine, KvMachine) and self._key in machine.participants.locked_keys(self._shard, txid)

    async def _send(self, target: DaemonProcess, command: TxnCommand) -> None:
        """Send the command as a RELAY, which a leader answers itself."""
        pool = self._prober.pool(self._prober.secrets[-1])
        await ask(pool, target.options.address, TxnRequest(command.encode()), is_relayed=True)
