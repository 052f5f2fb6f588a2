"""Which commands are forwarded when this replica refuses them, and in which order."""

from __future__ import annotations

import asyncio
from typing import Any

from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import Busy, OutcomeUnknown, Timeout
from tests.redis.rig import RedisRig, many, on_a_leader


def test_writes_in_the_log_of_a_deposed_leader_have_an_unknown_outcome() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        connection.data_received(many("SET a 1", "SET b 2", "PING"))
        await asyncio.sleep(0.01)
        rig.step_down()
        await rig.rig.until(lambda: bool(transport.sent))
        lines = transport.sent.split(b"\r\n")
        assert lines[0].startswith(b"-ERR outcome unknown") and lines[1].startswith(b"-ERR outcome unknown")
        assert lines[2] == b"+PONG" and rig.remote.waiting == []

    on_a_leader(script)


def test_a_deposed_leader_forwards_new_commands() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        rig.step_down()
        await rig.rig.until(lambda: not rig.rig.replica.is_leader)
        a, b, c = [b"SET", b"a", b"1"], [b"SET", b"b", b"2"], [b"GET", b"a"]
        connection.data_received(many("SET a 1", "SET b 2", "GET a"))
        assert rig.remote.answer([b"one", b"two"]) == [a, b, c], "together"
        assert rig.remote.answer(Timeout("x")) == c, "what was too much goes by itself"
        connection.data_received(many("SET a 1", "SET b 2", "PING"))
        assert rig.remote.answer(OutcomeUnknown("x")) == [a, b]
        lines = transport.sent.split(b"\r\n")
        assert lines[:4] == [b"$3", b"one", b"$3", b"two"] and lines[4].startswith(b"-CLUSTERDOWN")
        assert [line[:20] for line in lines[5:7]] == [b"-ERR outcome unknown"] * 2 and lines[7] == b"+PONG"

    on_a_leader(script)


def test_only_the_read_of_a_locked_key_is_forwarded() -> None:
    async def script(rig: RedisRig) -> None:
        await rig.lock(b"held")
        connection, transport = rig.connect()
        connection.data_received(many("GET a", "GET held", "GET b"))
        await rig.rig.commit_all()
        assert transport.sent == b"$-1\r\n"
        assert rig.remote.answer(b"theirs") == [b"GET", b"held"]
        await rig.rig.commit_all()
        assert transport.sent == b"$-1\r\n$6\r\ntheirs\r\n$-1\r\n"

    on_a_leader(script)


def test_a_write_does_not_overtake_those_that_wait_for_a_lock() -> None:
    async def script(rig: RedisRig) -> None:
        rig.role.waited_for.add(b"queued")
        connection, _ = rig.connect()
        connection.data_received(many("SET queued 1"))
        assert rig.remote.answer(1) == [b"SET", b"queued", b"1"]

    on_a_leader(script)


def test_a_pipeline_keeps_its_order_while_a_shard_is_throttled() -> None:
    async def script(rig: RedisRig) -> None:
        rig.role.throttled_shards = frozenset([shard_of(b"hot", rig.role.machine.shard_count)])
        connection, _ = rig.connect()
        connection.data_received(many("MSET hot 1 k 1", "SET k 2"))
        assert rig.rig.replica.writes.commands == []
        assert rig.remote.answer(1) == [b"MSET", b"hot", b"1", b"k", b"1"]

    on_a_leader(script)


def test_a_full_log_is_reported_as_busy() -> None:
    async def script(rig: RedisRig) -> None:
        def busy(raw: bytes, deliver: Any, token: Any) -> None:
            deliver(token, Busy("too many commands wait for the log"))

        rig.rig.replica.submit = busy  # type: ignore[method-assign]
        connection, transport = rig.connect()
        connection.data_received(many("SET a 1", "PING"))
        assert transport.sent.startswith(b"-BUSY ") and transport.sent.endswith(b"+PONG\r\n")

    on_a_leader(script)
