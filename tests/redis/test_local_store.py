"""Commands on this replica: what waits for a quorum, what enters the log, and how large loads are read."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftkv.client.rpc.deadlines import CancelScope
from raftkv.daemons.replica.writes import ENTRIES_IN_FLIGHT_MAX
from raftkv.redis.execution import local
from tests.redis.rig import RedisRig, many, on_a_leader
from tests.system.resp import packed
from tests.wire import PUT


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


@pytest.mark.long
def test_a_session_row_keeps_one_reply_however_many_writes_are_in_flight() -> None:
    async def script(rig: RedisRig) -> None:
        transports = [rig.send(f"DEL k{number}") for number in range(300)]
        await rig.rig.commit_all()
        assert {transport.sent for transport in transports} == {b":0\r\n"}
        assert rig.rig.replica.machine.sessions_in_memory == 1  # type: ignore[attr-defined]
        rows = [
            row
            for key, row in rig.rig.store.engine.scan(b"", b"\xff" * 8)
            if key.endswith(rig.executor.local._client_id)
        ]
        assert len(rows) == 1 and len(rows[0]) < 100

    on_a_leader(script)


def test_concurrent_updates_of_one_key_share_log_entries() -> None:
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


def test_an_update_is_retried_after_a_native_write() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        native = [PUT, 0, b"n" * 16, 1, 1, 1 << 40, b"n", b"41", None]
        rig.rig.submit_raw(native, "native")
        connection.data_received(many("INCR n"))  # reads before that is applied
        for _ in range(4):
            await rig.rig.commit_all()
        assert transport.sent == b":42\r\n"

    on_a_leader(script)


def test_the_log_holds_what_changes_and_not_the_value() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        connection.data_received(packed("SET", "k", "x" * 500_000))
        await rig.rig.commit_all()
        before = rig.rig.replica.raft.state.log.last_index
        connection.data_received(many("APPEND k ab", "APPEND k cd", "APPEND new x", "APPEND new y"))
        connection.data_received(many("EXPIRE k 100", "PERSIST k", "TTL k", "PEXPIRE k 90000 NX", "TTL k"))
        for _ in range(16):
            await rig.rig.commit_all()
        appended = b"+OK\r\n:500002\r\n:500004\r\n:1\r\n:2\r\n"
        assert transport.sent == appended + b":1\r\n:1\r\n:-1\r\n:1\r\n:90\r\n"
        log = rig.rig.replica.raft.state.log
        assert sum(len(entry.data) for entry in log.slice(before + 1, log.last_index)) < 2_000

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
        assert rig.role.commits[-1][0] == 0

    on_a_leader(script)


def test_the_leader_applies_the_commands_that_followers_decode() -> None:
    async def script(rig: RedisRig) -> None:
        replica, seen = rig.rig.replica, []
        add = replica.writes.add

        def watched(raw: bytes, command: Any, deliver: Any, token: Any) -> None:
            seen.append((replica.machine.codec.decode(raw), command))
            add(raw, command, deliver, token)

        replica.writes.add = watched  # type: ignore[method-assign]
        connection, _ = rig.connect()
        connection.data_received(many("SET a 1", "DEL a", "INCR a", "MSET a 1 b 2", "PING", "DEL a"))
        for _ in range(4):
            await rig.rig.commit_all()
        assert len(seen) == 4 and all(decoded == command for decoded, command in seen)

    on_a_leader(script)


def test_commands_that_wait_for_a_stalled_log_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients give up and send it again: it would be done as often when the log goes on."""
    monkeypatch.setattr(local, "STALL_POLL_S", 0.01)

    async def script(rig: RedisRig) -> None:
        watching = asyncio.create_task(rig.executor.local.watch_log(local.STALL_MARGIN_S + 0.1))
        pairs = [rig.connect() for _ in range(ENTRIES_IN_FLIGHT_MAX + 3)]
        for number, (connection, _) in enumerate(pairs):
            connection.data_received(many(f"SET k{number} 1"))
            await asyncio.sleep(0.02)  # an entry each, until so many are on their way
        while not pairs[-1][1].sent:
            await asyncio.sleep(0.01)
        await rig.settle()
        answers = [transport.sent[:4] for _, transport in pairs]
        assert answers == [b"+OK\r"] * ENTRIES_IN_FLIGHT_MAX + [b"-BUS"] * 3
        connection, transport = rig.connect()
        connection.data_received(many("EXISTS " + " ".join(f"k{number}" for number in range(len(pairs)))))
        await rig.settle()
        assert transport.sent == b":%d\r\n" % ENTRIES_IN_FLIGHT_MAX
        watching.cancel()

    on_a_leader(script)


@pytest.mark.long
def test_many_keys_are_read_in_steps_as_a_consistent_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    keys = [b"%d" % n for n in range(5_000)]

    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        writer, _ = rig.connect()
        connection.data_received(packed("MSET", *(word for key in keys[-9:] for word in (key.decode(), "1"))))
        await rig.rig.commit_all()
        transport.drain()

        async def write_in_the_first_pause(scope: CancelScope) -> None:
            """The first key has been read by now, and the last one has not."""
            monkeypatch.undo()
            writer.data_received(many("MSET 4999 2 0 2"))
            await rig.rig.commit_all()

        monkeypatch.setattr(local, "_pause", write_in_the_first_pause)
        found = await rig.executor.local.load_in_steps(keys, CancelScope(0.0))
        assert {found[key].value for key in (b"4999", b"0")} == {b"2"}
        connection.data_received(packed("EXISTS", *map(bytes.decode, keys)))
        for _ in range(30):
            await rig.rig.commit_all()
        assert transport.sent == b":10\r\n"

    on_a_leader(script)


@pytest.mark.long
def test_large_values_are_read_in_steps_and_not_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    """EXISTS and DEL need none of them, MGET answers with so much at most."""
    monkeypatch.setattr(local, "LOAD_BYTES", 1_000)
    monkeypatch.setattr(local, "REPLY_BYTES_MAX", 5_000)
    keys = [f"large{n}" for n in range(20)]

    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        for key in keys:
            connection.data_received(packed("SET", key, "v" * 400))
        await rig.rig.commit_all()
        transport.drain()
        longest = 0
        load_from = local.LocalStore._load_from

        def noted(self: Any, *args: Any) -> int:
            nonlocal longest
            at = load_from(self, *args)
            longest = max(longest, self.loaded_bytes)
            return at

        monkeypatch.setattr(local.LocalStore, "_load_from", noted)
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
