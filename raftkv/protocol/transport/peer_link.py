"""The outbound link to a Raft peer. It retries until it connects, and reconnects when the connection breaks.

Messages are sent or dropped, never queued for later, because Raft retransmits what it needs. A link has no heartbeats;
TCP detects an unresponsive peer. A link's memory use must stay bounded, so it drops messages above a limit.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from raftkv.protocol.addresses import is_ip_address, parse_address
from raftkv.protocol.errors import ConnectFailed, ConnectionLost, Malformed, RaftKVError
from raftkv.protocol.frames import KIND
from raftkv.protocol.limits import CONNECT_TIMEOUT_S, PEER_QUEUE_BYTES_MAX, PEER_UNACKED_TIMEOUT_MS
from raftkv.protocol.messages import KIND_HELLO_REPLY, KIND_REFUSED, Hello, decode_hello, decode_refused
from raftkv.protocol.raft_codec import RAFT_KINDS
from raftkv.protocol.transport.connection import Connection
from raftkv.protocol.transport.dialing import dial

if TYPE_CHECKING:
    import ssl

BACKOFF_S_MIN = 0.05
BACKOFF_S_MAX = 1.0


class PeerLink:
    """One outgoing link, which carries Raft messages to a peer.

    The peer may be at any of `addresses`, which may be replaced at any time. `address` is the one that was dialled
    last; after a failure the next one is tried.

    `hello()` returns the hello for each new connection. `on_up(reply)` is called when the peer has answered it, and
    `on_down()` when the connection breaks after that. `on_refused(error)` is called when the peer refuses the hello or
    the connection. The link then keeps retrying with the maximum backoff. If `on_up` raises a RaftKVError, the
    connection is aborted and `on_refused` gets the error. `on_message(frame)` gets the Raft messages that the peer
    sends back on the link.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        hello: Callable[[], Hello],
        *,
        rng: random.Random,
        on_up: Callable[[Hello], None],
        on_down: Callable[[], None],
        on_refused: Callable[[RaftKVError], None],
        on_message: Callable[[list[Any]], None] | None = None,
        ssl: ssl.SSLContext | None = None,
        queue_bytes_max: int = PEER_QUEUE_BYTES_MAX,
    ) -> None:
        self.addresses = addresses
        self.address = addresses[0]
        self.dropped = 0
        self.tried = False
        """Whether the first attempt to connect has ended, successfully or not."""
        self.seen_at = ""
        """The IP address from which the peer has last connected. Its name may still resolve to an earlier one."""
        self._hello = hello
        self._rng = rng
        self._on_up = on_up
        self._on_down = on_down
        self._on_refused = on_refused
        self._on_message = on_message
        self._ssl = ssl
        self._queue_bytes_max = queue_bytes_max
        self._connection: Connection | None = None
        self._task: asyncio.Task[None] | None = None
        self._pause: asyncio.Future[None] | None = None
        self._generation = 0
        self._failures = 0

    @property
    def up(self) -> bool:
        return self._connection is not None

    @property
    def out_bytes(self) -> int:
        return self._connection.out_bytes if self._connection is not None else 0

    def start(self) -> None:
        """Begin to dial, in a task that runs until `close`. Call this only once."""
        assert self._task is None, "a link is started once"
        self._task = asyncio.get_running_loop().create_task(self._run(), name=f"link to {self.address}")

    def send(self, frame: bytes) -> bool:
        """Send a frame. Return False if it was dropped, because the link is down or too many bytes are queued."""
        connection = self._connection
        if connection is None or connection.out_bytes + len(frame) > self._queue_bytes_max:
            self.dropped += 1
            return False
        connection.send_now(frame)  # an iteration rarely has two frames for one peer, and latency matters
        return True

    def moved(self, addresses: Sequence[str]) -> None:
        """Replace the peer's addresses. Dial the first one immediately, unless the link already uses it."""
        self.addresses = addresses
        if self.address != addresses[0]:
            self._failures = 0
            self.reconnect()
            self.skip_backoff()

    def skip_backoff(self) -> None:
        """End the current backoff, if any, because the peer is known to be up."""
        if self._pause is not None and not self._pause.done():
            self._pause.set_result(None)

    def reconnect(self) -> None:
        """Close the connection after the queued frames are sent, and dial again, with a new hello."""
        self._generation += 1
        if self._connection is not None:
            self._connection.close()

    def close(self) -> None:
        """Send the queued frames, and end the link. No callback is called any more."""
        if self._task is not None:
            self._task.cancel()
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    # ---- internals

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        backoff_s = BACKOFF_S_MIN
        while True:
            attempt, generation = _Attempt(self), self._generation
            self.address = self.addresses[self._failures % len(self.addresses)]
            try:
                connection = await dial(
                    self.address,
                    attempt.make_connection,
                    self._hello,
                    attempt.hello_reply,
                    ssl=self._ssl,
                    timeout_s=CONNECT_TIMEOUT_S,
                    via=self._via(),
                )
                if generation != self._generation:
                    connection.abort()  # `reconnect` was called meanwhile: our hello is outdated
                elif connection.closing:
                    await attempt.lost  # the peer's hello was followed by an error, which this waits for
                else:
                    await self._use(connection, attempt.hello_reply.result(), attempt.lost)
                    backoff_s = BACKOFF_S_MIN
            except ConnectFailed:
                self._failures += 1  # the peer isn't listening: retry
            except RaftKVError as error:
                self._failures += 1
                attempt.refusal = error
            if attempt.refusal is not None and generation == self._generation:  # a new hello may be accepted
                self._on_refused(attempt.refusal)
                backoff_s = BACKOFF_S_MAX
            self.tried = True
            self._pause = loop.create_future()
            await asyncio.wait([self._pause], timeout=backoff_s * (0.5 + self._rng.random() / 2))
            backoff_s = BACKOFF_S_MIN if self._pause.done() else min(2 * backoff_s, BACKOFF_S_MAX)
            self._pause = None

    def _via(self) -> str:
        """Every other round of attempts goes to `seen_at`, if the peer's address is a name."""
        is_turn = self._failures // len(self.addresses) % 2 == 1
        return self.seen_at if is_turn and not is_ip_address(parse_address(self.address)[0]) else ""

    async def _use(self, connection: Connection, reply: Hello, lost: asyncio.Future[None]) -> None:
        """Keep the link up on this connection until `lost` is done. Raise the RaftKVError that `on_up` raises."""
        connection.set_user_timeout(PEER_UNACKED_TIMEOUT_MS)
        self._connection = connection
        try:
            self._on_up(reply)
            self.tried = True
            await lost
        except RaftKVError:
            connection.abort()
            raise
        finally:
            # False after `close`, which calls no callback. Compiled code would assume that `_connection` is still set.
            was_up = self.up
            self._connection = None
        if was_up:
            self._on_down()

    def _receive(self, connection: Connection, frame: list[Any]) -> bool:
        """Pass on a Raft message. Return False if the frame is none, or if the link takes none."""
        if self._on_message is None or frame[KIND] not in RAFT_KINDS:
            return False
        if connection is self._connection:
            self._on_message(frame)
        return True


