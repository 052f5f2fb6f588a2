"""Probers: users who keep connections to every daemon, and send raw requests whether they are allowed or not.

A prober makes one attempt per request, at a daemon of its choice, with its current secret or an earlier one. It looks
into the daemons to find leaders and served shards, so that a request would succeed if it passed the permission check.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from raftkv.client.rpc.pool import Pool
from raftkv.machines.commands.keys import Put
from raftkv.machines.commands.transactions import TxnCommit
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.slots import shard_of
from raftkv.machines.txids import make_txid
from raftkv.protocol.credentials import Password
from raftkv.protocol.errors import Denied, NoAnswer, NotAuthenticated, RaftKVError, Unavailable
from raftkv.protocol.limits import ID_BYTES
from raftkv.protocol.parts import Part
from raftkv.protocol.request_codec import encode, in_relay
from raftkv.protocol.requests.base import Request
from raftkv.protocol.requests.cluster import GetStatus
from raftkv.protocol.requests.commands import TxnRequest, WriteRequest
from raftkv.protocol.requests.coordinators import CoordinateCommit
from raftkv.protocol.requests.reads import FOLLOWER_OK, UNCONFIRMED, Get
from raftkv.sim.auth.revocations import ANONYMOUS, PROBER, Access, Revocations
from raftkv.sim.process import ClientProcess, DaemonProcess
from raftkv.sim.scenario import draw
from raftkv.sim.workloads.redis_user import Gateways

if TYPE_CHECKING:
    from raftkv.protocol.replies.status import StatusReply
    from raftkv.sim.cluster import Cluster

TIMEOUT_S = 2.0
SECRETS_TRIED = 3
READ_FLAGS = {"read": 0, "follower read": FOLLOWER_OK, "unconfirmed read": UNCONFIRMED}
NEEDS = {
    "status": "monitor",
    **dict.fromkeys([*READ_FLAGS, "GET"], "read"),
    **dict.fromkeys(("put", "commit", "coordinated commit", "SET"), "write"),
}
"""The permission that each kind of request needs. Upper-case kinds go to the Redis port."""
KINDS = {
    "controller": ("status",),
    "coordinator": ("status", "coordinated commit"),
    "shardkv": ("status", *READ_FLAGS, "put", "commit"),
}
REFUSALS = {
    "latest user table": "forwarder fenced",
    "has not confirmed its user table": "request before the user table is confirmed",
}
"""The probe for an Unavailable whose text contains this."""


def cluster_time_ms(cluster: Cluster) -> int:
    daemons = [process.daemon for process in cluster.groups[0].processes if process.started]
    return max((daemon.machine.cluster_time_ms for daemon in daemons if daemon is not None), default=0)


async def ask(pool: Pool, address: str, request: Request, is_relayed: bool) -> Any:
    """Make one attempt, on the pool's open connection if it has one."""
    verb, body = in_relay(*encode(request, 0)) if is_relayed else encode(request, 0)
    channel = await pool.get(address, timeout_s=TIMEOUT_S)
    try:
        return await channel.request(verb, body, timeout_s=TIMEOUT_S)
    except NoAnswer:
        channel.abort("no answer")
        raise


