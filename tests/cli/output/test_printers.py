"""The exact output and the exit code of each result type."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import AsyncIterator
from io import BytesIO
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from raftkv.cli.ctl.query import CONFIGURATION, Configuration
from raftkv.cli.ctl.status.forms import HEALTH
from raftkv.cli.ctl.status.health import ClusterHealth, MoveHealth, ReplicaHealth, ShardHealth
from raftkv.cli.exit_codes import ExitCode
from raftkv.cli.kv.strings import VALUE
from raftkv.cli.output.forms import LINES, OK, PAIRS, TEXT, Forms, json_bytes, printable, ranges, table
from raftkv.cli.output.printers import OutputClosed, Printer, note
from raftkv.cli.output.results import Done, Found, Lines, Missing, Pairs, Result, Text
from raftkv.machines.shard_map import ShardMap
from tests.cli.fakes import Shell

MAP = ShardMap(1, (1,) * 10, {1: ("h:1", "h:2", "h:3")})
BINARY = b"\x00\xff\n"


async def pairs_of(*pairs: tuple[bytes, bytes]) -> AsyncIterator[tuple[bytes, bytes]]:
    for pair in pairs:
        yield pair


FORMS: dict[type[Result], Forms] = {
    Done: OK,
    Found: VALUE,
    Missing: VALUE,
    Pairs: PAIRS,
    Configuration: CONFIGURATION,
    ClusterHealth: HEALTH,
    Text: TEXT,
}


def show(result: Result, output: str, *, nil: bool = False) -> tuple[bytes, ExitCode]:
    shell = Shell(output=output)
    shell.printer.nil = nil
    code = asyncio.run(shell.printer.show(result, FORMS[type(result)]))
    return shell.out.getvalue(), code


@pytest.mark.parametrize(
    ("result", "plain"),
    [
        (Done({"version": 7}), b"OK\n"),
        (Found(b"k", b"v", 1), b"v\n"),
        (Found(b"k", b"", 1), b"\n"),
        (Found(b"k", BINARY, 1), BINARY + b"\n"),
        (Missing(b"k"), b""),
        (Configuration(MAP), b"Config #1: {Num:1 Shards:[1 1 1 1 1 1 1 1 1 1] Groups:map[1:[h:1 h:2 h:3]]}\n"),
        (
            Configuration(ShardMap.initial(10)),
            b"Config #0: {Num:0 Shards:[0 0 0 0 0 0 0 0 0 0] Groups:map[]}\n",
        ),
        (Text("a\nb"), b"a\nb\n"),
    ],
)
def test_plain_output_is_exact(result: Result, plain: bytes) -> None:
    code = ExitCode.NOT_FOUND if isinstance(result, Missing) else ExitCode.DONE
    assert show(result, "plain") == (plain, code)


@pytest.mark.parametrize(
    ("result", "expected"),
    [
        (Done({"version": 7}), {"ok": True, "version": 7}),
        (Found(b"k", b"v", 1), {"key": "k", "value": "v", "version": 1}),
        (Found(BINARY, "ü".encode(), 1), {"key": {"b64": "AP8K"}, "value": "ü", "version": 1}),
        (Missing(b"k"), {"key": "k", "value": None}),
        (Configuration(MAP), {"num": 1, "shards": [1] * 10, "groups": {"1": ["h:1", "h:2", "h:3"]}}),
    ],
)
def test_json_is_one_object_per_line(result: Result, expected: dict[str, Any]) -> None:
    out, _ = show(result, "json")
    assert out.count(b"\n") == 1
    assert json.loads(out) == expected


def test_the_shell_shows_a_missing_key_as_nil() -> None:
    assert show(Missing(b"k"), "plain", nil=True) == (b"(nil)\n", ExitCode.NOT_FOUND)
    assert show(Missing(b"k"), "table", nil=True) == (b"(nil)\n", ExitCode.NOT_FOUND)


def test_pairs_are_escaped_in_every_format() -> None:
    pair = (b"a\tb", b"\xff\\")
    assert show(Pairs(pairs_of(pair, (b"c", b""))), "plain")[0] == b"a\\x09b\t\\xff\\\nc\t\n"
    assert [json.loads(line) for line in show(Pairs(pairs_of(pair)), "json")[0].splitlines()] == [
        {"key": "a\tb", "value": {"b64": "/1w="}}
    ]
    assert show(Pairs(pairs_of(pair)), "table")[0].split() == [b"a\\tb", b"\\xff\\"]
    assert show(Pairs(pairs_of()), "plain") == (b"", ExitCode.DONE)


def test_only_the_table_format_truncates_long_values() -> None:
    long = b"x" * 5000
    assert show(Pairs(pairs_of((b"k", long))), "table")[0].endswith("x… (5000 bytes)\n".encode())
    assert len(show(Pairs(pairs_of((b"k", long))), "table")[0]) < 300
    for output in ("plain", "json"):
        assert long in show(Pairs(pairs_of((b"k", long))), output)[0]
    assert show(Found(b"k", long, 1), "table")[0] == long + b"\n"


@given(st.binary(max_size=50))
def test_json_bytes_are_reversible(data: bytes) -> None:
    import base64

    shown = json.loads(json.dumps(json_bytes(data)))
    assert (base64.b64decode(shown["b64"]) if isinstance(shown, dict) else shown.encode()) == data


@given(st.binary(max_size=50))
def test_printable_escapes_all_control_characters(data: bytes) -> None:
    assert printable(data).isprintable()


HEALTHY = ClusterHealth(
    1,
    (
        ReplicaHealth("controller", None, 0, "c:1", "leader", 2, 10, 10, 0),
        ReplicaHealth("shardkv", 1, 1, "g:1", "follower", 3, 20, 18, 2),
    ),
    tuple(ShardHealth(shard, 1, "serving") for shard in range(10)),
    (),
    (),
)


def test_status_of_a_healthy_cluster_lists_replicas_and_shards() -> None:
    out, code = show(HEALTHY, "plain")
    assert code is ExitCode.DONE
    assert out.decode().splitlines() == [
        "GROUP       ID  ADDRESS  STATE     TERM  COMMIT  APPLIED  LAG",
        "controller  0   c:1      leader    2     10      10       0",
        "1           1   g:1      follower  3     20      18       2",
        "",
        "Configuration #1",
        "GROUP  STATE    SHARDS",
        "1      serving  0-9",
        "",
        "healthy",
    ]


class Terminal(BytesIO):
    """A stream that claims to be a terminal."""

    def isatty(self) -> bool:
        return True


def test_status_is_coloured_only_on_a_colour_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    down = ReplicaHealth("shardkv", 1, 2, "g:2", "down")
    sick = ClusterHealth(1, (*HEALTHY.replicas, down), HEALTHY.shards, (), ("group 1: the replica at g:2 is down",))

    def shown(output: str, term: str = "xterm", no_color: str = "", stream: BytesIO | None = None) -> list[str]:
        monkeypatch.setenv("TERM", term)
        monkeypatch.setenv("NO_COLOR", no_color)
        stream = stream or Terminal()
        asyncio.run(Printer(output, stream).show(sick, HEALTH))
        return stream.getvalue().decode().splitlines()

    lines = shown("table")
    assert lines[1].startswith("\x1b[1mcontroller  0")
    assert lines[2].startswith("1           1")
    assert lines[3].startswith("\x1b[31m1           2   g:2") and lines[3].endswith("\x1b[0m")
    assert lines[-1] == "\x1b[31mUNHEALTHY: group 1: the replica at g:2 is down\x1b[0m"
    plain = shown("plain")
    assert [line.replace("\x1b[31m", "").replace("\x1b[1m", "").replace("\x1b[0m", "") for line in lines] == plain
    assert plain == shown("table", no_color="1") == shown("table", term="dumb") == shown("table", stream=BytesIO())


def test_unhealthy_status_exits_with_5_and_lists_the_problems() -> None:
    down = ReplicaHealth("shardkv", 1, None, "g:2", "down")
    sick = ClusterHealth(None, (down,), (), (), ("group 1: no leader",))
    for output in ("plain", "table"):
        out, code = show(sick, output)
        assert code is ExitCode.UNHEALTHY
        assert b"UNHEALTHY: group 1: no leader\n" in out
        assert b"1      -   g:2      down   -     -       -        -" in out
    out, code = show(sick, "json")
    assert code is ExitCode.UNHEALTHY
    assert json.loads(out) == {
        "healthy": False,
        "problems": ["group 1: no leader"],
        "config": None,
        "auth": "off",
        "replicas": [
            {
                "role": "shardkv",
                "gid": 1,
                "id": None,
                "addr": "g:2",
                "state": "down",
                "term": None,
                "commit_index": None,
                "applied_index": None,
                "lag": None,
                "left": False,
                "change": None,
                "code": None,
                "zone": None,
                "group": "1",
            }
        ],
        "shards": [],
        "migrations": [],
        "migration_progress": None,
        "continuous_backup": None,
        "notices": [],
        "warnings": [],
    }


def test_status_lists_migrations() -> None:
    moving = replace(HEALTHY, moves=(MoveHealth(3, 2, 1, 7, "copy", 4096, 2.5, "group 2 has no leader"),))
    lines = show(moving, "plain")[0].decode().splitlines()
    at = lines.index("SHARD  FROM  TO  PHASE  BYTES  SECONDS  WAITS FOR")
    assert lines[at + 1] == "3      2     1   copy   4096   2        group 2 has no leader"
    assert json.loads(show(moving, "json")[0])["migrations"] == [
        {
            "shard": 3,
            "from": 2,
            "to": 1,
            "config": 7,
            "phase": "copy",
            "bytes": 4096,
            "total_bytes": None,
            "bytes_per_s": 0,
            "left_s": None,
            "age_s": 2.5,
            "waits_for": "group 2 has no leader",
            "slowed_by": None,
        }
    ]
    slowed = replace(moving, moves=(MoveHealth(3, 2, 1, 7, "copy", 4096, 2.5, None, "throttled"),))
    assert show(slowed, "plain")[0].decode().splitlines()[at + 1].endswith("2        throttled")
    assert json.loads(show(slowed, "json")[0])["migrations"][0]["slowed_by"] == "throttled"


def test_status_shows_a_departed_group_that_still_holds_a_shard() -> None:
    left = ReplicaHealth("shardkv", 1, 0, "g:1", "leader", 3, 20, 20, 0, has_left=True)
    move = MoveHealth(0, 1, 3, 7, "waiting", 0, None, "group 3 does not answer")
    shown = replace(HEALTHY, replicas=(left,), moves=(move,))
    lines = show(shown, "plain")[0].decode().splitlines()
    assert lines[1] == "1 (left)  0   g:1      leader  3     20      20       0"
    at = lines.index("SHARD  FROM  TO  PHASE    BYTES  SECONDS  WAITS FOR")
    assert lines[at + 1] == "0      1     3   waiting  0      -        group 3 does not answer"
    whole = json.loads(show(shown, "json")[0])
    assert whole["replicas"][0]["left"] is True
    assert (whole["migrations"][0]["phase"], whole["migrations"][0]["age_s"]) == ("waiting", None)


def test_ranges_are_merged_and_table_columns_are_aligned() -> None:
    assert [ranges(numbers) for numbers in ([], [3], [1, 0], [0, 1, 2, 5, 7, 8])] == ["", "3", "0-1", "0-2,5,7-8"]
    assert table(["A", "B"], [["long", "x"]]) == ["A     B", "long  x"]


def test_a_note_masks_secrets(capsys: pytest.CaptureFixture[str]) -> None:
    note(f"unknown command rkv_{'a1' * 28}… (68 bytes), '--timeout rkv_{'b2' * 32}', rkv_abc")
    assert capsys.readouterr().err == "unknown command rkv_***… (68 bytes), '--timeout rkv_***', rkv_abc\n"


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_stalled_reader_does_not_block_the_loop(is_cancelled: bool) -> None:
    expected = [b"%d" % number * 5_000 for number in range(100)]

    async def lines() -> AsyncIterator[bytes]:
        for line in expected:
            yield line

    async def main() -> None:
        reading, writing = os.pipe()
        with open(reading, "rb") as reader, open(writing, "wb") as stream:
            showing = asyncio.create_task(Printer("plain", stream).show(Lines(lines()), LINES, may_block=False))
            await asyncio.sleep(0)
            assert not showing.done()
            if is_cancelled:
                showing.cancel()
                await asyncio.wait([showing])
                return
            whole = b"".join(line + b"\n" for line in expected)
            assert await asyncio.gather(asyncio.to_thread(reader.read, len(whole)), showing) == [whole, ExitCode.DONE]

    asyncio.run(main())


def test_a_short_write_to_an_unbuffered_stream_is_continued() -> None:
    class Interrupted(BytesIO):
        def write(self, data):
            return super().write(data[:3])

    stream = Interrupted()
    asyncio.run(Printer("plain", stream).show(Pairs(pairs_of((b"key", b"a long value"))), PAIRS))
    assert stream.getvalue() == b"key\ta long value\n"


def test_a_stream_is_closed_when_its_reader_has_gone() -> None:
    closed = []

    class Broken(BytesIO):
        def write(self, data):
            raise BrokenPipeError

    async def lines():
        try:
            yield b"first"
        finally:
            await asyncio.sleep(0)
            closed.append(True)

    async def main() -> None:
        result = Lines(lines())
        with pytest.raises(OutputClosed):
            await Printer("plain", Broken()).show(result, LINES)
        assert closed

    asyncio.run(main())


class _Terminal(BytesIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize("output", ["plain", "json", "table"])
def test_a_terminal_gets_no_control_character(output: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    text = "é\x1b[8m\r\x7f\x9b\u202e\u2066\u200f"
    careless = replace(VALUE, terminal=lambda found: [found.value.decode()], coloured=lambda line: f"\x1b[1m{line}")
    for forms in (VALUE, careless):
        terminal, pipe = _Terminal(), BytesIO()
        for stream in (terminal, pipe):
            asyncio.run(Printer(output, stream).show(Found(text.encode(), text.encode(), 1), forms))
        shown = terminal.getvalue().decode()
        assert shown.removesuffix("\n").isprintable() and "é" in shown
        if output == "json":
            assert json.loads(shown) == json.loads(pipe.getvalue())
        elif output == "plain":
            assert pipe.getvalue() == f"{text}\n".encode()
