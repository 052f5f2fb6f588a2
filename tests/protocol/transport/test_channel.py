"""The client side of a connection: handshake, multiplexing, timeouts, and outcomes when it breaks."""

from __future__ import annotations

import asyncio
import contextlib
import gc
from typing import Any

import pytest

from raftkv.protocol.errors import (
    BadVersion,
    ConnectFailed,
    ConnectionLost,
    HandshakeRefused,
    NoAnswer,
    NotLeader,
    RaftKVError,
    ShuttingDown,
    WrongCluster,
)
from raftkv.protocol.frames import encode_frame
from raftkv.protocol.messages import (
    KIND_INTERIM_REPLY,
    Hello,
    encode_error_reply,
    encode_refused,
    encode_reply,
)
from raftkv.protocol.transport.channel import Channel
from raftkv.protocol.transport.connection import Connection
from tests.protocol.loops import both_loops, run, until
from tests.protocol.transport.fake_daemon import Daemon, echo
from tests.virtual import NEVER_S, about, now


def silent(connection: Connection, request_id: int, verb: int, body: list[Any]) -> None:
    """Never answers."""


async def refusal_of(address: str, timeout_s: float = NEVER_S) -> RaftKVError:
    with pytest.raises(RaftKVError) as caught:
        await Channel.open(address, Hello.of_client(), timeout_s=timeout_s)
    return caught.value


@both_loops
def test_replies_are_matched_to_requests_by_id(loop: str) -> None:
    async def main() -> None:
        held: list[tuple[Connection, int, list[Any]]] = []

        def in_reverse(connection: Connection, request_id: int, verb: int, body: list[Any]) -> None:
            held.append((connection, request_id, body))
            if len(held) == 100:
                for waiting, held_id, held_body in reversed(held):
                    waiting.send(encode_reply(held_id, held_body))

        daemon = Daemon(in_reverse)
        channel = await Channel.open(await daemon.start(), Hello.of_client(b"c" * 16))
        assert str(channel.server_hello) == "controller 1"
        assert daemon.hellos[0].cluster_id == b"c" * 16
        replies = await asyncio.gather(*(channel.request(1, [n], timeout_s=NEVER_S) for n in range(100)))
        assert replies == [[n] for n in range(100)]
        assert channel.in_flight == 0
        channel.close()
        await channel.wait_closed()
        await daemon.stop()

    run(loop, main)


@both_loops
def test_an_error_reply_is_raised_and_keeps_the_channel_open(loop: str) -> None:
    async def main() -> None:
        def refuse(connection: Connection, request_id: int, verb: int, body: list[Any]) -> None:
            connection.send(encode_error_reply(request_id, *NotLeader("h:1").to_wire()))

        daemon = Daemon(refuse)
        channel = await Channel.open(await daemon.start(), Hello.of_client())
        with pytest.raises(NotLeader) as caught:
            await channel.request(1, [], timeout_s=NEVER_S)
        assert caught.value.leader_address == "h:1"
        assert not channel.closed
        channel.abort()
        await daemon.stop()

    run(loop, main)


@both_loops
def test_interim_replies_precede_the_reply_and_are_dropped_after_it(loop: str) -> None:
    async def main() -> None:
        def in_parts(connection: Connection, request_id: int, verb: int, body: list[Any]) -> None:
            connection.send(encode_frame([KIND_INTERIM_REPLY, 0, ["first", request_id]]))
            connection.send(encode_frame([KIND_INTERIM_REPLY, 0, ["second", request_id]]))
            echo(connection, request_id, verb, body)

        daemon, parts = Daemon(in_parts), []
        channel = await Channel.open(await daemon.start(), Hello.of_client())
        for verb in (1, 2):
            assert await channel.request(verb, [], timeout_s=NEVER_S, on_interim=parts.append) == [verb]
            assert parts == [["first", 0], ["second", 0]]
        channel.abort()
        await daemon.stop()

    run(loop, main)


@both_loops
@pytest.mark.parametrize("fields", [[0, "not asked for"], [0], [[0], "bad ID"]])
def test_an_unusable_interim_reply_closes_the_connection(loop: str, fields: list[Any]) -> None:
    async def main() -> None:
        def in_parts(connection: Connection, request_id: int, verb: int, body: list[Any]) -> None:
            connection.send(encode_frame([KIND_INTERIM_REPLY, *fields]))
            echo(connection, request_id, verb, body)
            connection.on_frame = lambda connection, refusal: None

        daemon = Daemon(in_parts)
        channel = await Channel.open(await daemon.start(), Hello.of_client())
        with pytest.raises(ConnectionLost, match="interim reply"):
            await channel.request(1, [], timeout_s=NEVER_S)
        await daemon.stop()

    run(loop, main)


