"""Connects a daemon of another role to the controllers, and submits commands on behalf of its group."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

import msgpack

from raftkv.daemons.group_calls import GroupCalls
from raftkv.daemons.options import DaemonOptions
from raftkv.machines.addresses import Addresses
from raftkv.machines.controller import COMMAND_SHARD
from raftkv.protocol.limits import ID_BYTES
from raftkv.protocol.messages import Verb
from raftkv.storage.store import Store

CONTROLLERS_GID = 0


def known_controllers(options: DaemonOptions, store: Store) -> tuple[str, ...]:
    """Return the addresses at which controllers may be found.

    First come those that the group remembers, then those that this daemon was started with, which may be outdated.
    """
    remembered = Addresses()
    remembered.load(store.engine)
    return tuple(dict.fromkeys((*remembered.controllers, *options.controllers)))


async def control(
    calls: GroupCalls, controllers: Sequence[str], command: Sequence[Any], map_time_ms: int, rng: random.Random
) -> None:
    """Have the controllers carry out a command, which is given without its header: its number, and its own fields.

    It must do no harm if it is carried out twice. Raise what it is refused with, or what `GroupCalls.ask` raises.
    """
    number, *fields = command
    client_id, seq, first_unacked = rng.randbytes(ID_BYTES), 1, 1
    encoded = msgpack.packb([number, COMMAND_SHARD, client_id, seq, first_unacked, map_time_ms, *fields])
    await calls.ask(CONTROLLERS_GID, controllers, Verb.CONTROL, [encoded])
