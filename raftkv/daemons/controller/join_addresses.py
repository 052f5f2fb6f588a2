"""Keeps a group reachable that joined with wrong addresses (docs/decisions/0050-join-addresses.md).

A group is *unconfirmed* if it joined with none of its members' own addresses, until this controller reaches it there.
It is *bypassed* once it has responded only at its own. Both are one controller's observations, and are never logged.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.server.access.node import node_key
from raftkv.daemons.tasks import Tasks
from raftkv.machines.addresses import Groups
from raftkv.machines.controller.directory import Mismatch
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.placement import host_of
from raftkv.machines.shard_map import ShardMap
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.messages import Hello
from raftkv.protocol.transport.channel import Channel
from raftkv.storage.store import Store

PROBE_INTERVAL_S = 2.0


class JoinAddresses:
    """Dials the unconfirmed groups, and selects the addresses that this controller publishes for them."""

    def __init__(self, options: DaemonOptions, store: Store, machine: ShardMapMachine, tasks: Tasks) -> None:
        self._options = options
        self._store = store
        self._machine = machine
        self._tasks = tasks
        self._seen = (-1, -1)
        self._probes: dict[Mismatch, asyncio.Task[None]] = {}
        self.bypassed: list[Mismatch] = []

    def update(self) -> None:
        """Start and stop probes if the shard map or a group's members have changed."""
        if self._seen == self._machine.addresses_version:
            return
        self._seen = self._machine.addresses_version
        outdated, self._probes = self._probes, {}
        for group in self._machine.address_mismatches():
            probe = outdated.pop(group, None)
            self._probes[group] = probe or self._tasks.start(self._probe(group), f"probe group {group.gid}")
        for probe in outdated.values():
            probe.cancel()
        self.bypassed = [group for group in self.bypassed if group in self._probes]

    @property
    def unconfirmed(self) -> Groups:
        """The own addresses of the unconfirmed groups, which clients try if they can't reach a group either."""
        return {group.gid: group.own for group, probe in self._probes.items() if not probe.done()}

    def publish(self, latest: ShardMap, is_daemon: bool) -> tuple[ShardMap, Groups]:
        """Return the latest map, and the changed addresses of the groups that have left, for a daemon or a client.

        Clients that follow docs/reference/protocol.md know only the map. For them, it lists the own addresses too if
        only the ports differ. Addresses on other hosts may be all that they can reach.
        """
        groups, departed = {}, self._machine.moved_away
        for gid, joined, own in self.bypassed:
            addresses = own if is_daemon else joined + own
            if gid not in latest.groups:
                departed[gid] = addresses
            elif is_daemon or set(map(host_of, joined)) & set(map(host_of, own)):
                groups[gid] = addresses
        return replace(latest, groups={**latest.groups, **groups}) if groups else latest, departed

    async def _probe(self, group: Mismatch) -> None:
        """Dial the group until it responds at an address with which it joined."""
        while not await self._responds(group.gid, group.joined):
            if group not in self.bypassed and await self._responds(group.gid, group.own):
                self.bypassed.append(group)
            await asyncio.sleep(PROBE_INTERVAL_S)
        self.bypassed = [other for other in self.bypassed if other != group]

    async def _responds(self, gid: int, addresses: tuple[str, ...]) -> bool:
        async def is_member(address: str) -> bool:
            hello = Hello.of_client(self._machine.cluster_id, node_key(self._options, self._store))
            try:
                channel = await Channel.open(address, hello, ssl=self._options.client_ssl)
            except RaftKVError:
                return False
            channel.close()
            server = channel.server_hello
            return server.formed and (server.role, server.gid) == ("shardkv", gid)

        return any(await asyncio.gather(*map(is_member, addresses)))
