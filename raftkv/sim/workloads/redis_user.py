"""Simulated users of the Redis gateway. Their operations are recorded in the same history as those of SDK users."""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import hiredis

from raftkv.protocol.credentials import Password
from raftkv.protocol.errors import Denied, NotAuthenticated, OutcomeUnknown, RaftKVError, Unavailable
from raftkv.sim.check.history import Kind, Output
from raftkv.sim.recorder import Recorder
from raftkv.sim.scenario import WorkPlan
from raftkv.sim.workloads.users import KeyUser

REDIS_PORT = 6379
ERRORS: dict[str, Callable[[str], RaftKVError]] = {
    "ERR outcome unknown": OutcomeUnknown,
    "NOAUTH": NotAuthenticated,
    "WRONGPASS": NotAuthenticated,
    "NOPERM": Denied,
}
"""The error for a reply that begins with this text. Any other is Unavailable."""


def encode_command(arguments: Sequence[bytes]) -> bytes:
    return b"*%d\r\n" % len(arguments) + b"".join(b"$%d\r\n%b\r\n" % (len(each), each) for each in arguments)


class RedisClient(asyncio.Protocol):
    """A connection to the gateway of one daemon, for one command or pipeline at a time."""

    def __init__(self) -> None:
        self.messages: deque[bytes] = deque()
        """The Pub/Sub messages that it has received."""
        self._reader = hiredis.Reader()
        self._reply: asyncio.Future[Any] | None = None
        self.replies: list[Any] = []
        """The replies to the latest pipeline, including errors."""
        self._missing = 0
        self._transport: asyncio.Transport | None = None

    @property
    def is_open(self) -> bool:
        return self._transport is not None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        if self._reply is not None and not self._reply.done():
            self._reply.set_exception(OutcomeUnknown("the connection broke"))

    def data_received(self, data: bytes) -> None:
        self._reader.feed(data)
        while (reply := self._reader.gets()) is not False:
            if isinstance(reply, list) and reply[:1] == [b"message"]:
                self.messages.append(reply[2])
            elif self._reply is None or self._reply.done():
                return
            elif self._missing:
                self.replies.append(reply)
                self._missing -= 1
                if not self._missing:
                    self._reply.set_result(None)
            elif isinstance(reply, hiredis.ReplyError):
                error = next((ERRORS[text] for text in ERRORS if str(reply).startswith(text)), Unavailable)
                self._reply.set_exception(error(str(reply)))
            else:
                self._reply.set_result(reply)

    async def ask(self, *arguments: bytes) -> Any:
        """Send a command, and return its reply. Raise OutcomeUnknown, or another error if it wasn't executed."""
        return await self._send(encode_command(arguments))

    async def pipeline(self, commands: Sequence[Sequence[bytes]]) -> None:
        """Send commands at once, and wait until all have `replies`."""
        self.replies, self._missing = [], len(commands)
        await self._send(b"".join(map(encode_command, commands)))

    async def _send(self, data: bytes) -> Any:
        if self._transport is None:
            raise Unavailable("the connection broke")
        self._reply = asyncio.get_running_loop().create_future()
        self._transport.write(data)
        return await self._reply

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()


class Gateways:
    """One user's connection to the gateway of a random one of the `hosts`, of any group."""

    def __init__(
        self, hosts: Callable[[], Sequence[str]], rng: random.Random, timeout_s: float, login: Password | None = None
    ) -> None:
        self._hosts = hosts
        self._login = login
        self._rng = rng
        self._timeout_s = timeout_s
        self.client = RedisClient()

    async def ask(self, *arguments: bytes) -> Any:
        """Send a command, usually over the current connection if that is open."""
        if not self.client.is_open or self._rng.random() < 0.05:
            await self.connect()
        return await self.ask_same(*arguments)

    async def ask_same(self, *arguments: bytes) -> Any:
        """Send a command over the current connection. After a timeout it may still be executed."""
        try:
            async with asyncio.timeout(self._timeout_s):
                return await self.client.ask(*arguments)
        except TimeoutError:
            self.client.close()
            raise OutcomeUnknown("no reply in time") from None

    async def pipeline(self, commands: Sequence[Sequence[bytes]]) -> list[Any]:
        """Send commands over the current connection. Return the replies that arrive before it breaks or times out."""
        try:
            async with asyncio.timeout(self._timeout_s):
                await self.client.pipeline(commands)
        except (TimeoutError, RaftKVError):
            self.client.close()
        return self.client.replies

    async def connect(self, host: str | None = None) -> None:
        self.client.close()
        host = host or self._rng.choice(self._hosts())
        try:
            async with asyncio.timeout(self._timeout_s):
                _, self.client = await asyncio.get_running_loop().create_connection(RedisClient, host, REDIS_PORT)
        except (OSError, TimeoutError):
            raise Unavailable(f"{host} takes no connection") from None
        if self._login is not None:
            try:
                await self.ask_same(b"AUTH", self._login.user.encode(), self._login.secret)
            except RaftKVError as error:
                self.client.close()
                raise (error if error.definite else Unavailable(f"{host} doesn't answer AUTH")) from None


class RedisUser(KeyUser):
    """A user that reads and writes single keys at the gateways."""

    is_batched = True

    def __init__(self, host: str, recorder: Recorder, rng: random.Random, plan: WorkPlan, gateways: Gateways) -> None:
        super().__init__(host, recorder, rng, plan)
        self._ask = gateways.ask
        self._mix.update(cas=0, put_if=0)  # Redis has neither

    async def _read(self, key: bytes) -> Output:
        return Output.read(await self._ask(b"GET", key))

    async def _call(
        self, kind: Kind, key: bytes, value: bytes | None, expected: bytes | None, if_version: int | None
    ) -> Output:
        if kind is Kind.DELETE:
            return Output.deleted(await self._ask(b"DEL", key) == 1)
        assert value is not None
        await self._ask(b"APPEND" if kind is Kind.APPEND else b"SET", key, value)
        self._recorder.probes.hit(f"{kind} by Redis client")
        return Output.written()
