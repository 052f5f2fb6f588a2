"""Announces the address of a replacement controller to all groups.

A group stores the controllers' addresses to poll them for the shard map. If all controllers move while the group is
down, it restarts with no valid address. So each newly admitted controller dials every replica of every group until it
has reached that replica once. The handshake carries the controller's address.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.remote.group_calls import named_client
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.transport.channel import Channel
from raftkv.storage.store import Store

AGAIN_S = 5.0
"""How long to wait before those are dialled again that didn't answer."""
REPEAT_S = 300.0
"""After this time all are told again: a replica that has started anew may have forgotten it."""


async def announce(options: DaemonOptions, store: Store, replicas: Callable[[], Iterable[str]]) -> None:
    """Tell the daemons at `replicas()`, which may change, where this controller lives, until cancelled."""
    loop = asyncio.get_running_loop()
    hello = named_client(options, store)
    told: dict[str, float] = {}
    while True:
        for address in replicas():
            if loop.time() - told.get(address, -REPEAT_S) >= REPEAT_S:
                with contextlib.suppress(RaftKVError, OSError):
                    (await Channel.open(address, hello(), ssl=options.client_ssl)).close()
                    told[address] = loop.time()
        await asyncio.sleep(AGAIN_S)