@both_loops
def test_a_reply_after_the_timeout_is_ignored(loop: str) -> None:
    async def main() -> None:
        held: list[tuple[Connection, int]] = []
        daemon = Daemon(lambda connection, request_id, verb, body: held.append((connection, request_id)))
        channel = await Channel.open(await daemon.start(), Hello.of_client())
        with pytest.raises(NoAnswer):
            await channel.request(1, [], timeout_s=0.05)
        assert channel.in_flight == 0
        await until(lambda: held)
        connection, request_id = held[0]
        connection.send(encode_reply(request_id, "late"))
        await until(lambda: channel.replies_received == 1)
        daemon.on_request = echo
        assert await channel.request(4, ["next"], timeout_s=NEVER_S) == [4, "next"]
        channel.abort()
        await daemon.stop()

    run(loop, main)


def test_each_request_times_out_at_its_own_deadline() -> None:
    """They share one timer, whatever the order of their deadlines, and one of them is answered before its own."""

    async def main() -> None:
        def echo_unless_empty(connection: Connection, request_id: int, verb: int, body: list[Any]) -> None:
            if body:
                echo(connection, request_id, verb, body)

        daemon = Daemon(echo_unless_empty)
        channel = await Channel.open(await daemon.start(), Hello.of_client())
        began_s = now()

        async def timed_out_after(timeout_s: float) -> float:
            with pytest.raises(NoAnswer, match=f"no answer within {timeout_s} s"):
                await channel.request(1, [], timeout_s=timeout_s)
            return now() - began_s

        timeouts_s = [5, 2, 9, 2]
        answer, *took_s = await asyncio.gather(
            channel.request(1, ["a"], timeout_s=3), *map(timed_out_after, timeouts_s)
        )
        assert answer == [1, "a"] and took_s == [about(timeout_s) for timeout_s in timeouts_s]
        assert await timed_out_after(1) == about(10), "the timer starts again after the channel was idle"
        channel.abort()
        await daemon.stop()

    run("virtual", main)


def test_send_delivers_exactly_one_answer_or_error() -> None:
    async def main() -> None:
        def by_verb(connection: Connection, request_id: int, verb: int, body: list[Any]) -> None:
            if verb == 1:
                echo(connection, request_id, verb, body)
            elif verb == 2:
                connection.send(encode_error_reply(request_id, *NotLeader("h:1").to_wire()))

        daemon = Daemon(by_verb)
        channel = await Channel.open(await daemon.start(), Hello.of_client())
        delivered: list[Any] = []

        def retry(error: Any) -> None:
            delivered.append(error)
            channel.send(3, [], 1, delivered.append)

        assert channel.is_writable
        channel.send(1, ["a"], 1, delivered.append)
        channel.send(2, [], 1, delivered.append)
        channel.send(3, [], 1, retry)
        channel.send(3, [], 10, delivered.append)
        assert (delivered, channel.in_flight) == ([], 4)
        await asyncio.sleep(3)
        channel.abort()
        await asyncio.sleep(20)
        assert delivered[0] == [1, "a"]
        assert [type(error) for error in delivered[1:]] == [NotLeader, NoAnswer, NoAnswer, ConnectionLost]
        assert channel.in_flight == 0 and not channel.is_writable
        await daemon.stop()

    run("virtual", main)


@both_loops
def test_a_cancelled_request_is_no_longer_in_flight(loop: str) -> None:
    async def main() -> None:
        daemon = Daemon(silent)
        channel = await Channel.open(await daemon.start(), Hello.of_client())
        request = asyncio.ensure_future(channel.request(1, [], timeout_s=NEVER_S))
        await until(lambda: channel.in_flight == 1)
        request.cancel()
        with pytest.raises(asyncio.CancelledError):
            await request
        assert channel.in_flight == 0
        channel.abort()
        await daemon.stop()

    run(loop, main)


@both_loops
@pytest.mark.parametrize("how", ["reset", "close", "refuse", "nonsense", "two replies in one"])
def test_a_broken_connection_ends_every_request_as_unknown(loop: str, how: str) -> None:
    async def main() -> None:
        def break_it(connection: Connection, request_id: int, verb: int, body: list[Any]) -> None:
            if body == [2]:
                if how == "reset":
                    connection.abort()
                elif how == "close":
                    connection.close()
                elif how == "refuse":
                    connection.refuse(ShuttingDown())
                elif how == "nonsense":
                    connection.send(b"\x00\x00\x00\x01\xc1")
                else:
                    connection.send(encode_frame([11, 0, 0, None, None]))

        closed: list[Channel] = []
        daemon = Daemon(break_it)
        channel = await Channel.open(await daemon.start(), Hello.of_client())
        channel.on_closed = closed.append
        requests = [asyncio.ensure_future(channel.request(1, [n], timeout_s=NEVER_S)) for n in range(3)]
        results = await asyncio.gather(*requests, return_exceptions=True)
        assert all(type(result) is ConnectionLost for result in results), results
        if how == "refuse":
            assert "shutting down" in str(results[0])
        await until(lambda: closed)
        assert closed == [channel]
        assert channel.closed
        with pytest.raises(ConnectFailed):  # nothing was sent: definite
            await channel.request(1, [], timeout_s=NEVER_S)
        await channel.wait_closed()
        await daemon.stop()

    run(loop, main)


