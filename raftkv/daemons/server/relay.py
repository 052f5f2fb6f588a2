"""Forwards requests to this group's leader, for clients and other groups that can't reach it directly.

A leader stays in place while it reaches a majority of its group, even if no client can reach it. The relay's handshake
with the leader carries the requester's cluster version, because the response may depend on it. The relay must never
send a request twice: if the request may have arrived, its outcome is unknown.
"""

from __future__ import annotations

import asyncio
import dataclasses

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.remote.group_calls import named_client
from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.server.access.logins import Logins
from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.daemons.tasks import Tasks
from raftkv.protocol.errors import (
    Busy,
    ConnectFailed,
    ConnectionLost,
    HandshakeRefused,
    OutcomeUnknown,
    RaftKVError,
    Unavailable,
)
from raftkv.protocol.transport.channel import Channel

ANSWER_TIMEOUT_S = 10.0
"""How long the leader may take: longer than a request waits for a lock."""
RELAYED_MAX = 1_000
"""How many requests may be passed on at a time."""


class Relay:
    """Forwards the requests inside RELAYs from one replica to the leader of its group."""

    def __init__(self, options: DaemonOptions, replica: Replica, logins: Logins, tasks: Tasks) -> None:
        self._replica = replica
        self._hello = named_client(options, replica.store, logins.forwarding_key)
        self._ssl = options.client_ssl
        self._tasks = tasks
        self._channels: dict[tuple[str, int], Channel] = {}
        self._dialling: dict[tuple[str, int], asyncio.Lock] = {}
        self._under_way = 0

    def is_needed(self) -> bool:
        """Whether another replica has to answer. A leader handles the request itself."""
        return not self._replica.is_leader

    def forward(self, client: ClientConnection, request_id: int, verb: int, body: list[object]) -> None:
        """Send a checked request to the leader as it has arrived, with any fields that this release ignores."""
        refusal = self._replica.not_leader()
        if refusal.leader_address is None:
            raise refusal
        if self._under_way >= RELAYED_MAX:
            raise Busy("too many requests are being forwarded to the leader")
        self._under_way += 1
        self._tasks.start(self._ask(client, request_id, refusal.leader_address, verb, body), "relay")

    def close(self) -> None:
        for channel in self._channels.values():
            channel.close()
        self._channels.clear()

    async def _ask(
        self, client: ClientConnection, request_id: int, address: str, verb: int, body: list[object]
    ) -> None:
        try:
            channel = await self._channel(address, client.cluster_version)
            answer = await channel.request(verb, body, timeout_s=ANSWER_TIMEOUT_S)
        except (ConnectFailed, HandshakeRefused) as error:
            client.refuse(
                request_id, Unavailable(f"the leader at {address} is not reachable from this replica: {error}")
            )
        except ConnectionLost as error:
            client.refuse(request_id, OutcomeUnknown(f"the request forwarded to the leader ({error})"))
        except RaftKVError as error:
            client.refuse(request_id, error)
        else:
            client.reply(request_id, answer)
        finally:
            self._under_way -= 1

    async def _channel(self, address: str, cluster_version: int) -> Channel:
        key = address, cluster_version
        async with self._dialling.setdefault(key, asyncio.Lock()):
            channel = self._channels.get(key)
            if channel is None or channel.closed:
                hello = dataclasses.replace(self._hello(), cluster_version=cluster_version)
                channel = self._channels[key] = await Channel.open(address, hello, ssl=self._ssl)
        return channel
