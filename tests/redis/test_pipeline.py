"""One client's commands: their order, their database, their deadline, and CLIENT REPLY."""

from __future__ import annotations

import asyncio

import pytest

from raftkv.redis import pipeline
from raftkv.redis.execution.local import LOAD_STEP, LocalStore
from tests.redis.rig import RedisRig, many, on_a_leader


def test_a_pipeline_sees_its_own_writes_and_not_later_ones() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        connection.data_received(many("SET a 1", "SET b 2", "GET a", "GET b", "SET a 3", "INCR a", "GET a", "PING"))
        for _ in range(8):
            await rig.rig.commit_all()
        assert transport.sent == b"+OK\r\n+OK\r\n$1\r\n1\r\n$1\r\n2\r\n+OK\r\n:4\r\n$1\r\n4\r\n+PONG\r\n"

    on_a_leader(script)


def test_commands_that_come_while_others_wait_are_in_the_right_database() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        for command in ("SELECT 1", "GET a", "SET a 1", "INCR a", "SELECT 0", "GET a", "SELECT 1", "GET a"):
            connection.data_received(many(command))
        for _ in range(5):
            await rig.settle()
        assert transport.drain() == b"+OK\r\n$-1\r\n+OK\r\n:2\r\n+OK\r\n$-1\r\n+OK\r\n$1\r\n2\r\n"

    on_a_leader(script)


@pytest.mark.long
def test_after_a_refused_select_no_data_is_touched() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        for index in ("16", "x", "-1"):
            connection.data_received(many(f"SELECT {index}", "PING"))
            assert transport.sent.startswith(b"-ERR") and transport.drain().endswith(b"+PONG\r\n")
            for command in (
                "SET a 1",
                "GET a",
                "MGET a b",
                "INCR a",
                "DEL a b",
                "SCAN 0",
                "KEYS *",
                "DBSIZE",
                "WATCH a",
                "FLUSHDB",
                "EVAL return 0",
            ):
                connection.data_received(many(command))
                await rig.settle()
                assert transport.drain().startswith(b"-ERR SELECT %b was refused" % index.encode()), command
            connection.data_received(many("MULTI", "SET a 1", "EXEC"))
            await rig.settle()
            assert b"-EXECABORT" in transport.drain()
        connection.data_received(many("SELECT 0", "GET a", "SET a 1"))
        await rig.settle()
        assert transport.drain() == b"+OK\r\n$-1\r\n+OK\r\n"
        connection.data_received(many("MULTI", "SELECT 16", "SET a 2", "EXEC", "GET a"))
        await rig.settle()
        assert b"-EXECABORT" in transport.sent and transport.drain().endswith(b"$1\r\n1\r\n")
        connection.data_received(many("SELECT 16", "RESET", "GET a"))
        await rig.settle()
        assert transport.drain().endswith(b"+RESET\r\n$1\r\n1\r\n")

    on_a_leader(script)


def test_a_client_that_wants_no_replies_gets_none() -> None:
    """It would take them for those to later commands."""

    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        connection.data_received(many("CLIENT REPLY SKIP", "SET a 1", "GET a"))
        await rig.settle()
        assert transport.drain() == b"$1\r\n1\r\n"
        connection.data_received(many("CLIENT REPLY OFF", "SET a 2", "foo", "GET a", "CLIENT REPLY ON", "GET a"))
        await rig.settle()
        assert transport.drain() == b"+OK\r\n$1\r\n2\r\n"
        connection.data_received(many("MULTI", "CLIENT REPLY OFF", "SET a 3", "EXEC"))
        await rig.settle()
        assert transport.drain().count(b"\r\n") == 4

    on_a_leader(script)


def test_a_command_times_out_before_its_client_resends_it() -> None:
    """redis-py takes a connection for dead after 5 s."""

    async def script(rig: RedisRig) -> None:
        connection, _ = rig.connect()
        connection.data_received(many("INCR n"))
        assert 1 < connection.session.timeout.deadline_s - asyncio.get_running_loop().time() < 5
        await rig.settle()

    on_a_leader(script)


def test_a_queued_command_is_not_executed_after_a_disconnect_or_timeout() -> None:
    async def script(rig: RedisRig) -> None:
        pairs = [rig.connect() for _ in range(4)]
        for connection, _ in pairs:  # the first is on its way to the log, the others gather for the next write
            connection.data_received(many("INCR n"))
        pairs[1][0].connection_lost(None)
        pairs[2][0].session.timeout.deadline_s = 0.0
        await rig.settle()
        assert pairs[0][1].sent == b":1\r\n"
        assert pairs[3][1].sent == b":2\r\n"
        assert rig.remote.waiting == []
        assert pairs[2][1].sent.startswith(b"-CLUSTERDOWN")

    on_a_leader(script)


def test_a_huge_read_is_admitted_once_and_its_keys_are_located_in_steps(monkeypatch) -> None:
    admitted, located = [], []
    admit, shard_here = pipeline.admit, LocalStore.shard_here
    monkeypatch.setattr(pipeline, "admit", lambda session, args: admitted.append(args[0]) or admit(session, args))
    monkeypatch.setattr(LocalStore, "shard_here", lambda store, key: located.append(key) or shard_here(store, key))

    async def script(rig: RedisRig) -> None:
        assert await rig.call("GET a", ["EXISTS", *map(str, range(2 * LOAD_STEP))]) == [None, 0]
        assert (admitted, located) == ([b"GET", b"EXISTS"], [b"a", b"0"])

    on_a_leader(script)
