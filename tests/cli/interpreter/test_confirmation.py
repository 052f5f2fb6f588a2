"""What loses data is asked for once more on a terminal, and needs --yes where nobody can be asked."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from io import StringIO
from typing import Any

import pexpect
import pytest

from raftkv.cli import interrupts
from raftkv.cli.exit_codes import ExitCode, UsageError
from raftkv.cli.interpreter import confirmation, programs
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.interpreter.confirmation import is_yes, question_about, require_yes
from raftkv.cli.interpreter.parsing import parse
from raftkv.cli.interpreter.programs import command_table
from raftkv.cli.interpreter.script import Script
from raftkv.cli.interpreter.words import split_words
from tests.cli.clusters import BIN, clean_environment, run
from tests.cli.fakes import FakeKv, Fakes, FakeValue, Shell
from tests.nobody import NOBODY
from tests.waiting import HANG_S


def call(line: str) -> Call:
    return parse(command_table("raftkv-ctl"), split_words(line.encode()), environment={}).call()


@pytest.mark.parametrize("line", ["leave 1", "leave 1,2 --no-wait", "leave 1 --force --yes", "leave 1 --yes", "query"])
def test_what_loses_nothing_goes_on(line: str) -> None:
    assert question_about(call(line), "prod") is None
    require_yes(call(line), "prod")


def test_force_loses_data() -> None:
    assert question_about(call("leave 1 --force"), "prod") == (
        "Leave 1 --force on cluster prod: if no other group remains, all data is lost. Continue? (y/N) "
    )
    with pytest.raises(UsageError, match="pass --yes to confirm"):
        require_yes(call("leave 1 --force"), "prod")


def test_only_a_yes_is_one() -> None:
    assert all(map(is_yes, ("y", "Y\n", " yes ")))
    assert not any(map(is_yes, ("", "\n", "n", "yesterday", "ja")))


def test_every_option_that_loses_data_comes_with_yes() -> None:
    for program in ("raftkv-kv", "raftkv-ctl"):
        for command in command_table(program).commands:
            dangerous = [option.key for option in command.options if option.danger]
            assert not dangerous or any(option.key == "yes" for option in command.options), command.name


@pytest.mark.long
@pytest.mark.parametrize("stdin", [b"", b"y\n"])
def test_a_program_that_cannot_ask_refuses(stdin: bytes) -> None:
    ran = run("raftkv-ctl", "--controllers", NOBODY, "leave", "1", "--force", stdin=stdin)
    assert (ran.code, ran.out) == (2, b"")
    assert ran.err.startswith(f"raftkv-ctl: Leave 1 --force on cluster {NOBODY}: ")
    assert ran.err.endswith("pass --yes to confirm\n")


@pytest.mark.parametrize(
    ("line", "code", "calls"),
    [
        (b"leave 1 --force --no-wait\n", ExitCode.USAGE, []),
        (b"leave 1 --force --yes --no-wait\n", ExitCode.DONE, ["query", "leave by force"]),
        (b"leave 1 --no-wait\n", ExitCode.DONE, ["leave"]),
    ],
)
def test_a_script_says_yes_itself(line: bytes, code: ExitCode, calls: list[str]) -> None:
    shell = Shell("raftkv-ctl")
    read_end, write_end = os.pipe()
    os.write(write_end, line)
    os.close(write_end)
    script = Script(shell.session, shell.printer, shell.table, environment={})
    try:
        assert asyncio.run(script.run(read_end)) is code
    finally:
        os.close(read_end)
    assert [name for name, _ in shell.fakes.controllers_client.calls if name != "close"] == calls


@pytest.mark.long
@pytest.mark.parametrize(
    ("answer", "code", "said"),
    [
        ("n", 1, "Leave 1: not confirmed; nothing was changed"),
        ("", 1, "Leave 1: not confirmed; nothing was changed"),
        ("y", 3, "no leader of the controllers answered"),
    ],
)
def test_one_shot_on_a_terminal_asks(answer: str, code: int, said: str) -> None:
    arguments = ["--controllers", NOBODY, "--timeout", "0.3", "leave", "1", "--force"]
    child = pexpect.spawn(
        str(BIN / "raftkv-ctl"),
        arguments,
        env=clean_environment(),
        encoding="utf-8",
        dimensions=(24, 200),
        timeout=HANG_S,
    )
    child.expect_exact("Continue? (y/N) ")
    child.sendline(answer)
    child.expect(pexpect.EOF)
    child.close()
    assert child.exitstatus == code
    assert said in (child.before or "")


class RacingKv(FakeKv):
    """Another client creates a matching key right after each scan."""

    async def scan(self, prefix: bytes = b"", **options: Any) -> AsyncIterator[tuple[bytes, Any]]:
        async for pair in super().scan(prefix, **options):
            yield pair
        self.data[prefix + b"new"] = FakeValue(b"", 1)


@pytest.mark.parametrize(
    ("keys", "on_a_terminal", "code", "printed", "asks"),
    [
        ([], True, ExitCode.DONE, '{"ok": true, "deleted": 0}\n', False),
        ([], False, ExitCode.USAGE, "", False),
        ([b"p:1"], True, ExitCode.REFUSED, "", True),
    ],
)
def test_an_empty_prefix_range_needs_no_question_and_nothing_is_deleted_unconfirmed(
    keys: list[bytes],
    on_a_terminal: bool,
    code: ExitCode,
    printed: str,
    asks: bool,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    kv = RacingKv(dict.fromkeys(keys, FakeValue(b"", 1)))
    monkeypatch.setattr(programs, "SdkConnector", lambda *_, **__: Fakes(kv))
    monkeypatch.setattr(interrupts, "run", lambda main, _: asyncio.run(main))  # leave pytest's signal handlers alone
    monkeypatch.setattr(interrupts, "raise_once", lambda: None)
    monkeypatch.setattr(confirmation, "_is_terminal", lambda _: on_a_terminal)
    monkeypatch.setattr(sys, "stdin", StringIO("n\n"))
    monkeypatch.setenv("RAFTKV_CONFIG", "")
    assert programs.main("raftkv-kv", ["--controllers", NOBODY, "-o", "json", "delete", "--prefix", "p:"]) == code
    out, err = capsys.readouterr()
    assert (out, "Continue?" in err) == (printed, asks)
    assert list(kv.data) == [*keys, b"p:new"]
