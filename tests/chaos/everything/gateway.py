"""A Redis connection to a real daemon, with the interface of `raftkv.sim.queues.connection`.

The gateway's guarantees end when it writes a reply, so the history must have every reply that was written. The
connection therefore bypasses the proxy, and a client that times out closes only its sending side. The gateway's own
requests to the groups do pass through the proxy.
"""

import asyncio
from contextlib import suppress

import hiredis

LOGIN_TIMEOUT_S = 2.0


class Connection(asyncio.Protocol):
    """Sends one pipeline at a time."""

    def __init__(self):
        self.is_open = self.quits = False
        self._reader = hiredis.Reader()
        self._ended = asyncio.Event()

    @classmethod
    async def open(cls, daemon, user, password):
        """Return a connection, which is closed unless the login has succeeded."""
        connection, replies = cls(), []
        with suppress(OSError):
            await asyncio.get_running_loop().create_connection(lambda: connection, "127.0.0.1", daemon.redis_port)
        if connection.is_open:
            await connection.ask([[b"AUTH", user.encode(), password.encode()]], replies.extend, LOGIN_TIMEOUT_S)
        if replies != [b"OK"]:
            connection.close()
        return connection

    def connection_made(self, transport):
        self._transport, self.is_open = transport, True

    def connection_lost(self, error):
        self.is_open = False
        self._ended.set()

    def data_received(self, data):
        self._reader.feed(data)
        while (reply := self._reader.gets()) is not False:
            self._replies.append(reply)
            if len(self._replies) == self._expected:
                self._ended.set()
                try:
                    self._on_replies(self._replies)
                except Exception as error:  # the event loop would only log it
                    self._error = error

    async def ask(self, commands, on_replies, timeout_s):
        """Return whether all replies arrived in time. `on_replies` gets them even if they arrive later."""
        self._replies, self._expected, self._on_replies, self._error = [], len(commands), on_replies, None
        self._ended.clear()
        self._transport.write(b"".join(hiredis.pack_command(tuple(command)) for command in commands))
        try:
            await asyncio.wait_for(self._ended.wait(), timeout_s)
        except TimeoutError:
            self.close()
        if self._error is not None:
            raise self._error
        return len(self._replies) == self._expected

    def close(self):
        if self.is_open:
            self.is_open = False
            with suppress(OSError):
                self._transport.write_eof()
