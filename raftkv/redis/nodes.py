"""Cluster topology for CLUSTER and MOVED: the other daemons' Redis addresses, and the leader of each group.

Only cluster mode uses this. Each daemon polls the others' status, and learns its own group's leader from Raft.
The information may be stale, in which case a client is redirected to the wrong daemon, which redirects it again.

`Node` and `Nodes` are named after Redis Cluster's nodes, which are shardkv daemons here, not `raftkv node` processes.
"""

from __future__ import annotations

import asyncio
import hashlib
import random
from collections.abc import Iterator
from typing import TYPE_CHECKING, NamedTuple

from raftkv.client.tasks import gather_ordered
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.slots import SLOTS
from raftkv.protocol.addresses import parse_address
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.messages import Hello
from raftkv.protocol.request_codec import encode
from raftkv.protocol.requests.cluster import GetStatus
from raftkv.protocol.transport.channel import Channel
from raftkv.redis.wire.replies import Refusal

if TYPE_CHECKING:
    from raftkv.daemons.options import DaemonOptions
    from raftkv.protocol.credentials import ClusterKey
    from raftkv.protocol.replies.status import StatusReply
    from raftkv.redis.execution.local import LocalStore

REFRESH_S = 1.0
"""How often each of the other daemons is asked for its status, if they are few."""
REFRESH_S_PER_NODE = 0.1
"""If there are many other daemons, each is asked once in this time multiplied by their number. So a daemon answers at
most twenty questions a second, however many others there are."""
ANSWER_TIMEOUT_S = 1.0
ASKED_AT_ONCE = 16


class GatewayNode(NamedTuple):
    """A replica with a Redis listener. `address` is that of the replica, `redis` that of the listener."""

    address: str
    redis: str
    gid: int
    leads: bool

    @property
    def id(self) -> str:
        """The daemon's ID in CLUSTER's replies: 40 hex digits, the same at every daemon and after a restart."""
        return hashlib.sha1(self.address.encode(), usedforsecurity=False).hexdigest()

    @property
    def endpoint(self) -> tuple[str, int]:
        """Host and port of the Redis listener."""
        return parse_address(self.redis)


