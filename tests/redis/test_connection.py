"""A Redis client's socket: backpressure, memory limits, and the end of a connection."""

from __future__ import annotations

import socket

import pytest

from raftkv.protocol.limits import WRITE_HIGH_WATER_BYTES
from raftkv.redis.connection import RedisConnection
from tests.protocol.transport.keepalive import noticed_after_s
from tests.redis.rig import FakeTransport, RedisRig, many, on_a_leader
from tests.system.resp import packed
from tests.wire import PUT


def test_the_replies_of_a_run_leave_in_one_write() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        connection.data_received(many(*(f"SET k{number} v" for number in range(50)), *["PING"] * 10))
        await rig.rig.commit_all()
        assert transport.out == [b"+OK\r\n" * 50 + b"+PONG\r\n" * 10]

    on_a_leader(script)


@pytest.mark.long
def test_a_client_that_does_not_read_gets_backpressure() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        connection.data_received(many("SET big x"))
        await rig.rig.commit_all()
        rig.rig.submit_raw([PUT, 0, b"n" * 16, 1, 1, 1 << 40, b"big", b"x" * 500_000, None], "native")
        await rig.rig.commit_all()
        transport.drain()
        connection.data_received(many(*["GET big"] * 40))
        for _ in range(10):
            await rig.rig.commit_all()
        assert len(transport.sent) < WRITE_HIGH_WATER_BYTES + 2 * 500_100
        assert not transport.reading
        received = 0
        for _ in range(60):
            received += len(transport.drain())
            await rig.rig.commit_all()
        assert received == 40 * len(b"$500000\r\n" + b"x" * 500_000 + b"\r\n")
        assert transport.reading

    on_a_leader(script)


@pytest.mark.long
def test_many_waiting_commands_pause_reading() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        connection.data_received(many(*["SET a 1"] * 3000))
        assert not transport.reading
        for _ in range(6):
            await rig.rig.commit_all()
        assert transport.sent == b"+OK\r\n" * 3000
        assert connection.transport is transport and transport.reading

    on_a_leader(script)


@pytest.mark.parametrize("how", ["an unfinished request", "a MULTI", "unread replies", "a queue"])
def test_client_buffers_share_one_limit(how: str) -> None:
    """Who holds the most has to go; somebody who holds little goes on."""

    async def script(rig: RedisRig) -> None:
        holdings = rig.holdings
        connection, _ = rig.connect()
        connection.data_received(packed("SET", "big", "x" * 900_000))
        await rig.rig.commit_all()
        holdings.bytes_max = 2_500_000
        modest, modest_out = rig.connect()
        modest.data_received(b"*1\r\n$90000\r\n" + b"x" * 70_000)
        clients = [rig.connect() for _ in range(3)]
        for client, _ in clients:
            if how == "an unfinished request":
                client.data_received(b"*1\r\n$990000\r\n" + b"x" * 900_000)
            elif how == "a MULTI":
                client.data_received(many("MULTI") + packed("SET", "k", "x" * 900_000))
            elif how == "unread replies":
                client.data_received(many("GET big"))
                await rig.rig.commit_all()
            else:  # behind one that waits for the log
                client.data_received(many("INCR n") + 2 * packed("SET", "k", "x" * 550_000))
        assert [transport.closed for _, transport in clients] == [False, False, True]
        assert (b"-ERR client buffer limit exceeded" in clients[2][1].sent) == (how != "unread replies")
        assert holdings.cut_off == 1 and holdings.total_bytes <= holdings.bytes_max
        modest.data_received(b"x" * 20_000 + b"\r\n")
        assert b"unknown command" in modest_out.sent
        for client, _ in [*clients, (modest, modest_out), (connection, None)]:
            client.connection_lost(None)
        assert holdings.total_bytes == 0

    on_a_leader(script)


def test_commands_before_a_half_close_are_answered() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        connection.data_received(many("SET a 1", "GET a"))
        assert connection.eof_received()
        for _ in range(4):
            await rig.rig.commit_all()
        assert transport.sent == b"+OK\r\n$1\r\n1\r\n" and transport.closed

    on_a_leader(script)


def test_answers_to_a_connection_that_is_gone_are_dropped() -> None:
    async def script(rig: RedisRig) -> None:
        for commands in ("SET a 1", "GET a", "INCR a", "DEL a b", "WATCH a"):
            connection, transport = rig.connect()
            connection.data_received(many(commands))
            connection.connection_lost(None)
            for _ in range(3):
                await rig.rig.commit_all()
            assert transport.sent == b""

    on_a_leader(script)


@pytest.mark.parametrize("head", [b"POST / HTTP/1.1\r\n", b"GET / HTTP/1.1\r\nHost: 127.0.0.1:6379\r\n"])
def test_nothing_behind_the_head_of_an_http_request_is_executed(head: bytes) -> None:
    """Any web page can have a browser send that to a port of its user's machine."""

    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        connection.data_received(head + b"\r\nSET a 1\r\n")
        await rig.rig.commit_all()
        assert transport.closed
        connection, transport = rig.connect()
        connection.data_received(many("GET a"))
        await rig.rig.commit_all()
        assert transport.sent == b"$-1\r\n"

    on_a_leader(script)


def test_a_vanished_client_is_noticed() -> None:
    async def script(rig: RedisRig) -> None:
        connection = RedisConnection(rig.gateway, rig.holdings)
        transport = FakeTransport(connection)
        with socket.socket() as transport.socket:
            connection.connection_made(transport)
            assert noticed_after_s(transport.socket) == 300

    on_a_leader(script)