class _Attempt:
    """The events of one connection. They may occur after the link has dialled the next, and must not affect that."""

    def __init__(self, link: PeerLink) -> None:
        loop = asyncio.get_running_loop()
        self.hello_reply: asyncio.Future[Hello] = loop.create_future()
        self.lost: asyncio.Future[None] = loop.create_future()
        self.refusal: RaftKVError | None = None
        self._link = link

    def make_connection(self) -> Connection:
        return Connection(
            self._on_frame, self._on_lost, label=f"link to {self._link.address}", reads_when_congested=True
        )

    def _on_frame(self, connection: Connection, frame: list[Any]) -> None:
        if self._link._receive(connection, frame):
            return
        if frame[KIND] == KIND_REFUSED:
            self.refusal = decode_refused(frame)
            connection.close()
        elif frame[KIND] == KIND_HELLO_REPLY and not self.hello_reply.done():
            self.hello_reply.set_result(decode_hello(frame))
        else:
            raise Malformed("a Raft peer may send only the handshake and Raft messages on this link")

    def _on_lost(self, connection: Connection, error: Exception | None) -> None:
        if self.refusal is None and isinstance(error, RaftKVError):
            self.refusal = error  # this end refuses: the peer sent an invalid message
        if not self.hello_reply.done():
            self.hello_reply.set_exception(self.refusal or ConnectionLost(str(error or "the connection was closed")))
        if not self.lost.done():
            self.lost.set_result(None)
