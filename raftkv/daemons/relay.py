"""Forwards requests to this group's leader, for clients and other groups that can't reach it directly.

A leader stays in place while it reaches a majority of its group, even if no client can reach it. The relay's handshake
with the leader carries the requester's cluster version, because the response may depend on it. The relay must never
send a request twice: if the request may have arrived, its outcome is unknown.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Mapping
from typing import Any

from raftkv.daemons.access.logins import Logins
from raftkv.daemons.client_connection import ClientConnection, Verb
from raftkv.daemons.group_calls import named_client
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.tasks import Tasks
from raftkv.protocol import messages
from raftkv.protocol.errors import (
    Busy,
    ConnectFailed,
    ConnectionLost,
    HandshakeRefused,
    Malformed,
    OutcomeUnknown,
    RaftKVError,
    Unavailable,
)
from raftkv.protocol.messages import RELAY_VERB
from raftkv.protocol.transport.channel import Channel
from raftkv.protocol.users import UsersOp, decode_users_body
from raftkv.storage.store import Store

ANSWER_TIMEOUT_S = 10.0
"""How long the leader may take: longer than a request waits for a lock."""
RELAYED_MAX = 1_000
"""How many requests may be passed on at a time."""


class Relay:
    """Passes requests on from one replica to the leader of its group.

    `verbs` are the replica's own handlers: if it leads itself by the time that it is asked, it answers with these.
    """

    def __init__(
        self, options: DaemonOptions, store: Store, logins: Logins, tasks: Tasks, verbs: Mapping[int, Verb]
    ) -> None:
        self._hello = named_client(options, store, logins.forwarding_key)
        self._ssl = options.client_ssl
        self._tasks = tasks
        self._verbs = verbs
        self._channels: dict[tuple[str, int], Channel] = {}
        self._dialling: dict[tuple[str, int], asyncio.Lock] = {}
        self._under_way = 0
        self.replica: Replica | None = None

    def pass_on(self, client: ClientConnection, request_id: int, body: list[Any]) -> None:
        """Handle a RELAY, a request whose body is [verb, … its body] of another one: have the leader answer that one.

        If this replica is the leader, it answers itself.
        """
        if not body or type(body[RELAY_VERB]) is not int or body[RELAY_VERB] == messages.Verb.RELAY:
            raise Malformed("the body of a RELAY request must be [verb, arguments…]")
        verb, *inner = body
        if verb == messages.Verb.USERS:
            op, *_ = decode_users_body(inner)
            if op == UsersOp.FORWARDS:
                raise Malformed("FORWARDS can't be relayed")  # it would apply to this relay's own connection
        if self.replica is None:
            raise Unavailable("the group has not bootstrapped yet")
        if self.replica.is_leader:
            handler = self._verbs.get(verb)
            if handler is None:
                raise Malformed(f"unknown request type {verb}")
            handler(client, request_id, inner)
            return
        refusal = self.replica.not_leader()
        if refusal.leader_address is None:
            raise refusal
        if self._under_way >= RELAYED_MAX:
            raise Busy("too many requests are being forwarded to the leader")
        self._under_way += 1
        self._tasks.start(self._ask(client, request_id, refusal.leader_address, verb, inner), "relay")

    def close(self) -> None:
        for channel in self._channels.values():
            channel.close()
        self._channels.clear()

    async def _ask(self, client: ClientConnection, request_id: int, address: str, verb: int, body: list[Any]) -> None:
        try:
            channel = await self._channel(address, client.level)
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

    async def _channel(self, address: str, level: int) -> Channel:
        key = address, level
        async with self._dialling.setdefault(key, asyncio.Lock()):
            channel = self._channels.get(key)
            if channel is None or channel.closed:
                hello = dataclasses.replace(self._hello(), level=level)
                channel = self._channels[key] = await Channel.open(address, hello, ssl=self._ssl)
        return channel
