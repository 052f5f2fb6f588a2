"""MULTI, EXEC and WATCH on one replica."""

from __future__ import annotations

import pytest

from raftkv.protocol.errors import Locked
from tests.redis.rig import RedisRig, many, on_a_leader
from tests.system.resp import packed


@pytest.mark.long
def test_a_multi_has_a_limit_on_arguments() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        connection.data_received(many("MULTI") + packed("EXISTS", *["k"] * 100_000) * 3 + many("EXEC"))
        lines = transport.sent.split(b"\r\n")
        assert lines[:3] == [b"+OK", b"+QUEUED", b"+QUEUED"]
        assert lines[3] == b"-ERR a MULTI holds at most 262144 arguments; split it"
        assert lines[4].startswith(b"-EXECABORT")

    on_a_leader(script)


def test_a_watched_key_that_changes_stops_exec() -> None:
    async def script(rig: RedisRig) -> None:
        one, one_out = rig.connect()
        other, _ = rig.connect()
        for number, expected in enumerate([b"*-1\r\n", b"*2\r\n:6\r\n$1\r\n6\r\n"]):
            one.data_received(many("SET w 5", "WATCH w"))
            for _ in range(4):
                await rig.rig.commit_all()
            if number == 0:
                other.data_received(many("SET w 5"))
                await rig.rig.commit_all()
            one_out.drain()
            one.data_received(many("MULTI", "INCR w", "GET w", "EXEC"))
            for _ in range(4):
                await rig.rig.commit_all()
            assert one_out.drain() == b"+OK\r\n+QUEUED\r\n+QUEUED\r\n" + expected

    on_a_leader(script)


@pytest.mark.parametrize(
    ("before", "written", "is_noticed"),
    [
        ((), ("SET w 1", "DEL w"), True),
        ((), ("SET w 1", "GETDEL w"), True),
        ((), ("MSET w 1 v 2", "DEL w v"), True),
        ((), ("DEL w",), False),
        ((), ("SET other 1", "DEL other"), False),
        (("SET w 1", "DEL w"), ("SET other 1", "DEL other"), False),
        (("SET w 1",), ("DEL w", "SET w 1"), True),
        (("SET w 1",), ("GET w", "SETNX w 1"), False),
    ],
)
def test_exec_notices_every_write_to_a_watched_key(
    before: tuple[str, ...], written: tuple[str, ...], is_noticed: bool
) -> None:
    async def script(rig: RedisRig) -> None:
        one, one_out = rig.connect()
        other, _ = rig.connect()
        for command in (*before, "WATCH w"):
            one.data_received(many(command))
            await rig.settle()
        for command in written:
            other.data_received(many(command))
            await rig.settle()
        one_out.drain()
        one.data_received(many("MULTI", "SET x 1", "EXEC"))
        await rig.settle()
        assert one_out.drain() == b"+OK\r\n+QUEUED\r\n" + (b"*-1\r\n" if is_noticed else b"*1\r\n+OK\r\n")

    on_a_leader(script)


def test_appending_nothing_is_a_write() -> None:
    async def script(rig: RedisRig) -> None:
        one, one_out = rig.connect()
        other, _ = rig.connect()
        one.data_received(many("SET w 1", "WATCH w"))
        await rig.settle()
        other.data_received(b"*3\r\n$6\r\nAPPEND\r\n$1\r\nw\r\n$0\r\n\r\n")
        await rig.settle()
        one_out.drain()
        one.data_received(many("MULTI", "SET x 1", "EXEC"))
        await rig.settle()
        assert one_out.sent.endswith(b"*-1\r\n")

    on_a_leader(script)


def test_exec_after_a_refused_watch_is_refused() -> None:
    """The client believes that it is guarded. UNWATCH says that it knows better."""

    async def script(rig: RedisRig) -> None:
        for between, end in (((), b"-EXECABORT"), (("UNWATCH",), b"*1\r\n+OK\r\n")):
            await rig.lock(b"held") if not between else None
            connection, transport = rig.connect()
            connection.data_received(many("WATCH held"))
            await rig.settle()
            assert rig.remote.answer(Locked(b"t" * 16)) == [b"held"]
            await rig.settle()
            assert transport.drain().startswith(b"-TRYAGAIN")
            connection.data_received(many(*between, "MULTI", "SET x 1"))
            await rig.settle()
            transport.drain()
            connection.data_received(many("EXEC"))
            await rig.settle()
            assert transport.drain().startswith(end)
            connection.data_received(many("MULTI", "SET x 1", "EXEC"))
            await rig.settle()
            assert transport.drain().endswith(b"*1\r\n+OK\r\n"), "it is over with that EXEC"

    on_a_leader(script)
