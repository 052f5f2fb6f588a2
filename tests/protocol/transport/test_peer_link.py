"""Links between Raft peers: reconnection, up and down events, refusals, and the bounded send queue."""

from __future__ import annotations

import asyncio
import random
import socket
import time
from typing import Any

import pytest

from raftkv.protocol.errors import BadVersion, Malformed, RaftKVError, ReplicaMustBeReplaced, WrongPeer
from raftkv.protocol.frames import encode_frame
from raftkv.protocol.limits import PEER_UNACKED_TIMEOUT_MS
from raftkv.protocol.messages import Hello, decode_hello, encode_hello_reply, encode_refused
from raftkv.protocol.raft_codec import decode_raft, encode_raft
from raftkv.protocol.transport import peer_link
from raftkv.protocol.transport.connection import Connection, Server
from raftkv.protocol.transport.peer_link import PeerLink
from raftkv.raft.messages import Message, TimeoutNow
from tests.protocol.loops import both_loops, run, until
from tests.virtual import NEVER_S

PEER_HELLO = Hello(role="controller", replica=1, purpose="peer")


class Peer:
    """A replica that listens; `refusal` is its answer to hello, if any."""

    def __init__(self) -> None:
        self.hellos: list[Hello] = []
        self.messages: list[Message] = []
        self.connections: list[Connection] = []
        self.refusal: RaftKVError | None = None
        self.reply = encode_hello_reply(PEER_HELLO)
        self.port = 0
        self.server: Server | None = None

    async def start(self) -> None:
        self.server = await Server.listen("127.0.0.1", self.port, self._on_connection)
        self.port = self.server.port

    async def stop(self) -> None:
        assert self.server is not None
        self.server.abort()
        await until(lambda: self.server is not None and not self.server.connections)

    def _on_connection(self, connection: Connection) -> None:
        self.connections.append(connection)
        connection.on_frame = self._on_frame
        connection.on_lost = lambda connection, error: None

    def _on_frame(self, connection: Connection, frame: list[Any]) -> None:
        if frame[0] == 1:
            self.hellos.append(decode_hello(frame))
            if self.refusal is not None:
                raise self.refusal
            connection.send(self.reply)
        else:
            self.messages.append(decode_raft(frame))


class Owner:
    """Owns the link, and records its callbacks."""

    def __init__(self, port: int, **options: Any) -> None:
        self.events: list[str] = []
        self.refusals: list[RaftKVError] = []
        self.objection: RaftKVError | None = None
        self.replica = 2
        self.link = PeerLink(
            [f"127.0.0.1:{port}"],
            lambda: Hello(role="controller", replica=self.replica, purpose="peer"),
            rng=random.Random(1),
            on_up=self._on_up,
            on_down=lambda: self.events.append("down"),
            on_refused=self.refusals.append,
            **options,
        )

    def _on_up(self, reply: Hello) -> None:
        if self.objection is not None:
            raise self.objection
        assert reply.replica == 1
        self.events.append("up")

    async def close(self) -> None:
        self.link.close()
        await until(lambda: asyncio.all_tasks() == {asyncio.current_task()})


@both_loops
def test_messages_arrive_in_order(loop: str) -> None:
    async def main() -> None:
        peer = Peer()
        await peer.start()
        owner = Owner(peer.port)
        assert not owner.link.send(b"dropped: it is down")
        owner.link.start()
        await until(lambda: owner.events == ["up"])
        for term in range(50):
            assert owner.link.send(encode_raft(TimeoutNow(term, 2)))
        await until(lambda: len(peer.messages) == 50)
        assert peer.messages == [TimeoutNow(term, 2) for term in range(50)]
        assert peer.hellos[0].purpose == "peer"
        assert owner.link.dropped == 1
        assert owner.link._connection is not None
        assert owner.link._connection._transport is not None
        sock = owner.link._connection._transport.get_extra_info("socket")
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == PEER_UNACKED_TIMEOUT_MS
        await owner.close()
        assert owner.events == ["up"]  # closing is not reported
        await peer.stop()

    run(loop, main)


