"""Keeps a node's Redis address served, and says why if it isn't.

Normally a shardkv daemon of the node listens there, which costs no extra hop. While none can, the node listens, and
forwards each client to a daemon of another node. It ends TLS itself, because clients expect its certificate, and tells
the daemon who the client is. All clients go to one daemon, as they do while an own daemon listens.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from raftkv.daemons.node.children import Child
from raftkv.daemons.node.forwarding import ForwardedClient, Upstream
from raftkv.daemons.node.front import listen_reason
from raftkv.daemons.node.options import NodeOptions
from raftkv.daemons.tasks import Tasks
from raftkv.protocol.addresses import parse_address
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.messages import Hello
from raftkv.protocol.node_records import SHARDKV, AssignmentState
from raftkv.protocol.request_codec import encode
from raftkv.protocol.requests.cluster import GetStatus
from raftkv.protocol.requests.nodes import ForwardRedis
from raftkv.protocol.transport.channel import Channel
from raftkv.protocol.transport.connection import accepting
from raftkv.protocol.transport.descriptors import backlog
from raftkv.protocol.transport.listening import listen
from raftkv.protocol.transport.strangers import Strangers

INTERVAL_S: Final = 1.0
GRACE_S: Final = 10.0
"""How long the address is left to a daemon that starts, and clients to one that stalls."""
TIMEOUT_S: Final = 5.0
DIALS_MAX: Final = 8
ASKED_MAX: Final = 3
"""How many other daemons are tried in one round."""
NOT_APPLIED: Final = "LOADING nothing was applied; try again"
"""The workers of job queues survive this error, unlike most others."""


class RedisPort:
    """`find_daemons()` returns the addresses of the joined groups' replicas, or raises a RaftKVError.

    `problem` says why clients aren't served, and is empty while they are. It `is_lasting` unless the node is just
    waiting for its own daemons.
    """

    def __init__(
        self,
        options: NodeOptions,
        hello: Callable[[], Hello],
        find_daemons: Callable[[], Awaitable[list[str]]],
        tasks: Tasks,
        rng: random.Random,
        strangers: Strangers | None,
    ) -> None:
        assert options.shared.redis_listen is not None
        self._address = options.shared.redis_listen
        self._shared = options.shared
        self._hello = hello
        self._find_daemons = find_daemons
        self._tasks = tasks
        self._rng = rng
        self._strangers = strangers
        self._loop = asyncio.get_running_loop()
        self._server: asyncio.Server | None = None
        self._target: Channel | None = None
        """A connection to the daemon that gets the clients."""
        self._served_s = 0.0
        self._left_until_s = self._loop.time() + GRACE_S
        self._dials = asyncio.Semaphore(DIALS_MAX)
        self._clients: dict[ForwardedClient, None] = {}
        self._waiting = f"nothing serves Redis clients at {self._address} yet"
        self.problem = self._waiting

    @property
    def is_lasting(self) -> bool:
        return self.problem not in ("", self._waiting)

    @property
    def is_forwarding(self) -> bool:
        return self._server is not None and not self.problem

    async def run(self, children: Callable[[], Sequence[Child]]) -> None:
        try:
            while True:
                self.problem = await self._tend([each for each in children() if each.assignment.group.role == SHARDKV])
                await asyncio.sleep(INTERVAL_S)
        finally:
            self._close()

    async def _tend(self, own: list[Child]) -> str:
        """Listen only with a daemon to forward to, because scripts take an open port for a working one."""
        statuses = [status for each in own if (status := each.report().status) is not None]
        has_it, wants_it = any(each.has_redis for each in statuses), any(each.wants_redis for each in statuses)
        has_voter = any(each.assignment.state is AssignmentState.ACTIVE for each in own)
        if has_it or (wants_it and self._server is not None):
            self._close()
            self._left_until_s = self._loop.time() + GRACE_S
            return "" if has_it else self._waiting
        if not wants_it and (problem := await self._aim(has_voter=has_voter)):
            self._left_until_s = self._loop.time() + GRACE_S
            return problem
        if self._server is None and has_voter and self._loop.time() < self._left_until_s:
            return self._waiting
        problem = await self._listen(is_own_silent=len(statuses) < sum(each.process is not None for each in own))
        return problem or (self._waiting if wants_it else "")

    async def _listen(self, *, is_own_silent: bool) -> str:
        if self._server is None:
            try:
                self._server = await listen(self._accept, *parse_address(self._address), backlog())
            except OSError as error:
                if is_own_silent and not self.is_lasting:  # a daemon that hangs keeps the address until it is killed
                    return self._waiting
                return f"it can't listen on {self._address} for Redis clients: {listen_reason(error)}"
        return ""

    async def _aim(self, *, has_voter: bool) -> str:
        """Keep the target through an election or a short stall, because a change disconnects all clients."""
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
            with suppress(RaftKVError):
                channel = await self._open(address)
                if (found := await self._examine(channel)) == "":
                    # After a reboot, the address has another process. Idle clients would wait for the old one.
                    self._set_target(channel, keeps_clients=address == answered_at)
                    self._served_s = self._loop.time()
                    return ""
                channel.close()
                problem = problem or found
        if has_voter or not addresses:
            return self._waiting
        reason = problem or "none responds that has --redis-listen, and release 0.5.0 or later"
        return f"it has no daemon for the Redis clients at {self._address}, and no other node's is ready: {reason}"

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

    def _close(self) -> None:
        if self._server is not None:
            self._server.close()
            self._server = None
        self._set_target(None)

    def _accept(self) -> asyncio.BaseProtocol:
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
