"""Confirms after a start that this replica's user table is current.

The storage engine is not synced, so a restarted replica may hold a table from before a revocation that it has already
acknowledged. An empty data directory doesn't even know whether authentication is on.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from raftkv.daemons.remote.control import CONTROLLERS_GID, known_controllers
from raftkv.daemons.remote.group_calls import GroupCalls, named_client
from raftkv.daemons.replica.proposals import caught_up
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.replies.config import decode_config_reply
from raftkv.protocol.requests.cluster import LATEST_CONFIG
from raftkv.protocol.users import Mode

if TYPE_CHECKING:
    from raftkv.daemons.options import DaemonOptions
    from raftkv.daemons.replica.replica import Replica
    from raftkv.daemons.server.access.logins import Logins
    from raftkv.storage.store import Store

RETRY_S = 0.05
ASK_AGAIN_S = 0.2


async def confirm_table(logins: Logins, replica: Replica, is_open: Callable[[], Awaitable[bool]]) -> None:
    """Catch up with the group, then confirm the table.

    A new group has no table until its leader has logged one. `is_open()` says whether the cluster is known to have
    authentication off, so that there is nothing to wait for.
    """
    while True:
        try:
            await caught_up(replica, follower_ok=True)
            break
        except RaftKVError:
            await asyncio.sleep(RETRY_S)
    while logins.is_on and not logins.table.num and not await is_open():  # noqa: ASYNC110 - `is_open` polls
        await asyncio.sleep(ASK_AGAIN_S)
    logins.confirm()


async def controllers_are_open(options: DaemonOptions, store: Store) -> bool:
    """Return whether the controllers say that authentication is not on; False if they don't answer."""
    calls = GroupCalls(named_client(options, store), "controller", ssl=options.client_ssl)
    try:
        body = await calls.ask(CONTROLLERS_GID, known_controllers(options, store), LATEST_CONFIG)
        return decode_config_reply(body).auth.mode != Mode.ON
    except RaftKVError:
        return False
    finally:
        calls.close()
