"""Keeps an old coordinator group below the floor while the rest of its cluster serves below cluster version 2.

At the floor, coordinators commit only by votes, which groups can't cast below that version. A coordinator group that
raised itself alone would fail every commit, even after a rollback to 0.6.0.
"""

from __future__ import annotations

import asyncio

from raftkv.daemons.context import Context
from raftkv.daemons.remote.control import known_controllers
from raftkv.daemons.remote.group_calls import named_client
from raftkv.daemons.remote.map_follower import open_controller
from raftkv.machines.coordinator import CoordinatorMachine
from raftkv.protocol.cluster_versions import FLOOR, PRESENT, VOTES_VERSION
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.messages import Hello


async def floor_obstacle(context: Context, machine: CoordinatorMachine, is_waiting: bool) -> str | None:
    """Return what the operator must do before this group may raise itself; None if it may.

    Controllers of this release raise themselves, and silent ones may never return, so the group waits for neither. But
    once it `is_waiting`, only a controller at version 2 or later ends that, because the raise is irreversible.
    """
    if machine.cluster_version >= VOTES_VERSION:
        return None
    options, store = context.options, context.replica.store

    async def hello_of(address: str) -> Hello | None:
        try:
            channel = await open_controller(address, named_client(options, store)(), options.client_ssl)
        except RaftKVError:
            return None
        channel.close()
        return channel.server_hello

    hellos = [each for each in await asyncio.gather(*map(hello_of, known_controllers(options, store))) if each]
    has_earlier_controllers = is_waiting or any(each.highest == FLOOR.number for each in hellos)
    if has_earlier_controllers and all(each.cluster_version < VOTES_VERSION for each in hellos):
        return (
            f"the controllers run release {FLOOR.release} below cluster version {VOTES_VERSION}, where coordinators of "
            f"{PRESENT.name} can't commit; run `raftkv-ctl upgrade` with {PRESENT.name}, or roll back and run it with "
            f"{FLOOR.release} first"
        )
    return None