class Prober:
    """One user, or with an empty `name` an anonymous client. `secrets` are all that it was given, the newest last."""

    def __init__(self, cluster: Cluster, revocations: Revocations, name: str) -> None:
        self.name = name
        self.process = ClientProcess(cluster.world, name or PROBER, cluster.failed)
        self.prefix = self.process.host.encode() + b"/"
        self.secrets: list[str] = [] if name else [""]
        self.may_be_missing = True
        """Whether the user may not exist."""
        self._cluster = cluster
        self._revocations = revocations
        self._rng: random.Random = cluster.world.rng(f"requests of {self.process.host}")
        self._pools: dict[str, Pool] = {}
        self._idle_gateways: dict[tuple[str, str], Gateways] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._keys = 0
        revocations.watchers.append(lambda user: self.wake() if user == name else None)

    def accesses(self, names: Iterable[str]) -> list[Access]:
        return [(self.name, each) for each in names]

    def add_secret(self, secret: str) -> None:
        self.secrets.append(secret)
        self.may_be_missing = False

    async def main(self) -> None:
        cluster, rng = self._cluster, self._rng
        think_s = draw(rng, cluster.scenario.auth.probe_s) * (1 if self.name else 3)
        while not cluster.workload.stopping:
            target = rng.choice(cluster.daemons)
            if rng.random() < 0.6:
                group = rng.choice(cluster.serving_groups)
                target = (rng.random() < 0.5 and group.leader()) or rng.choice(group.processes)
            self._start(target)
            await asyncio.sleep(rng.expovariate(1 / think_s))

    def wake(self) -> None:
        """Send a request to every daemon now. Any process may call this."""
        if self.process.loop is not None:
            for target in self._cluster.daemons:
                self.process.loop.post(self._start, target)

    async def probe_all(self) -> None:
        """Like `wake`, but also wait until all requests have ended."""
        self.wake()
        await asyncio.sleep(0.01)
        while self._tasks:  # noqa: ASYNC110 - the tasks belong to another process
            await asyncio.sleep(0.05)

    def _start(self, target: DaemonProcess) -> None:
        task = asyncio.get_running_loop().create_task(self._probe(target))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(asyncio.Task.result)

    async def _probe(self, target: DaemonProcess) -> None:
        kind, secret = self._choose(target)
        is_relayed = kind.islower() and kind != "status" and self._rng.random() < 0.3
        keys = [self._new_key(None if kind.isupper() else target)]
        if kind == "coordinated commit":
            keys.append(self._new_key(None))
        what = f"relayed {kind}" if is_relayed else kind
        request = self._revocations.sending(
            f"{what} of {keys[0].decode()} at {target.host}",
            self._needs(kind, secret),
            keys if NEEDS[kind] == "write" else [],
        )
        probes = self._cluster.probes
        if request.revocations and target.host in self._cluster.outgoing:
            probes.hit("revoked user asks a departed replica")
        try:
            if kind.isupper():
                await self._ask_gateway(target, secret, kind, keys[0])
            else:
                sent = self._request(kind, keys)
                reply = await ask(self.pool(secret), target.options.address, sent, is_relayed)
                if kind == "status" and not self._must_be_current(target, reply):
                    return
        except RaftKVError as error:
            self._revocations.answered(request, error)
            if isinstance(error, (Denied, NotAuthenticated)):
                probes.hit(f"prober got {type(error).__name__}")
            for text, probe in REFUSALS.items():
                if isinstance(error, Unavailable) and text in str(error):
                    probes.hit(probe)
        else:
            self._revocations.answered(request, None)
            probes.hit(f"prober's {what} succeeded")

    def _choose(self, target: DaemonProcess) -> tuple[str, str]:
        """Choose a kind of request and a secret. Prefer the newest secret, and then the kinds that are revoked."""
        rng = self._rng
        secret = self.secrets[-1] if rng.random() < 0.7 else rng.choice(self.secrets[-SECRETS_TRIED:])
        kinds = [*KINDS[target.options.role], *(("GET", "SET") if target.options.redis_listen else ())]
        revoked = [kind for kind in kinds if self._revocations.forbidding(self._needs(kind, secret))]
        return rng.choice(revoked if revoked and rng.random() < 0.8 else kinds), secret

    def _needs(self, kind: str, secret: str) -> list[Access]:
        return self.accesses([secret, NEEDS[kind]]) if self.name else [ANONYMOUS]

    def _must_be_current(self, target: DaemonProcess, status: StatusReply) -> bool:
        """Whether a revocation applies to this daemon's status, which it shows without asking its group.

        No revocation waits for a replica that has left. A restarted one decides by the table that it has.
        """
        return status["auth"]["ready"] and target.host not in self._cluster.outgoing

    def _new_key(self, target: DaemonProcess | None) -> bytes:
        """Return a unique key; if `target` serves shards, then in one of them."""
        replica = None if target is None else target.replica
        served = replica.machine.shards.serving if replica and isinstance(replica.machine, KvMachine) else {}
        while True:
            self._keys += 1
            key = self.prefix + b"%d" % self._keys
            if not served or self._shard_of(key) in served:
                return key

    def _shard_of(self, key: bytes) -> int:
        return shard_of(key, self._cluster.scenario.cluster.shards)

    def _request(self, kind: str, keys: list[bytes]) -> Request:
        key, shard = keys[0], self._shard_of(keys[0])
        if kind == "status":
            return GetStatus()
        if kind in READ_FLAGS:
            return Get(READ_FLAGS[kind], shard, key)
        now_ms = cluster_time_ms(self._cluster)
        if kind == "put":
            return WriteRequest(Put(shard, self._rng.randbytes(ID_BYTES), 1, 1, now_ms, key, b"", None).encode())
        txid = make_txid(now_ms, self._rng.randbytes(8))
        shards = sorted({self._shard_of(each) for each in keys})
        parts = [Part(at, [], [(each, b"") for each in keys if self._shard_of(each) == at]) for at in shards]
        if kind == "commit":
            return TxnRequest(TxnCommit(txid, parts).encode())
        return CoordinateCommit(txid, parts)

    def _login(self, secret: str) -> Password | None:
        return Password(self.name, secret) if self.name else None

    def pool(self, secret: str) -> Pool:
        if secret not in self._pools:
            self._pools[secret] = Pool(None, self._login(secret))
        return self._pools[secret]

    async def _ask_gateway(self, target: DaemonProcess, secret: str, kind: str, key: bytes) -> None:
        gateway = self._idle_gateways.pop((target.host, secret), None)
        gateway = gateway or Gateways(lambda: [target.host], self._rng, TIMEOUT_S, self._login(secret))
        try:
            await gateway.ask(*([b"SET", key, b""] if kind == "SET" else [b"GET", key]))
        finally:
            if self._idle_gateways.setdefault((target.host, secret), gateway) is not gateway:
                gateway.client.close()
