"""Forwards a node's Redis clients to a daemon of another node.

The node ends TLS itself, because clients expect its certificate, and tells the daemon who the client is. All clients go
to one daemon, as they do while an own daemon serves them.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, closing, suppress
from typing import Final

from raftkv.daemons.tasks import Tasks
from raftkv.node.forwarding import ForwardedClient, Upstream
from raftkv.node.options import NodeOptions
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.messages import Hello
from raftkv.protocol.request_codec import encode
from raftkv.protocol.requests.cluster import GetStatus
from raftkv.protocol.requests.nodes import ForwardRedis
from raftkv.protocol.transport.channel import Channel
from raftkv.protocol.transport.connection import accepting
from raftkv.protocol.transport.strangers import Strangers

GRACE_S: Final = 10.0
"""How long clients are left to a daemon that stalls."""
TIMEOUT_S: Final = 5.0
DIALS_MAX: Final = 8
ASKED_MAX: Final = 3
"""How many other daemons are tried in one round."""
NOT_APPLIED: Final = "LOADING nothing was applied; try again"
"""The workers of job queues survive this error, unlike most others."""


class RedisProxy:
    """`find_daemons()` returns the addresses of the joined groups' replicas, or raises a RaftKVError."""

    def __init__(
        self,
        options: NodeOptions,
        hello: Callable[[], Hello],
        find_daemons: Callable[[], Awaitable[list[str]]],
        tasks: Tasks,
        rng: random.Random,
        strangers: Strangers | None,
    ) -> None:
        self._shared = options.shared
        self._hello = hello
        self._find_daemons = find_daemons
        self._tasks = tasks
        self._rng = rng
        self._strangers = strangers
        self._loop = asyncio.get_running_loop()
        self._target: Channel | None = None
        """A connection to the daemon that gets the clients."""
        self._served_s = 0.0
        self._dials = asyncio.Semaphore(DIALS_MAX)
        self._clients: dict[ForwardedClient, None] = {}

    async def aim(self) -> str | None:
        """Return an empty text if there is a daemon for the clients, None if no group has joined, or else the problem.

        Keep the target through an election or a short stall, because a change disconnects all clients.
        """
        target, now_s = self._target, self._loop.time()
        problem = None if target is None else await self._examine(target)
        answered_at = target.address if target is not None and problem is not None else None
        if problem == "":
            self._served_s = now_s
        if target is not None and not target.closed and now_s - self._served_s < GRACE_S:
            return ""
        try:
            addresses = await self._find_daemons()
        except RaftKVError:
            addresses = []
        for address in self._rng.sample(addresses, min(len(addresses), ASKED_MAX)):
            with suppress(RaftKVError), ExitStack() as unless_chosen:
                channel = unless_chosen.enter_context(closing(await self._open(address)))
                if (found := await self._examine(channel)) == "":
                    unless_chosen.pop_all()
                    # After a reboot, the address has another process. Idle clients would wait for the old one.
                    self._set_target(channel, keeps_clients=address == answered_at)
                    self._served_s = self._loop.time()
                    return ""
                problem = problem or found
        if not addresses:
            return None
        return problem or "none responds that has --redis-listen"

    async def _open(self, address: str) -> Channel:
        return await Channel.open(address, self._hello(), ssl=self._shared.client_ssl, timeout_s=TIMEOUT_S)

    async def _examine(self, channel: Channel) -> str | None:
        """Return why a daemon that takes Redis clients isn't ready, or an empty text; None if it takes none."""
        try:
            status = await channel.request(*encode(GetStatus()), timeout_s=TIMEOUT_S)
        except RaftKVError:
            return None
        return next((text for _, text in status["not_ready"]), "") if status.get("takes_redis") else None

    def _set_target(self, channel: Channel | None, *, keeps_clients: bool = False) -> None:
        before, self._target = self._target, channel
        if before is not None:
            before.close()
        if not keeps_clients:
            for client in list(self._clients):
                client.close()

    def disconnect(self) -> None:
        self._set_target(None)

    def accept(self) -> asyncio.BaseProtocol:
        shared, client = self._shared, ForwardedClient(self._clients, self._forward)
        return accepting(
            client, client.is_silent, shared.server_ssl, accepts_plain=shared.accepts_plain, strangers=self._strangers
        )

    def _forward(self, client: ForwardedClient) -> None:
        self._tasks.start(self._connect(client), "forward a Redis client")

    async def _connect(self, client: ForwardedClient) -> None:
        try:
            async with self._dials:
                if self._target is None:
                    client.refuse(f"{NOT_APPLIED} (this node has found no daemon for its Redis clients yet)")
                    return
                channel = await self._open(self._target.address)
                try:
                    await channel.request(*encode(ForwardRedis(client.origin)), timeout_s=TIMEOUT_S)
                    channel.hand_over(Upstream(client))
                finally:
                    channel.close()
        except RaftKVError:
            client.refuse(f"{NOT_APPLIED} (the daemon for this node's Redis clients is not responding)")
