"""Any failure in an interactive transaction aborts all of it."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

import pytest

from raftkv.cli.interpreter.command_table import InTransaction
from raftkv.protocol.errors import Timeout
from tests.cli.shell.repl_rig import CTRL_C, ENTER, PASTE_BEGIN, PASTE_END, PROMPT, Rig, play

OPEN, ABORTED = "raftkv-kv c:1 (txn: 1)>", "raftkv-kv c:1 (txn aborted)>"


async def begin(rig: Rig) -> None:
    rig.type(f"begin{ENTER}put a text{ENTER}")
    await rig.until_last(OPEN)


async def check_nothing_commits(rig: Rig) -> None:
    await rig.until_last(ABORTED)
    assert rig.fakes.kv_client.aborted, "the locks are released at once"
    assert "was aborted" in (await rig.ask("put later 1", ABORTED))[0]
    assert "was aborted" in (await rig.ask("commit"))[0]
    assert not rig.fakes.kv_client.data


@pytest.mark.long
@pytest.mark.parametrize(
    "keys",
    [
        "incr a",
        "get slow",
        "get a slow",
        "ptu b 1",
        "put b",
        'put b "\\q"',
        "put b @/no/such/file",
        "export",
        "changes",
        "undo a",
        "undo --prefix a --since 1m",
        "get a --at-version 1",
        "begin",
        "\\watch 1 incr a",
        "\\watch 1 put b",
        f"{PASTE_BEGIN}incr a\nput b 1\ncommit\nput c 1{PASTE_END}",
        f"incr a{ENTER}put b 1{ENTER}commit{ENTER}put c 1",
    ],
)
def test_a_failure_aborts(tmp_path: Path, keys: str) -> None:
    async def dialogue(rig: Rig) -> None:
        rig.fakes.kv_client.errors = {b"slow": Timeout("no leader")}
        await begin(rig)
        rig.type(keys + ENTER)
        await check_nothing_commits(rig)

    play(tmp_path, dialogue)


@pytest.mark.long
def test_an_interrupted_command_aborts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def interrupt(*arguments: object) -> None:
        signal.raise_signal(signal.SIGINT)
        await asyncio.Future()

    async def dialogue(rig: Rig) -> None:
        await begin(rig)
        monkeypatch.setattr(rig.session.transaction, "incr", interrupt)
        rig.type("incr b" + ENTER)
        await check_nothing_commits(rig)

    play(tmp_path, dialogue)


@pytest.mark.long
def test_missing_keys_help_and_shell_settings_do_not_abort(tmp_path: Path) -> None:
    async def dialogue(rig: Rig) -> None:
        await begin(rig)
        rig.type("ptu" + CTRL_C)
        for line in ("help exit", "help nope", "help a b", "\\o nope", "txn status 1", "# comment"):
            await rig.ask(line, OPEN)
        rig.type("\\watch 3600 get missing" + ENTER)
        await rig.until(lambda: "(nil)" in rig.screen.lines() and rig.shell.state.running is None)
        signal.raise_signal(signal.SIGINT)
        await rig.until_last("raftkv-kv c:1 (txn: 2)>")
        assert await rig.ask("commit") == ["OK"]
        assert rig.fakes.kv_client.data.keys() == {b"a"}

    play(tmp_path, dialogue)


@pytest.mark.long
def test_every_command_is_refused_until_rollback(tmp_path: Path) -> None:
    async def dialogue(rig: Rig) -> None:
        await begin(rig)
        await rig.ask("incr a", ABORTED)
        sent = list(rig.fakes.kv_client.order)
        for command in rig.shell.table.commands:
            if command.in_transaction is InTransaction.PART:
                line = f"{command.name} {' '.join('123'[: max(1, sum(each.required for each in command.arguments))])}"
                assert "Incr a failed" in (await rig.ask(line, ABORTED))[0]
        assert rig.fakes.kv_client.order == sent
        assert await rig.ask("rollback") == ["OK"]
        await begin(rig)
        assert await rig.ask("commit") == ["OK"]

    play(tmp_path, dialogue)


@pytest.mark.long
@pytest.mark.parametrize("line", ["begn", "begin;", "begin transaction", "multi"])
def test_input_after_a_mistyped_begin_is_discarded(tmp_path: Path, line: str) -> None:
    async def dialogue(rig: Rig) -> None:
        rig.type(f"{line}{ENTER}put a 1{ENTER}commit{ENTER}")
        await rig.until(lambda: "was discarded" in rig.screen.raw)
        await rig.until_last(PROMPT)
        assert await rig.ask("get a") == ["(nil)"]

    play(tmp_path, dialogue)


@pytest.mark.long
def test_declining_a_prefix_deletion_aborts(tmp_path: Path) -> None:
    async def dialogue(rig: Rig) -> None:
        await begin(rig)
        rig.type("delete --prefix a" + ENTER)
        await rig.until(lambda: "(y/N)" in rig.screen.lines()[-1])
        rig.type("n" + ENTER)
        await check_nothing_commits(rig)

    play(tmp_path, dialogue)
