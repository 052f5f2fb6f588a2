"""Asks the controllers whether a new group may bootstrap, and registers its initial stores with them.

A group bootstraps only once. If all its data directories are lost, its daemons see what looks like a first start, and
would serve the lost shards as empty. Only the controllers can detect this case.
"""

from __future__ import annotations

import random
from collections.abc import Sequence

from raftkv.daemons.control import CONTROLLERS_GID, control, known_controllers
from raftkv.daemons.group_calls import GroupCalls, named_client
from raftkv.daemons.options import DaemonOptions
from raftkv.machines.commands import CONTROLLER_COMMANDS, FOUND
from raftkv.protocol.errors import GroupExists
from raftkv.protocol.messages import Verb, decode_config_reply
from raftkv.storage.store import Store


async def may_found(
    options: DaemonOptions, store: Store, stores: Sequence[tuple[int, bytes]], rng: random.Random
) -> bool:
    """Return whether these `stores`, (place, store id) each, may found the group of this daemon.

    They may if the controllers have noted them, or can't note any because the cluster is at level 0. They may not if
    the group was founded with other stores. Raise RaftKVError while no leader of the controllers answers.
    """
    calls = GroupCalls(named_client(options, store), "controller", ssl=options.client_ssl)
    controllers = known_controllers(options, store)
    try:
        body = await calls.ask(CONTROLLERS_GID, controllers, Verb.CONFIG, [-1, -1, 0])
        reply = decode_config_reply(body)
        if reply.level.number < CONTROLLER_COMMANDS[FOUND].level:
            return True
        founders = [[place, store_id] for place, store_id in sorted(stores)]
        command = [FOUND, options.role, options.gid, founders]
        await control(calls, controllers, command, reply.map_time_ms, rng)
    except GroupExists:
        return False
    finally:
        calls.close()
    return True
