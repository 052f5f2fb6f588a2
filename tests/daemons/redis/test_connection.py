"""A Redis connection on a replica: order, what waits for a quorum, what becomes of refusals, back-pressure."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from typing import Any

import msgpack
import pytest

from raftkv.client.patience import Patience
from raftkv.daemons.redis import direct
from raftkv.daemons.redis.connection import RedisConnection
from raftkv.daemons.replica.writes import ENTRIES_IN_FLIGHT_MAX
from raftkv.machines.kv import PUT
from raftkv.machines.txn_commands import TXN_PREPARE, make_txid
from raftkv.protocol.errors import Busy, Locked, OutcomeUnknown, Timeout
from raftkv.protocol.limits import WRITE_HIGH_WATER_BYTES
from raftkv.raft.messages import RequestVote
from tests.daemons.redis.rig import FakeTransport, RedisRig, many
from tests.protocol.test_connection import noticed_after_s
from tests.system.resp import packed
from tests.virtual import run_virtual

Script = Callable[[RedisRig], Awaitable[None]]


def on_a_leader(script: Script) -> None:
    async def run() -> None:
        await script(await RedisRig().start())

    run_virtual(run())


def test_a_write_is_answered_when_a_majority_has_it() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        connection.data_received(many("SET a 1"))
        for _ in range(20):
            await asyncio.sleep(0.001)
        assert transport.sent == b""
        await rig.rig.commit_all()
        assert transport.sent == b"+OK\r\n"

    on_a_leader(script)


def test_a_read_is_answered_when_a_majority_confirms_the_leader() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        for commands, answer in (("GET a", b"$-1\r\n"), ("EXISTS a b", b":0\r\n"), ("SETNX a 1", b":1\r\n")):
            connection.data_received(many(commands))
            for _ in range(20):
                await asyncio.sleep(0.001)
            assert transport.sent == b"", commands
            await rig.rig.commit_all()
            assert transport.drain() == answer
        connection.data_received(many("SETNX a 2"))  # it writes nothing, and so is a read
        for _ in range(20):
            await asyncio.sleep(0.001)
        assert transport.sent == b""
        await rig.rig.commit_all()
        assert transport.drain() == b":0\r\n"

    on_a_leader(script)


def test_a_pipeline_sees_its_own_writes_and_not_later_ones() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        connection.data_received(many("SET a 1", "SET b 2", "GET a", "GET b", "SET a 3", "INCR a", "GET a", "PING"))
        for _ in range(8):
            await rig.rig.commit_all()
        assert transport.sent == b"+OK\r\n+OK\r\n$1\r\n1\r\n$1\r\n2\r\n+OK\r\n:4\r\n$1\r\n4\r\n+PONG\r\n"

    on_a_leader(script)


def test_the_replies_of_a_run_leave_in_one_write() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        connection.data_received(many(*(f"SET k{number} v" for number in range(50)), *["PING"] * 10))
        await rig.rig.commit_all()
        assert transport.out == [b"+OK\r\n" * 50 + b"+PONG\r\n" * 10]

    on_a_leader(script)


def test_a_session_row_keeps_one_reply_however_many_writes_are_under_way() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        for _ in range(3):
            connection.data_received(many(*(f"SET k{number} v" for number in range(1000))))
            await rig.rig.commit_all()
        await rig.rig.until(lambda: transport.sent == b"+OK\r\n" * 3000)
        assert rig.rig.replica.machine.sessions_in_memory == 1  # type: ignore[attr-defined]
        rows = [row for key, row in rig.rig.store.engine.scan(b"", b"\xff" * 8) if key.endswith(client_id(rig))]
        assert len(rows) == 1 and len(rows[0]) < 100

    on_a_leader(script)


def client_id(rig: RedisRig) -> bytes:
    return rig.listener.direct._client_id


def step_down(rig: RedisRig) -> None:
    """Another one is a candidate of a later term, and has all that this one has."""
    raft = rig.rig.replica.raft
    rig.rig.replica.step(RequestVote(raft.term + 5, 1, raft.last_index + 5, raft.term, False, True))


def test_what_is_in_the_log_of_a_deposed_leader_is_unknown() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        connection.data_received(many("SET a 1", "SET b 2", "PING"))
        await asyncio.sleep(0.01)
        step_down(rig)
        await rig.rig.until(lambda: bool(transport.sent))
        lines = transport.sent.split(b"\r\n")
        assert lines[0].startswith(b"-ERR outcome unknown") and lines[1].startswith(b"-ERR outcome unknown")
        assert lines[2] == b"+PONG" and rig.listener.forward.waiting == []

    on_a_leader(script)


def test_what_a_deposed_leader_never_logged_goes_elsewhere() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        step_down(rig)
        await rig.rig.until(lambda: not rig.rig.replica.is_leader)
        forward = rig.listener.forward
        a, b, c = [b"SET", b"a", b"1"], [b"SET", b"b", b"2"], [b"GET", b"a"]
        connection.data_received(many("SET a 1", "SET b 2", "GET a"))
        assert forward.answer([b"one", b"two"]) == [a, b, c], "together"
        assert forward.answer(Timeout("x")) == c, "what was too much goes by itself"
        connection.data_received(many("SET a 1", "SET b 2", "PING"))
        assert forward.answer(OutcomeUnknown("x")) == [a, b]
        lines = transport.sent.split(b"\r\n")
        assert lines[:4] == [b"$3", b"one", b"$3", b"two"] and lines[4].startswith(b"-CLUSTERDOWN")
        assert [line[:20] for line in lines[5:7]] == [b"-ERR outcome unknown"] * 2 and lines[7] == b"+PONG"

    on_a_leader(script)


async def lock(rig: RedisRig, key: bytes) -> None:
    """A transaction over several groups has prepared a write of the key."""
    command = [TXN_PREPARE, make_txid(1 << 40, b"x" * 8), 1, 1, [[0, [], [[key, b"theirs"]]]]]
    rig.rig.submit_raw(command, "prepared")
    await rig.rig.commit_all()
    assert rig.rig.answers[-1] == ("prepared", [0, 1])


def test_what_a_transaction_holds_goes_elsewhere_in_the_order_of_each_key() -> None:
    async def script(rig: RedisRig) -> None:
        await lock(rig, b"held")
        connection, transport = rig.connect()
        connection.data_received(many("SET a 1", "SET held 2", "SET b 3", "SET held 4", "PING"))
        await rig.rig.commit_all()
        forward = rig.listener.forward
        assert transport.sent == b""
        assert len(forward.waiting) == 1  # one after the other
        assert forward.answer(1) == [b"SET", b"held", b"2"]
        assert forward.answer(Locked(b"t" * 16)) == [b"SET", b"held", b"4"]
        lines = transport.sent.split(b"\r\n")
        assert lines[:3] == [b"+OK", b":1", b"+OK"] and lines[3].startswith(b"-TRYAGAIN") and lines[4] == b"+PONG"

    on_a_leader(script)


def test_what_was_overtaken_on_its_key_is_not_done_any_more() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        connection.queue.extend([[b"SET", b"k", b"1"], [b"SET", b"other", b"2"], [b"SET", b"k", b"3"]])
        connection._writes._start(3)
        locked = Locked(b"t" * 16).to_result()
        for number, result in enumerate([locked, locked, [0, 9]]):
            connection._writes._wrote(number, result)
        assert rig.listener.forward.answer(5) == [b"SET", b"other", b"2"]
        lines = transport.sent.split(b"\r\n")
        assert lines[0].startswith(b"-TRYAGAIN") and lines[1:3] == [b":5", b"+OK"]

    on_a_leader(script)


def test_a_read_of_a_locked_key_waits_elsewhere_and_the_rest_goes_on() -> None:
    async def script(rig: RedisRig) -> None:
        await lock(rig, b"held")
        connection, transport = rig.connect()
        connection.data_received(many("GET a", "GET held", "GET b"))
        await rig.rig.commit_all()
        assert transport.sent == b"$-1\r\n"
        assert rig.listener.forward.answer(b"theirs") == [b"GET", b"held"]
        await rig.rig.commit_all()
        assert transport.sent == b"$-1\r\n$6\r\ntheirs\r\n$-1\r\n"

    on_a_leader(script)


def test_who_waits_for_a_lock_is_not_overtaken() -> None:
    async def script(rig: RedisRig) -> None:
        rig.listener.role.waited_for.add(b"queued")
        connection, _ = rig.connect()
        connection.data_received(many("SET queued 1"))
        assert rig.listener.forward.answer(1) == [b"SET", b"queued", b"1"]

    on_a_leader(script)


def test_two_connections_change_one_key_with_one_write() -> None:
    async def script(rig: RedisRig) -> None:
        pairs = [rig.connect() for _ in range(20)]
        before = rig.rig.replica.raft.last_index
        for connection, _ in pairs:
            connection.data_received(many("INCR n", "INCR n"))
        for _ in range(8):
            await rig.rig.commit_all()
        answers = sorted(int(line[1:]) for _, transport in pairs for line in transport.sent.split(b"\r\n") if line)
        assert answers == list(range(1, 41))
        assert rig.rig.replica.raft.last_index - before <= 4

    on_a_leader(script)


def test_a_change_that_others_overtake_is_made_again_on_what_they_wrote() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        native = [PUT, 0, b"n" * 16, 1, 1, 1 << 40, b"n", b"41", None]
        rig.rig.submit_raw(native, "native")
        connection.data_received(many("INCR n"))  # reads before that is applied
        for _ in range(4):
            await rig.rig.commit_all()
        assert transport.sent == b":42\r\n"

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


def test_a_busy_log_is_said_so() -> None:
    async def script(rig: RedisRig) -> None:
        def busy(raw: bytes, command: Any, deliver: Any, token: Any) -> None:
            deliver(token, Busy("too many commands wait for the log"))

        rig.rig.replica.submit = busy  # type: ignore[method-assign]
        connection, transport = rig.connect()
        connection.data_received(many("SET a 1", "PING"))
        assert transport.sent.startswith(b"-BUSY ") and transport.sent.endswith(b"+PONG\r\n")

    on_a_leader(script)


def test_who_does_not_read_is_neither_answered_nor_read_from() -> None:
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


def test_many_commands_that_wait_stop_the_reading() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        connection.data_received(many(*["SET a 1"] * 3000))
        assert not transport.reading
        for _ in range(6):
            await rig.rig.commit_all()
        assert transport.sent == b"+OK\r\n" * 3000
        assert connection.transport is transport and transport.reading

    on_a_leader(script)


def test_many_keys_are_read_in_steps_and_of_one_instant(monkeypatch: pytest.MonkeyPatch) -> None:
    keys = [b"%d" % n for n in range(5_000)]

    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        writer, _ = rig.connect()
        connection.data_received(packed("MSET", *(word for key in keys[-9:] for word in (key.decode(), "1"))))
        await rig.rig.commit_all()
        transport.drain()

        async def write_in_the_first_pause(patience: Patience) -> None:
            """The first key has been read by now, and the last one has not."""
            monkeypatch.undo()
            writer.data_received(many("MSET 4999 2 0 2"))
            await rig.rig.commit_all()

        monkeypatch.setattr(direct, "_pause", write_in_the_first_pause)
        found = await rig.listener.direct.load_much(keys, Patience(0.0))
        assert {found[key][0] for key in (b"4999", b"0")} == {b"2"}
        connection.data_received(packed("EXISTS", *map(bytes.decode, keys)))
        for _ in range(30):
            await rig.rig.commit_all()
        assert transport.sent == b":10\r\n"

    on_a_leader(script)


def test_a_multi_has_so_many_words() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        connection.data_received(many("MULTI") + packed("EXISTS", *["k"] * 100_000) * 3 + many("EXEC"))
        lines = transport.sent.split(b"\r\n")
        assert lines[:3] == [b"+OK", b"+QUEUED", b"+QUEUED"]
        assert lines[3] == b"-ERR a MULTI holds at most 262144 words" and lines[4].startswith(b"-EXECABORT")

    on_a_leader(script)


def test_the_log_holds_what_changes_and_not_the_value() -> None:
    async def script(rig: RedisRig) -> None:
        rig.rig.replica.machine.set_level(1)
        rig.rig.replica.applier.too_early = frozenset()
        connection, transport = rig.connect()
        connection.data_received(packed("SET", "k", "x" * 500_000))
        await rig.rig.commit_all()
        before = rig.rig.replica.raft.node.log.last_index
        connection.data_received(many("APPEND k ab", "APPEND k cd", "APPEND new x", "APPEND new y"))
        connection.data_received(many("EXPIRE k 100", "PERSIST k", "TTL k", "PEXPIRE k 90000 NX", "TTL k"))
        for _ in range(16):
            await rig.rig.commit_all()
        appended = b"+OK\r\n:500002\r\n:500004\r\n:1\r\n:2\r\n"
        assert transport.sent == appended + b":1\r\n:1\r\n:-1\r\n:1\r\n:90\r\n"
        log = rig.rig.replica.raft.node.log
        assert sum(len(entry.data) for entry in log.slice(before + 1, log.last_index)) < 2_000

    on_a_leader(script)


@pytest.mark.parametrize("how", ["an unfinished request", "a MULTI", "unread replies", "a queue"])
def test_what_clients_hold_is_bounded_for_all_together(how: str) -> None:
    """Who holds the most has to go; somebody who holds little goes on."""

    async def script(rig: RedisRig) -> None:
        holdings = rig.listener.holdings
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
        assert (b"-ERR clients hold too many bytes" in clients[2][1].sent) == (how != "unread replies")
        assert holdings.cut_off == 1 and holdings.total_bytes <= holdings.bytes_max
        modest.data_received(b"x" * 20_000 + b"\r\n")
        assert b"unknown command" in modest_out.sent
        for client, _ in [*clients, (modest, modest_out), (connection, None)]:
            client.connection_lost(None)
        assert holdings.total_bytes == 0

    on_a_leader(script)


def test_what_came_before_the_end_is_answered() -> None:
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


@pytest.mark.parametrize("command", ["MSET a 1 b 2", "DEL a b", "MSETNX a 1 b 2", "UNLINK a b c"])
def test_several_keys_are_written_by_one_entry(command: str) -> None:
    async def script(rig: RedisRig) -> None:
        connection, _ = rig.connect()
        connection.data_received(many("MSET b 0 c 0") if command[0] in "DU" else b"")
        await rig.rig.commit_all()
        before = rig.rig.replica.raft.last_index
        connection.data_received(many(command))
        await rig.rig.commit_all()
        assert rig.rig.replica.raft.last_index == before + 1
        assert rig.listener.role.commits[-1][0] == 0

    on_a_leader(script)


def test_the_commands_are_what_the_followers_decode() -> None:
    async def script(rig: RedisRig) -> None:
        seen: list[Any] = []
        submit = rig.rig.replica.submit

        def watched(raw: bytes, command: Any, deliver: Any, token: Any) -> None:
            seen.append((msgpack.unpackb(raw), command))
            submit(raw, command, deliver, token)

        rig.rig.replica.submit = watched  # type: ignore[method-assign]
        connection, _ = rig.connect()
        connection.data_received(many("SET a 1", "DEL a", "MSET a 1 b 2", "INCR a"))
        for _ in range(4):
            await rig.rig.commit_all()
        assert len(seen) == 4 and all(decoded == command for decoded, command in seen)

    on_a_leader(script)


@pytest.mark.parametrize("head", [b"POST / HTTP/1.1\r\n", b"GET / HTTP/1.1\r\nHost: 127.0.0.1:6379\r\n"])
def test_nothing_behind_the_head_of_an_http_request_is_carried_out(head: bytes) -> None:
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


async def settle(rig: RedisRig) -> None:
    for _ in range(6):
        await rig.rig.commit_all()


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
            await settle(rig)
        for command in written:
            other.data_received(many(command))
            await settle(rig)
        one_out.drain()
        one.data_received(many("MULTI", "SET x 1", "EXEC"))
        await settle(rig)
        assert one_out.drain() == b"+OK\r\n+QUEUED\r\n" + (b"*-1\r\n" if is_noticed else b"*1\r\n+OK\r\n")

    on_a_leader(script)


def test_appending_nothing_is_a_write() -> None:
    async def script(rig: RedisRig) -> None:
        one, one_out = rig.connect()
        other, _ = rig.connect()
        one.data_received(many("SET w 1", "WATCH w"))
        await settle(rig)
        other.data_received(b"*3\r\n$6\r\nAPPEND\r\n$1\r\nw\r\n$0\r\n\r\n")
        await settle(rig)
        one_out.drain()
        one.data_received(many("MULTI", "SET x 1", "EXEC"))
        await settle(rig)
        assert one_out.sent.endswith(b"*-1\r\n")

    on_a_leader(script)


def test_exec_after_a_refused_watch_is_refused() -> None:
    """The client believes that it is guarded. UNWATCH says that it knows better."""

    async def script(rig: RedisRig) -> None:
        for between, end in (((), b"-EXECABORT"), (("UNWATCH",), b"*1\r\n+OK\r\n")):
            await lock(rig, b"held") if not between else None
            connection, transport = rig.connect()
            connection.data_received(many("WATCH held"))
            await settle(rig)
            assert rig.listener.forward.answer(Locked(b"t" * 16)) == [b"held"]
            assert transport.drain().startswith(b"-TRYAGAIN")
            connection.data_received(many(*between, "MULTI", "SET x 1"))
            await settle(rig)
            transport.drain()
            connection.data_received(many("EXEC"))
            await settle(rig)
            assert transport.drain().startswith(end)
            connection.data_received(many("MULTI", "SET x 1", "EXEC"))
            await settle(rig)
            assert transport.drain().endswith(b"*1\r\n+OK\r\n"), "it is over with that EXEC"

    on_a_leader(script)


def test_commands_that_come_while_others_wait_are_in_the_right_database() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        for command in ("SELECT 1", "GET a", "SET a 1", "INCR a", "SELECT 0", "GET a", "SELECT 1", "GET a"):
            connection.data_received(many(command))
        for _ in range(5):
            await settle(rig)
        assert transport.drain() == b"+OK\r\n$-1\r\n+OK\r\n:2\r\n+OK\r\n$-1\r\n+OK\r\n$1\r\n2\r\n"

    on_a_leader(script)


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
                await settle(rig)
                assert transport.drain().startswith(b"-ERR SELECT %b was refused" % index.encode()), command
            connection.data_received(many("MULTI", "SET a 1", "EXEC"))
            await settle(rig)
            assert b"-EXECABORT" in transport.drain()
        connection.data_received(many("SELECT 0", "GET a", "SET a 1"))
        await settle(rig)
        assert transport.drain() == b"+OK\r\n$-1\r\n+OK\r\n"
        connection.data_received(many("MULTI", "SELECT 16", "SET a 2", "EXEC", "GET a"))
        await settle(rig)
        assert b"-EXECABORT" in transport.sent and transport.drain().endswith(b"$1\r\n1\r\n")
        connection.data_received(many("SELECT 16", "RESET", "GET a"))
        await settle(rig)
        assert transport.drain().endswith(b"+RESET\r\n$1\r\n1\r\n")

    on_a_leader(script)


def test_a_client_that_wants_no_replies_gets_none() -> None:
    """It would take them for those to later commands."""

    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        connection.data_received(many("CLIENT REPLY SKIP", "SET a 1", "GET a"))
        await settle(rig)
        assert transport.drain() == b"$1\r\n1\r\n"
        connection.data_received(many("CLIENT REPLY OFF", "SET a 2", "foo", "GET a", "CLIENT REPLY ON", "GET a"))
        await settle(rig)
        assert transport.drain() == b"+OK\r\n$1\r\n2\r\n"
        connection.data_received(many("MULTI", "CLIENT REPLY OFF", "SET a 3", "EXEC"))
        await settle(rig)
        assert transport.drain().count(b"\r\n") == 4

    on_a_leader(script)


def test_a_command_is_given_up_before_its_client_sends_it_again():
    """redis-py takes a connection for dead after 5 s."""

    async def script(rig):
        connection, _ = rig.connect()
        connection.data_received(many("INCR n"))
        assert 1 < connection.patience.deadline_s - asyncio.get_running_loop().time() < 5
        await settle(rig)

    on_a_leader(script)


def test_what_waits_for_its_turn_is_not_done_when_its_client_has_gone() -> None:
    async def script(rig: RedisRig) -> None:
        pairs = [rig.connect() for _ in range(4)]
        for connection, _ in pairs:  # the first is on its way to the log, the others gather for the next write
            connection.data_received(many("INCR n"))
        pairs[1][0].connection_lost(None)
        pairs[2][0].patience.deadline_s = 0.0
        await settle(rig)
        assert pairs[0][1].sent == b":1\r\n"
        assert pairs[3][1].sent == b":2\r\n"
        args, deliver, token = rig.listener.forward.waiting.pop()
        assert args == [b"INCR", b"n"] and rig.listener.forward.waiting == []
        deliver(token, Timeout("too late"))
        assert pairs[2][1].sent.startswith(b"-CLUSTERDOWN")

    on_a_leader(script)


def test_a_vanished_client_is_noticed() -> None:
    async def script(rig: RedisRig) -> None:
        connection = RedisConnection(rig.listener)  # type: ignore[arg-type]
        transport = FakeTransport(connection)
        with socket.socket() as transport.socket:
            connection.connection_made(transport)
            assert noticed_after_s(transport.socket) == 300

    on_a_leader(script)


def test_what_waits_for_a_log_that_stands_still_is_taken_back(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients give up and send it again: it would be done as often when the log goes on."""
    monkeypatch.setattr(direct, "LOOK_S", 0.01)
    monkeypatch.setattr(direct, "STUCK_MS", 100)

    async def script(rig: RedisRig) -> None:
        watching = asyncio.create_task(rig.listener.direct.watch_log())
        pairs = [rig.connect() for _ in range(ENTRIES_IN_FLIGHT_MAX + 3)]
        for number, (connection, _) in enumerate(pairs):
            connection.data_received(many(f"SET k{number} 1"))
            await asyncio.sleep(0.02)  # an entry each, until so many are on their way
        while not pairs[-1][1].sent:
            await asyncio.sleep(0.01)
        await settle(rig)
        answers = [transport.sent[:4] for _, transport in pairs]
        assert answers == [b"+OK\r"] * ENTRIES_IN_FLIGHT_MAX + [b"-BUS"] * 3
        connection, transport = rig.connect()
        connection.data_received(many("EXISTS " + " ".join(f"k{number}" for number in range(len(pairs)))))
        await settle(rig)
        assert transport.sent == b":%d\r\n" % ENTRIES_IN_FLIGHT_MAX
        watching.cancel()

    on_a_leader(script)


