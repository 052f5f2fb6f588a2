"""Finds out whether a restore would put its data into a cluster that anyone on the network can read."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from raftkv.backup.clocks import TIMEOUT_SHARE
from raftkv.backup.requests import BackupClient
from raftkv.client.admin.controllers import Controllers
from raftkv.client.admin.status import Poller, responding
from raftkv.machines.shard_map import ShardMap
from raftkv.protocol.addresses import is_loopback, parse_address
from raftkv.protocol.errors import TlsRefused, Unavailable
from raftkv.protocol.replies.status import StatusReply
from raftkv.protocol.transport.lookup import look_up
from raftkv.protocol.users import Mode


async def open_listener(client: BackupClient) -> str:
    """Return an address beyond loopback that serves anonymous clients; empty if there is none. Raise RaftKVError."""
    standing = await client.standing()
    if standing.auth.mode == Mode.ON:
        return ""
    shard_map = ShardMap.decode(standing.encoded_map)
    groups = standing.controllers, *shard_map.groups.values(), *standing.coordinators.values()
    poller = Poller(client.status_of, client.timeout_s * TIMEOUT_SHARE)
    statuses = responding(await poller.poll(address for group in groups for address in group))
    if not statuses:
        poller.raise_refusal()
        raise Unavailable("no daemon reports its listeners in time")
    found = await asyncio.gather(*(_of_daemon(*each, client.timeout_s) for each in statuses.items()))
    return next(filter(None, found), "")


async def _of_daemon(address: str, status: StatusReply, timeout_s: float) -> str:
    """A daemon of 0.6.0 doesn't report its listeners, so its addresses and a connection without TLS have to tell."""
    if "exposure" in status:
        return status["exposure"]["listeners"][0] if status["exposure"]["open"] else ""
    for listener in filter(None, (address, status["address"], status["redis"])):
        with suppress(OSError, UnicodeError):  # a name that only the cluster's network knows
            if all(map(is_loopback, await look_up(parse_address(listener)[0]))):
                continue
        with suppress(TlsRefused):
            async with Controllers([address], timeout_s=timeout_s) as anonymous:
                await anonymous.health_of(address)
            return listener
        break
    return ""
