"""`Pool`: the connection pool. It keeps one connection per server, opened on demand and reopened after a failure.

Concurrent requests to a server share one connection attempt, which continues if they are cancelled or time out
(docs/decisions/0037-handshakes.md). The pool owns the connecting tasks, and `close` ends them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from functools import partial
from typing import TYPE_CHECKING

from raftkv.client.forks import let_go
from raftkv.protocol.addresses import is_ip_address, parse_address
from raftkv.protocol.credentials import Credentials, Password
from raftkv.protocol.errors import BadRequest, ConnectFailed, NotAuthenticated, TlsRequired
from raftkv.protocol.limits import CONNECT_TIMEOUT_S
from raftkv.protocol.messages import Hello
from raftkv.protocol.transport.channel import Channel, settle

if TYPE_CHECKING:
    import ssl

ROTATION_GRACE_S = 3.0
"""How long a client waits for its password file to change after a server has revoked its login.

`raftkv-ctl secret NAME > FILE` revokes the old secret before it writes the new one."""

SHORT_DIALS = 2
"""How many of a new client's first dials to a host name end when their handshake stalls. The name may be that of a load
balancer, which sends the next connection to another daemon."""

SOFT_TICKS = 10
"""A soft timeout is a chain of this many timers, so it lasts at least as many iterations of the event loop. A handshake
with TLS and a cluster key needs about eight."""


class Pool:
    """The connections of one client.

    `cluster_id` is learned from the first controller that knows it, and then required of every server.
    """

    def __init__(
        self, ssl: ssl.SSLContext | None = None, credentials: Credentials | None = None, insecure: bool = False
    ) -> None:
        self.credentials = credentials
        self.insecure = insecure
        self.withheld = ""
        """The text for `HandshakeRefused.withheld`."""
        self.cluster_id = b""
        self.ssl = ssl
        self.address = ""
        """The address of the daemon that forwards requests through this pool, if any."""
        self._channels: dict[str, Channel] = {}
        self._dials: dict[str, asyncio.Task[Channel]] = {}
        self._waiters: dict[str, list[asyncio.Future[Channel]]] = {}
        self._short_dials_left = SHORT_DIALS
        self.closed = False
        self.rotation_grace_s = ROTATION_GRACE_S
        self._revoked_s = float("-inf")

    @property
    def has_password_file(self) -> bool:
        """Whether a new connection may succeed although the current secret was revoked."""
        return isinstance(self.credentials, Password) and self.credentials.reread is not None

    @property
    def is_used(self) -> bool:
        """Whether there are open or pending connections. They belong to the event loop that created them."""
        return bool(self._channels or self._dials)

    def ready(self, address: str) -> Channel | None:
        """Return the open connection to `address`; None if there is none."""
        channel = self._channels.get(address)
        return channel if channel is not None and not channel.closed else None

    async def get(self, address: str, *, timeout_s: float, soft_timeout_s: float | None = None) -> Channel:
        """Return the connection to `address`. Dial first if there is none.

        Raise ConnectFailed, or the server's HandshakeRefused or Busy. A handshake that stalls for CONNECT_TIMEOUT_S
        also raises ConnectFailed, but continues, so that a later call may get its connection.

        `soft_timeout_s` is a second limit, which doesn't count the delays of this process's own event loop.
        """
        channel = self.ready(address)
        if channel is not None:
            return channel
        if self.closed:
            raise ConnectFailed(address, "the client is closed")
        task = self._dials.get(address)
        if task is None:
            task = asyncio.get_running_loop().create_task(self._dial(address), name=f"dial {address}")
            self._dials[address] = task
            task.add_done_callback(_retrieve)
        waiter = _shield(task)
        self._waiters.setdefault(address, []).append(waiter)
        if soft_timeout_s is not None:
            after_soft_timeout(soft_timeout_s, partial(settle, waiter, _timed_out(address, soft_timeout_s)))
        try:
            async with asyncio.timeout(timeout_s):
                return await waiter
        except TimeoutError:
            raise _timed_out(address, timeout_s) from None
        except asyncio.CancelledError:
            current = asyncio.current_task()
            if not task.cancelled() or (current is not None and current.cancelling()):
                raise
            raise ConnectFailed(address, "the client was closed") from None

    def keep_only(self, addresses: Collection[str]) -> None:
        """Close idle connections to all other addresses, whose servers have left the cluster."""
        for address, channel in list(self._channels.items()):
            if address not in addresses and channel.in_flight == 0:
                del self._channels[address]
                channel.close()

    def drop_unidentified(self) -> None:
        """Close the connections to servers that didn't know their cluster's ID yet. Their requests are retried."""
        for address, channel in list(self._channels.items()):
            if not channel.server_hello.cluster_id:
                del self._channels[address]
                channel.abort("the connection is older than the cluster")

    def inherited(self) -> Pool:
        """Return a pool for the child of a fork: this one without its connections, which belong to the parent."""
        for channel in self._channels.values():
            descriptor = channel.fileno()
            if descriptor >= 0:
                let_go(descriptor)
        pool = Pool(self.ssl, self.credentials, self.insecure)
        pool.cluster_id, pool.withheld = self.cluster_id, self.withheld
        pool.closed = self.closed
        return pool

    async def close(self) -> None:
        self.closed = True
        tasks = list(self._dials.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        channels = list(self._channels.values())
        self._channels.clear()
        for channel in channels:
            channel.close()
        for channel in channels:
            await channel.wait_closed()

    async def _dial(self, address: str) -> Channel:
        try:
            channel = await self._log_in(address)
        finally:
            self._dials.pop(address, None)
            self._waiters.pop(address, None)
        self._channels[address] = channel
        channel.on_closed = self._forget
        hello = channel.server_hello
        if hello.role == "controller" and hello.cluster_id and not self.cluster_id:
            self.cluster_id = hello.cluster_id
        return channel

    async def _log_in(self, address: str) -> Channel:
        """Open a connection. If the secret is refused and the password file has another, try that one.

        During the grace period, a refusal is raised as the cause of a ConnectFailed, so that the request is retried.
        """
        on_stall = None if self._take_short_dial(address) else partial(self._fail_waiters, address)
        while True:
            used = self.credentials
            try:
                hello = Hello(cluster_id=self.cluster_id, address=self.address, credentials=used)
                return await Channel.open(
                    address, hello, ssl=self.ssl, timeout_s=CONNECT_TIMEOUT_S, on_stall=on_stall, insecure=self.insecure
                )
            except NotAuthenticated as refusal:
                if not isinstance(used, Password) or used.reread is None or isinstance(refusal, TlsRequired):
                    raise
                if self.credentials is not used:  # it was replaced during this attempt
                    continue
                try:
                    current = Password(used.user, used.reread(), used.reread)
                except (ValueError, BadRequest) as error:
                    refusal = NotAuthenticated(f"{refusal.reason}; {error}")
                else:
                    if current.secret != used.secret:
                        self.credentials = current
                        continue
                if asyncio.get_running_loop().time() < self._revoked_s + self.rotation_grace_s:
                    raise ConnectFailed(address, "the secret was revoked; waiting for a new one") from refusal
                raise refusal from None

    def _take_short_dial(self, address: str) -> bool:
        if self.cluster_id or not self._short_dials_left or is_ip_address(parse_address(address)[0]):
            return False
        self._short_dials_left -= 1
        return True

    def _fail_waiters(self, address: str, error: ConnectFailed) -> None:
        for waiter in self._waiters.pop(address, ()):
            settle(waiter, error)

    def _forget(self, channel: Channel) -> None:
        if channel.revocation is not None:
            self._revoked_s = asyncio.get_running_loop().time()
        if self._channels.get(channel.address) is channel:
            del self._channels[channel.address]


def after_soft_timeout(delay_s: float, callback: Callable[[], None], ticks: int = SOFT_TICKS) -> None:
    """Like `call_later`, but the event loop's own delays don't count."""
    if ticks:
        tick_s = delay_s / ticks
        asyncio.get_running_loop().call_later(tick_s, after_soft_timeout, delay_s - tick_s, callback, ticks - 1)
    else:
        callback()


def _timed_out(address: str, timeout_s: float) -> ConnectFailed:
    return ConnectFailed(address, f"no connection within {timeout_s:.3g} s")


def _shield(task: asyncio.Task[Channel]) -> asyncio.Future[Channel]:
    """Like `asyncio.shield`, which since Python 3.14 logs a traceback if the task fails after its waiter has left."""
    outcome: asyncio.Future[Channel] = task.get_loop().create_future()

    def relay(_: object) -> None:
        if outcome.done() or task.cancelled():
            outcome.cancel()
        elif error := task.exception():
            outcome.set_exception(error)
        else:
            outcome.set_result(task.result())

    task.add_done_callback(relay)
    outcome.add_done_callback(lambda _: task.remove_done_callback(relay))
    return outcome


def _retrieve(task: asyncio.Task[Channel]) -> None:
    """Mark a finished dial's exception as retrieved. Otherwise asyncio logs it if no request awaited the dial."""
    if not task.cancelled():
        task.exception()