def test_large_values_are_read_in_steps_and_not_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    """EXISTS and DEL need none of them, MGET answers with so much at most."""
    monkeypatch.setattr(direct, "LOAD_BYTES", 1_000)
    monkeypatch.setattr(direct, "REPLY_BYTES_MAX", 5_000)
    keys = [f"large{n}" for n in range(20)]

    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        for key in keys:
            connection.data_received(packed("SET", key, "v" * 400))
        await rig.rig.commit_all()
        transport.drain()
        longest = 0
        load_from = direct.Direct._load_from

        def noted(self: Any, *args: Any) -> int:
            nonlocal longest
            at = load_from(self, *args)
            longest = max(longest, self.loaded_bytes)
            return at

        monkeypatch.setattr(direct.Direct, "_load_from", noted)
        for command, answer in (
            (packed("EXISTS", *keys, *keys, "absent"), b":40\r\n"),
            (packed("MGET", *keys[:12]), b"*12\r\n" + (b"$400\r\n" + b"v" * 400 + b"\r\n") * 12),
            (packed("MGET", *keys), b"-ERR the reply would have more than 67108864 bytes\r\n"),
            (packed("MSETNX", *[word for key in keys for word in (key, "w")]), b":0\r\n"),
            (packed("DEL", *keys, "absent"), b":20\r\n"),
            (packed("EXISTS", *keys), b":0\r\n"),
        ):
            connection.data_received(command)
            for _ in range(12):
                await rig.rig.commit_all()
            assert transport.drain() == answer
        assert 1_000 < longest <= 1_400

    on_a_leader(script)