@both_loops
def test_the_link_connects_when_the_peer_starts_and_reconnects_after_a_crash(loop: str) -> None:
    async def main() -> None:
        peer = Peer()
        await peer.start()
        await peer.stop()
        owner = Owner(peer.port)
        owner.link.start()
        await until(lambda: owner.link._pause is not None)
        assert owner.events == []
        await peer.start()
        await until(lambda: owner.link.up)
        await peer.stop()
        await until(lambda: owner.events == ["up", "down"])
        assert not owner.link.send(b"x")
        await peer.start()
        await until(lambda: owner.events == ["up", "down", "up"])
        await owner.close()
        await peer.stop()

    run(loop, main)


@both_loops
def test_skip_backoff_dials_immediately(loop: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_link, "BACKOFF_S_MIN", NEVER_S)

    async def main() -> None:
        peer = Peer()
        await peer.start()
        await peer.stop()
        owner = Owner(peer.port)
        owner.link.skip_backoff()  # no backoff yet
        owner.link.start()
        await until(lambda: owner.link._pause is not None)
        await peer.start()
        assert not owner.link.up
        owner.link.skip_backoff()
        owner.link.skip_backoff()
        await until(lambda: owner.link.up)
        owner.link.skip_backoff()
        assert len(peer.hellos) == 1
        await owner.close()
        await peer.stop()

    run(loop, main)


@both_loops
def test_reconnect_sends_a_new_hello(loop: str) -> None:
    async def main() -> None:
        peer = Peer()
        await peer.start()
        owner = Owner(peer.port)
        owner.link.start()
        owner.link.reconnect()  # before it is up
        await until(lambda: owner.link.up)
        owner.link.send(encode_raft(TimeoutNow(1, 2)))
        owner.replica = 3
        owner.link.reconnect()
        await until(lambda: peer.hellos[-1].replica == 3 and owner.link.up)
        assert peer.messages == [TimeoutNow(1, 2)]  # the queued frame was sent
        assert owner.events == ["up", "down", "up"]
        await owner.close()
        await peer.stop()

    run(loop, main)


def test_refusals_are_reported_and_the_link_retries() -> None:
    async def main() -> None:
        peer = Peer()
        peer.refusal = WrongPeer("not you")
        await peer.start()
        owner = Owner(peer.port)
        owner.link.start()
        await until(lambda: owner.refusals)
        assert isinstance(owner.refusals[0], WrongPeer)
        assert owner.events == []
        peer.refusal = None
        await until(lambda: owner.link.up)  # it is tried again
        peer.connections[-1].send(encode_refused(ReplicaMustBeReplaced("wiped")))
        await until(lambda: len(owner.refusals) == 2)
        assert isinstance(owner.refusals[1], ReplicaMustBeReplaced)
        assert owner.events == ["up", "down"]
        await owner.close()
        await peer.stop()

    run("virtual", main)


def test_another_version_and_unexpected_messages_are_refused() -> None:
    async def main() -> None:
        peer = Peer()
        peer.reply = encode_frame([2, 99])
        await peer.start()
        owner = Owner(peer.port)
        owner.link.start()
        await until(lambda: owner.refusals)
        assert isinstance(owner.refusals[0], BadVersion)
        peer.reply = encode_hello_reply(PEER_HELLO) + encode_raft(TimeoutNow(1, 1))
        await until(lambda: isinstance(owner.refusals[-1], Malformed))
        assert owner.events == []
        await owner.close()
        await peer.stop()

    run("virtual", main)


def test_an_error_from_on_up_refuses_the_peer() -> None:
    async def main() -> None:
        peer = Peer()
        await peer.start()
        owner = Owner(peer.port)
        owner.objection = WrongPeer("I meant another one")
        owner.link.start()
        await until(lambda: owner.refusals)
        assert owner.refusals == [owner.objection]
        assert not owner.link.up
        await owner.close()
        await peer.stop()

    run("virtual", main)