class Nodes:
    """All daemons of the cluster, as far as this one knows them."""

    def __init__(self, options: DaemonOptions, local: LocalStore, rng: random.Random, key: ClusterKey | None) -> None:
        self._key = key
        self._options = options
        self._machine = local.machine
        self._local = local
        self._rng = rng
        self._channels: dict[str, Channel] = {}
        self._listeners: dict[str, str] = {}
        """The address of each daemon's Redis listener, by the daemon's own address."""
        self._terms: dict[str, int] = {}
        """The Raft terms of the daemons that said that they lead, by address. If two of one group do, the one with the
        higher term leads."""
        self._silent: set[str] = set()
        """The daemons that did not answer when they were last asked."""

    # ---- what this daemon knows

    @property
    def config(self) -> ShardMap | None:
        return self._machine.config

    def me(self) -> GatewayNode:
        listener = self._options.redis_address or ""
        return GatewayNode(self._options.address, listener, self._options.gid, self._local.leads)

    def leader(self, gid: int) -> GatewayNode | None:
        """The group's leader, if it and its listener are known."""
        if gid == self._options.gid:
            replica = self._local.replica
            if replica is None:
                return None
            address = self._options.address if replica.is_leader else replica.not_leader().leader_address
        else:
            addresses = self._machine.groups.get(gid, ())
            leaders = [address for address in addresses if address in self._terms]
            address = max(leaders, key=self._terms.__getitem__, default=None)
        return None if address is None else self._node(address, gid, True)

    def of_group(self, gid: int) -> list[GatewayNode]:
        """Return the group's daemons whose Redis listeners are known, the leader first.

        Clients take the first one for the master, and send it commands. While there is no leader, it is a replica that
        answers: it keeps the commands until there is a leader. Some daemon has to be shown, because clients of Redis
        Cluster refuse a map with a hole in it.
        """
        addresses = self._machine.groups.get(gid, ())
        nodes = [node for address in addresses if (node := self._node(address, gid, False)) is not None]
        leader = self.leader(gid)

        def reluctance(node: GatewayNode) -> int:
            if leader is not None and node.address == leader.address:
                return 0
            return 1 if node.address == self._options.address else 3 if node.address in self._silent else 2

        nodes.sort(key=reluctance)
        return [node._replace(leads=node is nodes[0]) for node in nodes]

    def _node(self, address: str, gid: int, leads: bool) -> GatewayNode | None:
        if address == self._options.address:
            return self.me()._replace(leads=leads)
        listener = self._listeners.get(address)
        return None if listener is None else GatewayNode(address, listener, gid, leads)

    def redirection(self, slot: int) -> Refusal | None:
        """Return the MOVED error that sends a client to the daemon that serves the hash slot.

        Return None if that daemon isn't known, or is this one.
        """
        machine = self._machine
        shards = machine.shard_count
        if not shards:
            return None
        shard = slot * shards // SLOTS
        leader = self.leader(self._options.gid if machine.serves(shard) else machine.placement.holder(shard))
        if leader is None or leader.address == self._options.address:
            return None
        host, port = leader.endpoint
        return Refusal(f"MOVED {slot} {host}:{port}")

    # ---- what CLUSTER shows

    def ranges(self) -> Iterator[tuple[int, int, int]]:
        """Yield which group owns which hash slots, as (first slot, last slot, gid), in order.

        Neighbouring shards of one group make one range. Slots that no group owns are left out.
        """
        config = self.config
        if config is None:
            return
        shards, start = config.shards, 0
        for shard in range(1, shards + 1):
            if shard == shards or config.owners[shard] != config.owners[start]:
                if config.owners[start]:
                    yield -(-start * SLOTS // shards), -(-shard * SLOTS // shards) - 1, config.owners[start]
                start = shard

    def slots(self) -> list[object]:
        return [
            [first, last, *([node.endpoint[0].encode(), node.endpoint[1], node.id.encode(), []] for node in nodes)]
            for first, last, gid in self.ranges()
            if (nodes := self.of_group(gid))
        ]

    def shards(self) -> list[object]:
        return [
            {
                b"slots": [slot for first, last, owner in self.ranges() if owner == gid for slot in (first, last)],
                b"nodes": [
                    {
                        b"id": node.id.encode(),
                        b"port": node.endpoint[1],
                        b"ip": node.endpoint[0].encode(),
                        b"endpoint": node.endpoint[0].encode(),
                        b"role": b"master" if node.leads else b"replica",
                        b"replication-offset": 0,
                        b"health": b"online",
                    }
                    for node in self.of_group(gid)
                ],
            }
            for gid in self._gids()
        ]

    def lines(self) -> bytes:
        """The reply to CLUSTER NODES."""
        lines: list[str] = []
        for gid in self._gids():
            nodes = self.of_group(gid)
            master = nodes[0].id if nodes else "-"
            ranges = " ".join(f"{first}-{last}" for first, last, owner in self.ranges() if owner == gid)
            for node in nodes:
                host, port = node.endpoint
                flags = "myself," if node.address == self._options.address else ""
                flags += "master" if node.leads else "slave"
                line = f"{node.id} {host}:{port}@{port} {flags} {'-' if node.leads else master} 0 0 1 connected"
                lines.append(f"{line} {ranges}" if node.leads and ranges else line)
        return "".join(f"{line}\n" for line in lines).encode()

    def info(self) -> bytes:
        covered = sum(last - first + 1 for first, last, gid in self.ranges() if self.leader(gid) is not None)
        gids = self._gids()
        values = {
            "cluster_enabled": 1,
            "cluster_state": "ok" if covered == SLOTS else "fail",
            "cluster_slots_assigned": sum(last - first + 1 for first, last, _ in self.ranges()),
            "cluster_slots_ok": covered,
            "cluster_slots_pfail": 0,
            "cluster_slots_fail": SLOTS - covered,
            "cluster_known_nodes": sum(len(self.of_group(gid)) for gid in gids),
            "cluster_size": len(gids),
            "cluster_current_epoch": self.config.num if self.config else 0,
            "cluster_my_epoch": self.config.num if self.config else 0,
        }
        return "".join(f"{name}:{value}\r\n" for name, value in values.items()).encode()

    def _gids(self) -> list[int]:
        return sorted(self.config.groups) if self.config else []

    # ---- how it is found out

    async def watch(self) -> None:
        """Ask all other daemons for their status, again and again, until cancelled."""
        try:
            while True:
                others = [
                    address
                    for addresses in self._machine.groups.values()
                    for address in addresses
                    if address != self._options.address
                ]
                for address in self._channels.keys() - set(others):
                    self._channels.pop(address).close()
                for known in (self._listeners, self._terms):
                    for address in known.keys() - set(others):
                        del known[address]
                self._silent.intersection_update(others)
                await gather_ordered([self._ask(address) for address in others], ASKED_AT_ONCE)
                pause_s = max(REFRESH_S, REFRESH_S_PER_NODE * len(others))
                await asyncio.sleep(pause_s * (0.5 + self._rng.random() / 2) if self._listeners else REFRESH_S / 5)
        finally:
            for channel in self._channels.values():
                channel.close()

    async def _ask(self, address: str) -> None:
        """Ask one daemon, and note whether it answers, where its Redis listener is, and whether it leads."""
        try:
            channel = self._channels.get(address)
            if channel is None or channel.closed:
                channel = await Channel.open(address, Hello.of_client(b"", self._key), ssl=self._options.client_ssl)
                self._channels[address] = channel
            status: StatusReply = await channel.request(*encode(GetStatus()), timeout_s=ANSWER_TIMEOUT_S)
        except (RaftKVError, OSError):
            self._terms.pop(address, None)
            self._silent.add(address)
            return
        self._silent.discard(address)
        listener, term = status.get("redis"), status.get("term")
        if type(listener) is str:
            self._listeners[address] = listener
        else:
            self._listeners.pop(address, None)
        if status.get("state") == "leader" and type(term) is int:
            self._terms[address] = term
        else:
            self._terms.pop(address, None)