@both_loops
def test_a_closed_port_or_an_invalid_host_raises_connect_failed(loop: str) -> None:
    async def main() -> None:
        daemon = Daemon(echo)
        address = await daemon.start()
        await daemon.stop()
        error = await refusal_of(address)
        assert isinstance(error, ConnectFailed)
        assert str(error) == f"{address}: connection refused"
        unknown = "x." * 150 + "invalid"  # too long for a name: no name server is asked
        error = await refusal_of(f"{unknown}:1", timeout_s=NEVER_S)
        assert isinstance(error, ConnectFailed)

    run(loop, main)


def test_an_unanswered_handshake_times_out() -> None:
    async def main() -> None:
        daemon = Daemon(echo, on_hello=lambda connection: None)
        started = now()
        error = await refusal_of(await daemon.start(), timeout_s=0.1)
        assert now() - started == about(0.1)
        assert isinstance(error, ConnectFailed)
        assert "no handshake reply within 0.1 s" in str(error)
        await daemon.stop()

    run("virtual", main)


@both_loops
def test_a_refused_or_invalid_handshake_raises_handshake_refused(loop: str) -> None:
    async def main() -> None:
        answers: dict[type[RaftKVError], bytes] = {
            WrongCluster: encode_refused(WrongCluster(b"a" * 16, b"b" * 16)),
            BadVersion: encode_frame([2, 99, "something of the future"]),
            HandshakeRefused: b"\x00\x00\x00\x04HTTP",
        }
        for kind, answer in answers.items():

            def on_hello(connection: Connection, answer: bytes = answer) -> None:
                connection.send(answer)

            daemon = Daemon(echo, on_hello=on_hello)
            error = await refusal_of(await daemon.start())
            assert isinstance(error, kind), error
            assert isinstance(error, HandshakeRefused)
            await daemon.stop()

    run(loop, main)


@both_loops
def test_a_close_during_the_handshake_raises_connect_failed(loop: str) -> None:
    async def main() -> None:
        daemon = Daemon(echo, on_hello=lambda connection: connection.close())
        error = await refusal_of(await daemon.start())
        assert isinstance(error, ConnectFailed)
        await daemon.stop()

    run(loop, main)


@both_loops
def test_a_server_that_stops_reading_causes_backpressure(loop: str) -> None:
    """A request waits until the connection isn't congested, and fails definitely if it was never sent."""

    async def main() -> None:
        daemon = Daemon(silent)
        channel = await Channel.open(await daemon.start(), Hello.of_client())
        assert daemon.server is not None
        await until(lambda: daemon.server is not None and daemon.server.connections)
        [accepted] = daemon.server.connections
        accepted.hold()
        requests = []
        while not (channel._connection is not None and channel._connection.congested):
            requests.append(asyncio.ensure_future(channel.request(1, [b"x" * 500_000], timeout_s=NEVER_S)))
            await asyncio.sleep(0)
        with pytest.raises(ConnectFailed, match="is not reading"):
            await channel.request(1, [b"y"], timeout_s=0.1)
        waiting = asyncio.ensure_future(channel.request(2, [b"z"], timeout_s=NEVER_S))
        await asyncio.sleep(0.05)
        daemon.on_request = echo
        accepted.release()
        assert await waiting == [2, b"z"]
        daemon.on_request = silent
        late = asyncio.ensure_future(channel.request(3, [], timeout_s=NEVER_S))
        await asyncio.sleep(0)
        channel.abort("I have had enough")
        with pytest.raises(ConnectionLost, match=r"^127.0.0.1:\d+: I have had enough$"):
            await late
        results = await asyncio.gather(*requests, return_exceptions=True)
        assert all(isinstance(result, (list, ConnectionLost)) for result in results)
        await daemon.stop()

    run(loop, main)


@pytest.mark.long
def test_a_connect_timeout_at_any_moment_leaves_no_unretrieved_exception() -> None:
    """It used to print "Future exception was never retrieved" if the timeout came before the connection."""

    async def scenario() -> list[str]:
        complaints: list[str] = []
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: complaints.append(str(context["message"])))
        server = await loop.create_server(asyncio.Protocol, "127.0.0.1", 0)
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        for turn in range(40):
            with contextlib.suppress(RaftKVError):
                await Channel.open(address, Hello.of_client(), timeout_s=turn * 0.00005)
        await asyncio.sleep(0.05)
        gc.collect()
        server.close()
        await asyncio.sleep(0.01)
        gc.collect()
        return complaints

    assert asyncio.run(scenario()) == []
