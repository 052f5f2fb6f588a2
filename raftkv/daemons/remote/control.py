"""Connects a daemon of another role to the controllers, and submits commands on behalf of its group."""

from __future__ import annotations

import random
from collections.abc import Sequence

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.remote.group_calls import GroupCalls
from raftkv.machines.addresses import Addresses
from raftkv.machines.commands.base import CONTROLLERS_SHARD
from raftkv.machines.commands.controller import ControlCommand
from raftkv.protocol.limits import ID_BYTES
from raftkv.protocol.requests.commands import ControlRequest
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
    calls: GroupCalls, controllers: Sequence[str], command: ControlCommand, cluster_time_ms: int, rng: random.Random
) -> None:
    """Send a command to the controllers, in a new session. It must be idempotent, because a retry has another one.

    Raise the controllers' refusal, or what `GroupCalls.ask` raises.
    """
    command.set_session(CONTROLLERS_SHARD, rng.randbytes(ID_BYTES), 1, 1, cluster_time_ms)
    await calls.ask(CONTROLLERS_GID, controllers, ControlRequest(command.encode()))
