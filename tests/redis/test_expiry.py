"""Expiry in Redis' words, on a view of one key. What Redis itself answers is compared in tests/system."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.machines.records import Found, Item, item_to_wire
from raftkv.protocol.limits import NUMBER_MAX
from raftkv.redis.commands import expiry, strings
from raftkv.redis.execution.command import Kind
from raftkv.redis.execution.view import View
from raftkv.redis.wire.replies import Refusal
from tests.redis.rig import admitted

NOW_MS = 1_700_000_000_400
PLAIN, EXPIRING, ABSENT = Found(b"5", 7), Found(b"5", 7, 9_600, 123_456), Found(None, 3)


@pytest.fixture(autouse=True)
def _noon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(expiry, "unix_ms", lambda: NOW_MS)


def done(found: Found, *lines: str) -> tuple[Any, dict[bytes, Any]]:
    """The last reply to commands on the key k, and what is to be written."""
    view = View({b"k": found})
    reply: Any = None
    for line in lines:
        command = admitted(line)
        reply = command.spec.run(view, command.args)
    return reply, {key: item_to_wire(item) for key, item in view.changes.items()}


@pytest.mark.parametrize(
    ("command", "plain", "expiring", "absent"),
    [
        ("ttl k", -1, 10, -2),
        ("pttl k", -1, 9_600, -2),
        ("expiretime k", -1, 1_700_000_010, -2),
        ("pexpiretime k", -1, NOW_MS + 9_600, -2),
    ],
)
def test_remaining_times(command: str, plain: int, expiring: int, absent: int) -> None:
    for found, reply in ((PLAIN, plain), (EXPIRING, expiring), (ABSENT, absent)):
        assert done(found, command) == (reply, {})


def test_what_keeps_the_end_writes_that_end() -> None:
    kept = [0, 123_456]
    assert done(EXPIRING, "incr k") == (6, {b"k": [b"6", *kept]})
    assert done(EXPIRING, "append k 0") == (2, {b"k": [b"50", *kept]})
    assert done(EXPIRING, "set k v keepttl") == (b"OK", {b"k": [b"v", *kept]})
    assert done(EXPIRING, "incr k", "incr k", "pttl k") == (9_600, {b"k": [b"7", *kept]})
    assert done(EXPIRING, "set k v") == (b"OK", {b"k": b"v"})
    assert done(EXPIRING, "getset k v") == (b"5", {b"k": b"v"})
    assert done(EXPIRING, "persist k") == (1, {b"k": b"5"})
    assert done(PLAIN, "persist k") == (0, {})
    assert done(PLAIN, "set k v px 50", "append k w", "pttl k") == (50, {b"k": [b"vw", 50, 0]})


def test_times_of_day_are_remaining_times_by_this_node() -> None:
    assert done(PLAIN, "expireat k 1700000002") == (1, {b"k": [b"5", 1_600, 0]})
    assert done(PLAIN, f"set k v pxat {NOW_MS + 5}") == (b"OK", {b"k": [b"v", 5, 0]})
    assert done(PLAIN, f"set k v pxat {NOW_MS}") == (b"OK", {b"k": None}), "it is over"
    assert done(ABSENT, "set k v exat 1") == (b"OK", {})
    assert done(PLAIN, "getex k exat 1") == (b"5", {b"k": None})
    assert done(PLAIN, "pexpireat k 9223372036854775807") == (1, {b"k": [b"5", NUMBER_MAX, 0]})


@pytest.mark.parametrize(
    ("options", "on_plain", "on_expiring"),
    [("nx", 1, 0), ("xx", 0, 1), ("gt", 0, 1), ("lt", 1, 0), ("xx gt", 0, 1), ("XX lt", 0, 0)],
)
def test_conditions_on_a_later_end(options: str, on_plain: int, on_expiring: int) -> None:
    assert done(PLAIN, f"expire k 100 {options}")[0] == on_plain
    assert done(EXPIRING, f"expire k 100 {options}")[0] == on_expiring
    assert done(ABSENT, f"expire k 100 {options}") == (0, {})


def test_what_kind_a_command_is_never_depends_on_the_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is asked for twice, and a time of day may pass in between: a daemon ended over it."""
    for words in (
        b"set k v pxat %d" % (NOW_MS + 1), b"set k v exat %d" % (NOW_MS // 1000 + 1),
        b"set k v px %d" % (expiry.INT_MAX - NOW_MS), b"psetex k %d v" % (expiry.INT_MAX - NOW_MS),
    ):  # fmt: skip
        args = words.split()
        for now_ms in (NOW_MS, NOW_MS + 2):
            monkeypatch.setattr(expiry, "unix_ms", lambda now_ms=now_ms: now_ms)
            assert admitted(args).kind is Kind.UPDATE and strings.blind_set(args) is None, words


def blind_item(line: str) -> Item | None:
    write = admitted(line).write
    assert write is not None
    return write.item


def test_a_set_with_a_time_is_as_cheap_as_one_without() -> None:
    """It goes to the log as it is: nothing is read first."""
    assert blind_item("SET k v ex 10") == Item(b"v", 10_000, 0)
    assert blind_item("pSetEx k 10 v") == Item(b"v", 10, 0)
    for words in (b"set k v px 10", b"setex k 10 v"):
        assert admitted(words.split()).kind is Kind.WRITE
    for words in (b"set k v px 10 nx", b"set k v keepttl", b"set k v px 0", b"set k v exat 1", b"set k v foo"):
        assert admitted(words.split()).kind is Kind.UPDATE, words
    assert admitted("setex k x v").kind is Kind.UPDATE


def test_values_have_their_limit_here_too() -> None:
    with pytest.raises(Refusal, match="maximum allowed size"):
        strings.setex(View({b"k": PLAIN}), [b"setex", b"k", b"10", bytes(1024 * 1024 + 1)])
