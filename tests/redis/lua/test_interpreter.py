"""What no comparison with Redis shows: the sandbox, void runs, the limits and the cache."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.redis.wire.replies import NO_ARRAY, Encoded, Refusal, encode
from raftkv.redis.worker.lua.interpreter import OutOfMemory
from tests.redis.lua.rig import Rig

SMALL_BYTES = 4 << 20
CATCHERS = [
    "f()",
    "pcall(pcall, f)",
    "xpcall(f, function() redis.log(0, 'handled') end)",
    "xpcall(error, f)",
    "coroutine.resume(coroutine.create(f))",
    "pcall(function() coroutine.wrap(f)() end)",
    "load(f)",
    "pcall(table.sort, {1, 2}, f)",
]


@pytest.mark.parametrize("name", ["io", "os", "debug", "python", "require", "getfenv", "setfenv", "newproxy"])
def test_a_way_out_is_missing(name: str) -> None:
    rig = Rig()
    for way in ["return %s", "loadstring('return %s')()", "load(('return %s'):gmatch('.+'))()"]:
        assert b"nonexistent global variable" in rig.run(way % name)


def test_bytecode_is_refused() -> None:
    assert Rig().run("return load(string.dump(function() end):gmatch('.')) == nil") == b":1\r\n"
    assert b"unexpected symbol" in Rig().run("\x1bLua")


def test_all_that_a_script_can_reach_is_read_only() -> None:
    script = """
        local seen, count = {[KEYS]=true, [ARGV]=true, [cjson.null]=true}, 0
        local function visit(t)
            if seen[t] then return end
            assert(type(t) ~= 'userdata')
            if type(t) ~= 'table' then return end
            seen[t], count = true, count + 1
            assert(not (pcall(rawset, t, 1, 1) or pcall(setmetatable, t, nil) or pcall(table.insert, t, 1)))
            visit(getmetatable(t))
            visit((select(2, pairs(t))))
            for k, v in pairs(t) do
                assert(not pcall(function() t[k] = nil end))
                visit(v) visit(t[k]) visit(rawget(t, k)) visit(getmetatable(v))
            end
        end
        visit(_G)
        return count"""
    assert Rig().run(script) == b":12\r\n"


def test_settings_last_for_one_run() -> None:
    rig = Rig()
    probe = "return {cjson.encode(1/3), redis.call('get', 'a'), KEYS, collectgarbage('setpause', 200)}"
    before = rig.run(probe)
    rig.run("cjson.encode_number_precision(1) redis.setresp(3) KEYS[2] = 1 collectgarbage('setpause', 999) error()")
    assert rig.run(probe) == before
    draws = set()
    for _ in range(2):
        rig.run("math.randomseed(1)")
        draws.add(rig.run("return math.random() .. math.random()"))
    assert len(draws) == 2


def test_a_huge_range_is_not_unpacked() -> None:
    for limits in ["0, 2^31 - 1", "-2^31, 2^31 - 1", "-2^31, -2"]:
        assert b"too many results to unpack" in Rig().run(f"return unpack({{}}, {limits})")


@pytest.mark.parametrize("catcher", CATCHERS)
def test_an_exception_of_a_command_ends_the_run(catcher: str) -> None:
    def call(words: list[bytes]) -> None:
        raise EOFError

    rig = Rig()
    with pytest.raises(EOFError):
        rig.run(f"local function f() redis.pcall('ping') end while true do {catcher} end", call=call)
    assert not rig.logged
    assert rig.run("return redis.call('ping')") == b"+PONG\r\n"


@pytest.mark.parametrize("catcher", CATCHERS)
@pytest.mark.parametrize("greed", ["('x'):rep(1e7)", "{t}", "{t, redis.call('echo', tostring({}):rep(999))}"])
def test_a_lack_of_memory_ends_the_run(catcher: str, greed: str) -> None:
    with pytest.raises(OutOfMemory):
        Rig(SMALL_BYTES // 4).run(f"local t local function f() while true do t = {greed} end end {catcher}")


def test_input_that_does_not_fit_is_a_lack_of_memory() -> None:
    with pytest.raises(OutOfMemory):
        Rig(SMALL_BYTES).run("return 1", bytes(SMALL_BYTES))
    with pytest.raises(OutOfMemory):
        Rig(SMALL_BYTES).run("pcall(redis.call, 'get')", call=lambda words: bytes(SMALL_BYTES))
    with pytest.raises(OutOfMemory):
        Rig(SMALL_BYTES).run(f"return '{'x' * (SMALL_BYTES // 2)}'")


def test_the_table_of_strings_has_room_to_grow_when_python_returns_a_string() -> None:
    # Under this limit 16,384 digests fit, but the doubled table that the next one needs does not.
    script = "local t = {} for i = 1, 20000 do t[i] = 1 end for i = 1, 1e9 do t[i] = redis.sha1hex(t[i - 1]) end"
    with pytest.raises(OutOfMemory):
        Rig(1850 << 10).run(script)


@pytest.mark.long
def test_neither_garbage_nor_cached_scripts_pile_up() -> None:
    rig = Rig(SMALL_BYTES)
    for index in range(100):
        script = f"collectgarbage('stop') return #('{index:050000}'):rep(4)"
        assert rig.run(script) == b":200000\r\n"
    for index in range(100):
        assert rig.run(f"return '{index:050000}' (").startswith(b"-ERR Error compiling")


def test_a_reply_has_a_limit() -> None:
    rig = Rig()
    assert rig.run("local t = {('x'):rep(1e6)} t[2] = t return t").startswith(b"-ERR the script's reply is larger")
    assert rig.run("return 1") == b":1\r\n"


def test_compile_returns_flags_or_refuses() -> None:
    interpreter = Rig().interpreter
    assert interpreter.compile(b"0" * 40, b"error()") == frozenset()
    assert interpreter.compile(b"1" * 40, b"#!lua flags=no-writes\n") == {b"no-writes"}
    with pytest.raises(Refusal, match="ERR Error compiling script"):
        interpreter.compile(b"2" * 40, b"\xff")


@pytest.mark.parametrize("protocol", [2, 3])
def test_replies_pass_through_a_script(protocol: int) -> None:
    replies: list[Any] = [{b"a": [1, b""]}, NO_ARRAY if protocol == 3 else None, [Refusal("NO way")]]
    if protocol == 3:
        replies += map(Encoded, [b"#f\r\n", b",1.5\r\n", b"(12\r\n", b"=5\r\ntxt:a\r\n", b"~1\r\n:1\r\n"])
    expected = [encode(reply, protocol == 3) for reply in replies]
    script = f"redis.setresp({protocol}) return redis.call('next')"
    assert [Rig().run(script, call=lambda words: replies.pop(0), resp3=protocol == 3) for _ in expected] == expected


def test_log_joins_its_arguments() -> None:
    rig = Rig()
    rig.run("redis.log(redis.LOG_WARNING, 'a', {}, 1.5)")
    assert rig.logged == [(3, b"a 1.5")]


def test_an_error_table_without_text_is_an_error_reply() -> None:
    assert Rig().run("error({})").startswith(b"-ERR unknown error script: ")
