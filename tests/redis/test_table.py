"""The command table, and what it takes to add a command."""

from __future__ import annotations

from collections import defaultdict
from functools import partial

import pytest

from raftkv.machines.records import Found
from raftkv.protocol.users import WRITE
from raftkv.redis import table
from raftkv.redis.execution.command import Kind, Spec
from raftkv.redis.execution.edits import PageCache
from raftkv.redis.execution.view import View
from raftkv.redis.table import SPECS, find
from raftkv.redis.wire.parser import Request
from raftkv.redis.wire.replies import Refusal, encode
from tests.redis.rig import RedisRig, admitted, on_a_leader


def test_where_keys_are() -> None:
    def keys(*words: bytes) -> list[bytes]:
        spec = find(words[0])
        assert spec is not None
        return spec.keys(list(words))

    assert keys(b"get", b"a") == [b"a"]
    assert keys(b"MGET", b"a", b"b") == [b"a", b"b"]
    assert keys(b"MSet", b"a", b"1", b"b", b"2") == [b"a", b"b"]
    assert keys(b"ping", b"a") == []


def test_every_row_is_complete() -> None:
    for spec in SPECS:
        assert (spec.run is None and spec.plan is None) is (spec.kind is Kind.SCRIPT), spec.name
        assert spec.first or spec.find_positions or not spec.uses_view, spec.name
        assert spec.step or not spec.first
        encode(table._described(spec), True)


def test_commands_that_read_never_write() -> None:
    """They are answered without the log."""
    for spec in SPECS:
        if spec.kind is not Kind.READ:
            continue
        lines = [f"{spec.name} {subcommand} k" for subcommand in spec.subcommands or ()]
        for line in lines or [f"{spec.name} k" + " 1" * (abs(spec.arity) - 2)]:
            for value in (None, b"5"):
                view = View(defaultdict(partial(Found, value, 1)), PageCache().get)
                admitted(line).run(view)
                assert view.written == {}, line


def test_unknown_commands_are_cut() -> None:
    with pytest.raises(Refusal) as refused:
        admitted([b"x" * 1000, b"y" * 1000, b"z"])
    assert str(refused.value) == f"ERR unknown command '{'x' * 128}', with args beginning with: '{'y' * 128}' "


def reverse(view: View, args: Request) -> bytes:
    """The function of a new command."""
    value = (view.get(args[1]) or b"")[::-1]
    view.put(args[1], value)
    return value


@pytest.mark.parametrize("is_forwarded", [False, True])
def test_a_new_command_takes_one_row_and_one_function(monkeypatch: pytest.MonkeyPatch, is_forwarded: bool) -> None:
    row = Spec("reverse", 2, Kind.UPDATE, "write fast", reverse, (1, 1, 1), needs=WRITE)
    monkeypatch.setattr(table, "SPECS", (*SPECS, row))
    monkeypatch.setitem(table._BY_NAME, b"reverse", row)  # derived from SPECS at import

    async def script(rig: RedisRig) -> None:
        rig.remote.is_serving = True
        if is_forwarded:
            await rig.become_follower()
        assert await rig.call("SET k abc", "REVERSE k", "GET k") == [b"OK", b"cba", b"cba"]
        assert (await rig.call("MULTI", "REVERSE k", "GET k", "EXEC"))[-1] == [b"abc", b"abc"]
        assert await rig.call("SELECT 1", "SET k xy", "REVERSE k") == [b"OK", b"OK", b"yx"]
        assert await rig.call(["EVAL", "redis.call('set', 's', '12') return redis.call('reverse', 's')", "0"]) == [
            b"21"
        ]
        assert await rig.call("REVERSE") == ["ERR wrong number of arguments for 'reverse' command"]
        count, names, (info,), every = await rig.call(
            "COMMAND COUNT", "COMMAND LIST", "COMMAND INFO reverse", "COMMAND"
        )
        assert (count, names[-1], every[-1]) == (len(SPECS) + 1, b"reverse", info)
        assert info[:7] == [b"reverse", 2, [b"write", b"fast"], 1, 1, 1, [b"@write", b"@string", b"@fast"]]

    on_a_leader(script)
