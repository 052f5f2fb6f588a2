"""The Joins of groups that the controllers already know: corrections of addresses, and former groups."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from raftkv.client.admin.past_owners import Queried, all_configs
from raftkv.client.rpc.cluster import Cluster
from raftkv.client.rpc.reachability import choose_addresses, find_member
from raftkv.client.rpc.routing import LATEST
from raftkv.machines.commands.base import NO_SESSION
from raftkv.machines.commands.controller import CorrectJoin
from raftkv.protocol.errors import GroupExists
from raftkv.protocol.limits import HANDSHAKE_S_MAX


async def correction(client: Queried, cluster: Cluster, groups: Mapping[int, Sequence[str]]) -> CorrectJoin | None:
    """Return the command that gives joined groups these addresses; None unless they replace unresponsive ones.

    Groups with unchanged addresses are skipped, so that a Join of several groups can be repeated with one corrected.
    """
    latest = await cluster.router.fetch(cluster.call("query"), LATEST)
    config = await client.query(latest.shard_map.num)  # by number, it has the addresses as they were given
    if groups.keys() - config.groups.keys():
        return None
    changed = [(gid, list(groups[gid])) for gid in sorted(groups) if set(groups[gid]) - set(config.groups[gid])]
    reached = []
    for gid, addresses in changed:
        dropped = [address for address in config.groups[gid] if address not in addresses]
        if not dropped or await find_member(cluster.pool, gid, dropped, HANDSHAKE_S_MAX):
            return None
        if member := await find_member(cluster.pool, gid, addresses, HANDSHAKE_S_MAX):
            reached.append((gid, member.server_hello.address))
    return CorrectJoin(*NO_SESSION, changed, config.num, reached) if changed else None


async def former_addresses(client: Queried, cluster: Cluster, gid: int) -> tuple[str, ...]:
    """Return the last known addresses of a group that has left; none if it never joined. Raise GroupExists."""
    latest = await cluster.router.fetch(cluster.call("query"), LATEST)
    if gid in latest.shard_map.groups:
        raise GroupExists(gid)
    async for config in all_configs(client, latest.shard_map):
        if gid in config.groups:
            listed, own = latest.locations.get(gid, config.groups[gid]), latest.own_addresses.get(gid, ())
            chosen = await choose_addresses(cluster.pool, gid, listed, own)
            return chosen if chosen == own else tuple(address for address in chosen if address not in own)
    return ()
