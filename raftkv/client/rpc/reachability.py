"""Chooses between the addresses with which a group joined and its members' own (docs/decisions/0050-join-addresses.md).

The former may be mistyped, or published ports that only some hosts can reach, so each process must try them itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace

from raftkv.client.rpc.pool import Pool
from raftkv.machines.shard_map import ShardMap
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.limits import CONNECT_TIMEOUT_S, DIAL_TIMEOUT_S
from raftkv.protocol.transport.channel import Channel


async def find_member(pool: Pool, gid: int, addresses: Sequence[str], timeout_s: float) -> Channel | None:
    """Dial all addresses, and return the first connection to a member of the group. Empty daemons don't count."""

    async def dial(address: str) -> Channel | None:
        if (earlier := pool.ready(address)) and not earlier.server_hello.formed and not earlier.in_flight:
            earlier.abort("the daemon may have become a member since the handshake")
        try:
            channel = await pool.get(address, timeout_s=timeout_s)
            channel.check_server("shardkv", gid)
        except RaftKVError:
            return None
        return channel if channel.server_hello.formed else None

    dials = [asyncio.get_running_loop().create_task(dial(address)) for address in addresses]
    try:
        while pending := [task for task in dials if not task.done()]:
            await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for task in dials:
                if task.done() and task.result() is not None:
                    return task.result()
        return None
    finally:
        for task in dials:
            task.cancel()


async def choose_addresses(
    pool: Pool, gid: int, listed: Sequence[str], own: tuple[str, ...], timeout_s: float = CONNECT_TIMEOUT_S
) -> tuple[str, ...]:
    """Return the `listed` addresses that aren't the members' `own` if the group responds there, and else its own.

    Return both if it responds nowhere. Each of the two attempts takes at most `timeout_s`.
    """
    joined = tuple(address for address in listed if address not in own)
    found = await find_member(pool, gid, joined, min(timeout_s, DIAL_TIMEOUT_S))
    found = found or await find_member(pool, gid, joined + own, min(timeout_s, CONNECT_TIMEOUT_S))
    if found is None:
        return joined + own
    return own if found.address in own else joined


async def with_reachable_addresses(
    pool: Pool, shard_map: ShardMap, own: Mapping[int, tuple[str, ...]], left_s: float
) -> ShardMap:
    """Apply `choose_addresses` to the map's groups that are in `own`, within half of a request's remaining time."""
    gids = [gid for gid in own if gid in shard_map.groups]
    choices = [choose_addresses(pool, gid, shard_map.groups[gid], own[gid], left_s / 4) for gid in gids]
    chosen = dict(zip(gids, await asyncio.gather(*choices), strict=True))
    return replace(shard_map, groups={**shard_map.groups, **chosen})