@both_loops
def test_frames_above_the_queue_limit_are_dropped(loop: str) -> None:
    async def main() -> None:
        peer = Peer()
        await peer.start()
        owner = Owner(peer.port, queue_bytes_max=1_000_000)
        owner.link.start()
        await until(lambda: owner.link.up)
        peer.connections[0].hold()
        frame = encode_raft(TimeoutNow(1, 2)) * 10_000
        for _ in range(1000):
            owner.link.send(frame)
            assert owner.link.out_bytes <= 1_000_000
            await asyncio.sleep(0)
        assert owner.link.dropped > 0
        await owner.close()
        await peer.stop()

    run(loop, main)


@both_loops
def test_close_at_any_moment_leaves_no_task_and_calls_no_callback(loop: str) -> None:
    async def main() -> None:
        peer = Peer()
        await peer.start()
        for iterations in range(12):
            owner = Owner(peer.port)
            owner.link.start()
            for _ in range(iterations):
                await asyncio.sleep(0)
            await owner.close()
            assert "down" not in owner.events
        never_started = Owner(peer.port)
        await never_started.close()
        await peer.stop()

    run(loop, main)


class BusyPeer(Peer):
    """Closes the previous connection after a new hello, as a replica does. Its first reply blocks the event loop."""

    def _on_frame(self, connection: Connection, frame: list[Any]) -> None:
        if frame[0] != 1:
            return super()._on_frame(connection, frame)
        connection.send_now(self.reply)
        for previous in self.connections[:-1]:
            previous.close()
        if len(self.connections) == 1:
            time.sleep(1.1 * peer_link.CONNECT_TIMEOUT_S)
        return None


@both_loops
def test_a_hello_that_arrives_together_with_the_timeout_leaves_one_stable_connection(loop: str, monkeypatch) -> None:
    monkeypatch.setattr(peer_link, "CONNECT_TIMEOUT_S", 0.2)

    async def main() -> None:
        peer = BusyPeer()
        await peer.start()
        owner = Owner(peer.port)
        owner.link.start()
        await until(lambda: owner.link.up or len(peer.connections) > 20)
        assert owner.link.send(encode_raft(TimeoutNow(1, 2)))
        await until(lambda: peer.messages)
        assert owner.events == ["up"]
        await owner.close()
        await until(lambda: not peer.server.connections)
        await peer.stop()

    run(loop, main)


def test_the_end_of_an_earlier_connection_does_not_affect_the_link() -> None:
    async def main() -> None:
        peer = Peer()
        await peer.start()
        owner = Owner(peer.port)
        owner.link.start()
        await until(lambda: owner.link.up)
        earlier = owner.link._connection
        on_lost = earlier.on_lost
        owner.link.reconnect()
        await until(lambda: owner.events == ["up", "down", "up"])
        on_lost(earlier, Malformed("late"))
        await asyncio.sleep(5)
        assert owner.events == ["up", "down", "up"] and not owner.refusals
        await owner.close()
        await peer.stop()

    run("virtual", main)


@both_loops
def test_refusal_of_an_outdated_hello_is_ignored(loop: str) -> None:
    """A replica that has been admitted meanwhile would exit because of it."""

    class SlowPeer(Peer):
        def _on_frame(self, connection: Connection, frame: list[Any]) -> None:
            if not self.hellos:
                self.hellos.append(decode_hello(frame))
                owner.link.reconnect()
                raise ReplicaMustBeReplaced("not a member yet")
            super()._on_frame(connection, frame)

    async def main() -> None:
        nonlocal owner
        peer = SlowPeer()
        await peer.start()
        owner = Owner(peer.port)
        owner.link.start()
        await until(lambda: owner.events == ["up"])
        assert owner.refusals == []
        await owner.close()
        await peer.stop()

    owner = None
    run(loop, main)
