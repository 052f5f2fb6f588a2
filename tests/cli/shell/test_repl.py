"""The shell in this process: what its user types, and what the screen shows."""

from __future__ import annotations

import asyncio
import gc
import os
import re
import signal
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from prompt_toolkit.input.posix_pipe import PosixPipeInput

from raftkv.cli.shell.output import ShellPipe
from raftkv.cli.shell.watcher import Notice
from raftkv.client.admin.losses import Forecast
from raftkv.machines.shard_map import ShardMap
from raftkv.protocol.errors import Busy, Timeout, VersionMismatch
from tests.cli.fakes import FakeValue
from tests.cli.shell.repl_rig import (
    CTRL_C,
    CTRL_D,
    CTRL_R,
    ENTER,
    PASTE_BEGIN,
    PASTE_END,
    PROMPT,
    RIGHT,
    TAB,
    Rig,
    at_the_prompt,
    play,
)

UNSETTLED = "the write may have been applied, or may still be; read before retrying"

PUT_OPTIONS = "[--if-version N] [--ttl TIME] [--keep-ttl]"


@pytest.mark.long
def test_commands_and_their_errors(tmp_path: Path) -> None:
    async def dialogue(rig: Rig) -> None:
        assert await rig.ask("put k 'a b'") == ["OK"]
        assert await rig.ask("GET k") == ["a b"]
        assert await rig.ask("get missing") == ["(nil)"]
        assert await rig.ask("# a comment") == []
        assert await rig.ask("") == []
        assert await rig.ask("frob") == ["unknown command frob; `help` lists the commands"]
        assert await rig.ask("timing") == ["unknown command timing; did you mean \\timing?"]
        assert await rig.ask("exists") == ["Exists needs more arguments: usage: Exists KEY … [--no-atomic]"]
        assert (await rig.ask('put k "\\q"'))[0].startswith("column 8: unknown escape \\q")
        assert await rig.ask("get k --pipeline 3") == [
            "--pipeline is allowed only on the command line of raftkv-kv, not in a script or shell"
        ]
        rig.fakes.kv_client.errors[b"bad"] = Busy("too much")
        assert (await rig.ask("put bad 1"))[0].startswith("Put bad: ")
        assert rig.fakes.kv_client.data.keys() == {b"k"}

    play(tmp_path, dialogue)


@pytest.mark.long
def test_an_open_quote_goes_on_on_the_next_line_and_no_indentation_is_added(tmp_path: Path) -> None:
    async def dialogue(rig: Rig) -> None:
        rig.type('put k "one' + ENTER)
        await rig.until_last("             …")
        rig.type("  two" + ENTER + 'three"' + ENTER)
        await rig.until_last(PROMPT)
        assert rig.fakes.kv_client.data[b"k"].value == b"one\n  two\nthree"
        rig.type("put k 'open" + ENTER)
        await rig.until_last("             …")
        rig.type(CTRL_C)  # the way out of a quote that was a mistake
        await rig.until_last(PROMPT)
        assert await rig.ask("get k --output plain") == ["one", "  two", "three"]

    play(tmp_path, dialogue)


@pytest.mark.long
def test_pasted_lines_run_one_by_one_up_to_the_first_error(tmp_path: Path) -> None:
    async def dialogue(rig: Rig) -> None:
        rig.type(f'{PASTE_BEGIN}put a 1\n# note\nput b "x\ny"\n{PASTE_END}{ENTER}')
        await rig.until(lambda: rig.screen.lines()[-3:] == ["OK", "OK", PROMPT])
        assert {key: found.value for key, found in rig.fakes.kv_client.data.items()} == {b"a": b"1", b"b": b"x\ny"}
        rig.type(f"{PASTE_BEGIN}get a\nfrob\n\nput c 1\nput d 1\n{PASTE_END}{ENTER}")
        await rig.until(lambda: rig.screen.lines()[-2:] == ["remaining lines not run: 2", PROMPT])
        assert rig.screen.lines()[-4] == "1"
        assert rig.fakes.kv_client.data.keys() == {b"a", b"b"}

    play(tmp_path, dialogue)


@pytest.mark.long
def test_delete_refuses_a_comment_and_a_redirection_but_not_a_pipe(tmp_path: Path) -> None:
    async def dialogue(rig: Rig) -> None:
        assert await rig.ask("put k 1") == ["OK"]
        for line in ("delete k # old", "delete k > x", "delete k 2> x", "delete k || get x", "\\watch 1 delete k >x"):
            said = " ".join(await rig.ask(line))
            assert said.removeprefix("\\watch 1: ").startswith("Delete: ")
            assert "is a key, quote it" in said
        assert await rig.ask("get k") == ["1"]
        assert await rig.ask("delete k '#' | cat > /dev/null # done") == []
        assert await rig.ask("get k") == ["(nil)"]

    play(tmp_path, dialogue)


@pytest.mark.long
def test_final_semicolon_needs_quotes(tmp_path: Path) -> None:
    async def dialogue(rig: Rig) -> None:
        assert await rig.ask("put k 1;") == [
            'Put: a command takes no final semicolon; if it is part of "1;", quote that',
        ]
        assert await rig.ask('put k "1;"') == ["OK"]
        assert (await rig.ask("scan > f"))[0] == "> is an ordinary argument here; use `| cat > FILE` to write to a file"
        assert await rig.ask("get k") == ["1;"]

    play(tmp_path, dialogue)


@pytest.mark.long
def test_ctrl_c_clears_the_line_and_ctrl_d_leaves(tmp_path: Path) -> None:
    async def dialogue(rig: Rig) -> None:
        rig.type("put typed 1" + CTRL_C)
        assert await rig.ask("get typed") == ["(nil)"]
        rig.type(CTRL_D)
        await rig.until(lambda: rig.fakes.kv_client.closed)

    play(tmp_path, dialogue)


@pytest.mark.long
def test_completion_hints_and_suggestions_on_the_screen(tmp_path: Path) -> None:
    def prepare(rig: Rig) -> None:
        rig.fakes.kv_client.data = {b"user:1": FakeValue(b"x", 1), b"user:2": FakeValue(b"y", 2)}

    async def dialogue(rig: Rig) -> None:
        await rig.ask("scan user:")
        asked = list(rig.fakes.kv_client.order)
        rig.type("pu")
        await rig.until(lambda: "store VALUE under KEY" in rig.screen.lines()[-1])
        rig.type("t ")
        await rig.until_last(f"{PROMPT} put KEY VALUE {PUT_OPTIONS}")
        rig.type("user:")
        await rig.until(lambda: f"{PROMPT} put user: VALUE {PUT_OPTIONS}" in rig.screen.lines())
        await rig.until(lambda: "user:2  key" in rig.screen.lines()[-1])
        assert rig.fakes.kv_client.order == asked  # only Tab asks the servers
        rig.type(TAB)
        await rig.until(lambda: rig.shell._known.listing and rig.shell._prompt.default_buffer.complete_state)
        asked.append(("ls", b"user:"))
        rig.type(TAB)
        await rig.until(lambda: f"{PROMPT} put user:1 VALUE {PUT_OPTIONS}" in rig.screen.lines())
        rig.type(TAB)
        await rig.until(lambda: f"{PROMPT} put user:2 VALUE {PUT_OPTIONS}" in rig.screen.lines())
        rig.type(" z" + ENTER)
        await rig.until(lambda: rig.screen.lines()[-2:] == ["OK", PROMPT])
        assert rig.fakes.kv_client.order == [*asked, ("put", b"user:2")]
        rig.type("pu")  # the rest of the last line that began so
        await rig.until(lambda: rig.screen.lines().count(f"{PROMPT} put user:2 z") == 2)
        rig.type(RIGHT + ENTER)
        await rig.until(lambda: rig.fakes.kv_client.order[len(asked) :] == [("put", b"user:2")] * 2)
        await rig.until_last(PROMPT)

    play(tmp_path, dialogue, prepare=prepare)


@pytest.mark.long
def test_enter_right_behind_tab_finds_the_word_complete(tmp_path: Path) -> None:
    def prepare(rig: Rig) -> None:
        rig.fakes.kv_client.data = {b"user:1": FakeValue(b"x", 1), b"other": FakeValue(b"y", 2)}

    async def dialogue(rig: Rig) -> None:
        await rig.ask("scan")
        rig.type("ge" + TAB + " us" + TAB + ENTER)
        await rig.until(lambda: rig.screen.lines()[-2:] == ["x", PROMPT])

    play(tmp_path, dialogue, prepare=prepare)


@pytest.mark.long
def test_what_was_typed_behind_a_begin_that_failed_is_not_run(tmp_path: Path) -> None:
    async def dialogue(rig: Rig) -> None:
        rig.fakes.kv_client.errors = {b"begin": Busy("queue")}
        rig.type(f"begin{ENTER}put a 1{ENTER}commit{ENTER}")
        await rig.until(
            lambda: rig.screen.lines()[-2:] == ["input typed while the command was running was discarded", PROMPT]
        )
        assert await rig.ask("get a") == ["(nil)"]
        rig.type(f"get nope{ENTER}put b 1{ENTER}")  # nothing is wrong with a key that isn't there
        await rig.until(lambda: rig.screen.lines()[-2:] == ["OK", PROMPT])

    play(tmp_path, dialogue)


@pytest.mark.long
def test_history_survives_and_is_searched(tmp_path: Path) -> None:
    async def first(rig: Rig) -> None:
        await rig.ask("put k 1")
        await rig.ask(" put secret 1")
        await rig.ask("get other")

    async def second(rig: Rig) -> None:
        rig.type(CTRL_R + "put")
        await rig.until(lambda: "reverse-i-search" in rig.screen.raw and "put k 1" in rig.screen.lines()[-1])
        rig.type(ENTER + ENTER)
        await rig.until(lambda: rig.fakes.kv_client.order == [("put", b"k")])
        await rig.until_last(PROMPT)

    play(tmp_path, first)
    history = tmp_path / "raftkv" / "raftkv-kv.history"
    assert "secret" not in history.read_text()
    assert history.stat().st_mode & 0o777 == 0o600
    play(tmp_path, second)


@pytest.mark.long
def test_the_prompt_counts_what_is_in_a_transaction_and_leaving_asks(tmp_path: Path) -> None:
    async def dialogue(rig: Rig) -> None:
        txn = "raftkv-kv c:1 (txn: {})>"
        assert (await rig.ask("begin", txn.format(0)))[0].startswith("OK 0")
        assert await rig.ask("put a 1", txn.format(1)) == ["OK"]
        assert await rig.ask("get a", txn.format(2)) == ["1"]
        await rig.ask("help ttl", txn.format(2))
        await rig.ask("lock a b", txn.format(3))
        assert await rig.ask("commit", PROMPT) == ["OK"]
        await rig.ask("begin", txn.format(0))
        question = "A transaction is open. Abort it and exit? (y/n)"
        for answer in ("n" + ENTER, CTRL_C):
            rig.type(CTRL_D)
            await rig.until_last(question)
            rig.type(answer)
            await rig.until_last(txn.format(0))
        rig.type("exit" + ENTER)
        await rig.until_last(question)
        rig.type("y" + ENTER)
        await rig.until(lambda: rig.fakes.kv_client.aborted)

    play(tmp_path, dialogue)


@pytest.mark.long
def test_what_loses_data_is_asked_for(tmp_path: Path) -> None:
    async def dialogue(rig: Rig) -> None:
        client, prompt = rig.fakes.controllers_client, "raftkv-ctl c:1>"
        for answer, done in [("n" + ENTER, []), (CTRL_D, []), (CTRL_C, []), ("y" + ENTER, ["leave by force"])]:
            rig.type("leave 1 --force --no-wait" + ENTER)
            await rig.until(lambda: rig.screen.lines()[-1].endswith("Continue? (y/N)"))
            rig.type(answer)
            await rig.until_last(prompt)
            assert [name for name, _ in client.calls if name.startswith("leave")] == done
        assert "Leave 1: not confirmed; nothing was changed" in rig.screen.lines()
        client.forecasts.append(Forecast("shardkv", (2,), 0, shards=(3, 4)))
        for answer, is_done in [("n" + ENTER, False), ("y" + ENTER, True)]:
            rig.type("leave 2 --lost --no-wait" + ENTER)
            await rig.until(lambda: rig.screen.lines()[-1].endswith("Continue? (y/N)"))
            shown = " ".join(rig.screen.lines()).rpartition("leave 2 --lost")[2]
            assert "shards 3-4 restart empty: their data is lost with group 2" in shown and "--shards 3-4" in shown
            rig.type(answer)
            await rig.until_last(prompt)
            assert ("give up" in dict(client.calls)) == is_done
        assert await rig.ask("leave 2 --no-wait") == ["OK"]
        assert "pass --yes to confirm" in " ".join(await rig.ask("\\watch 1 leave 1 --force"))

    play(tmp_path, dialogue, "raftkv-ctl")


@pytest.mark.long
def test_ctrl_c_cancels_the_request_and_keeps_the_session(tmp_path: Path) -> None:
    async def dialogue(rig: Rig) -> None:
        client = rig.fakes.kv_client
        client.gates = {b"k": asyncio.Event()}
        for line, said in [
            ("put k 1", f"Put k: interrupted; {UNSETTLED}"),
            ("delete k", f"Delete k: interrupted; {UNSETTLED}"),
            ("get k", "Get k: interrupted; nothing was changed"),
        ]:
            rig.type(line + ENTER)
            await rig.until(lambda: client.in_flight == 1)
            os.kill(os.getpid(), signal.SIGINT)
            os.kill(os.getpid(), signal.SIGINT)
            await rig.until(lambda said=said: rig.screen.lines()[-2:] == [said, PROMPT])  # type: ignore[misc]
        client.gates[b"k"].set()
        assert await rig.ask("append k x") == ["OK"]
        assert client.data[b"k"].value == b"x"

    play(tmp_path, dialogue)


@pytest.mark.long
def test_timing_and_the_form_of_output(tmp_path: Path) -> None:
    async def dialogue(rig: Rig) -> None:
        await rig.ask("put k v")
        assert await rig.ask("\\timing") == ["timing is on"]
        value, time = await rig.ask("get k")
        assert value == "v"
        assert time.startswith("Time: ") and time.endswith(" ms")
        assert await rig.ask("\\timing off") == ["timing is off"]
        assert await rig.ask("\\timing maybe") == ["\\timing: maybe is neither on nor off"]
        assert await rig.ask("\\o json") == ["output is json"]
        assert await rig.ask("get k") == ['{"key": "k", "value": "v", "version": 1}']
        assert await rig.ask("get k -o plain") == ["v"]
        assert await rig.ask("\\o") == ["output is json"]
        assert await rig.ask("\\o yaml") == ["\\o: yaml is not one of plain, json, table"]

    play(tmp_path, dialogue, RAFTKV_OUTPUT="plain")  # \o wins over the variable


@pytest.mark.long
def test_watch_repeats_a_command_until_ctrl_c(tmp_path: Path) -> None:
    async def dialogue(rig: Rig) -> None:
        client = rig.fakes.kv_client
        assert await rig.ask("\\watch") == ["\\watch: there is no previous command; specify one"]
        await rig.ask("put n 0")
        for line in ("\\watch 0.02 get n", "\\watch 0.02"):
            client.order.clear()
            rig.type(line + ENTER)
            await rig.until(lambda: len(client.order) > 2)
            client.errors[b"n"] = Timeout("nobody there")  # an error doesn't end it
            await rig.until(lambda: "Get n: nobody there" in " ".join(rig.screen.lines()))
            del client.errors[b"n"]
            before = len(client.order)
            await rig.until(lambda before=before: len(client.order) > before + 1)  # type: ignore[misc]
            os.kill(os.getpid(), signal.SIGINT)
            await rig.until_last(PROMPT)
            await rig.ask("get n")  # what the second round repeats
        for wrong in ("\\watch 0 get n", "\\watch 1 frob", "\\watch 1 exit", "\\watch 1 \\timing", "\\watch 1 ttl"):
            assert len(await rig.ask(wrong)) == 1, wrong

    play(tmp_path, dialogue)


@pytest.mark.long
def test_output_goes_to_a_shell_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)

    async def dialogue(rig: Rig) -> None:
        for number in range(20):
            await rig.ask(f"put k{number:02} v")
        file = tmp_path / "piped"
        assert await rig.ask("scan | sort -r > piped") == []
        assert file.read_text().splitlines() == [f"k{number:02}\tv" for number in reversed(range(20))]  # plain
        await rig.ask("get k01 -o json | cat > piped")
        assert file.read_text() == '{"key": "k01", "value": "v", "version": 2}\n'
        assert await rig.ask("scan | true") == []  # nobody reads it: no error
        assert await rig.ask("get k01 |") == ['missing shell command after |; write "|" in quotes for a literal |']
        assert await rig.ask('put k02 "|"') == ["OK"]
        assert await rig.ask("frob | cat") == ["unknown command frob; `help` lists the commands"]
        assert await rig.ask("get k01") == ["v"]

    play(tmp_path, dialogue)


@pytest.mark.long
@pytest.mark.parametrize("value_bytes", [1, 300_000], ids=["before the output", "with a full pipe"])
def test_a_shell_command_that_stops_reading_disturbs_no_later_prompt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, value_bytes: int
) -> None:
    monkeypatch.chdir(tmp_path)
    start = ShellPipe.start

    async def start_and_be_late(pipe: ShellPipe) -> None:
        await start(pipe)
        Path("started").touch()
        while value_bytes == 1 and not Path("closed").exists():
            time.sleep(0.005)  # the event loop must not notice before the write does

    monkeypatch.setattr(ShellPipe, "start", start_and_be_late)
    Path("deaf").write_text("until test -e started; do sleep 0.01; done; sleep 0.1; exec <&-; touch closed\n")

    async def dialogue(rig: Rig) -> None:
        rig.fakes.kv_client.data = {b"k": FakeValue(b"x" * value_bytes, 1)}
        gc.collect()
        caplog.clear()
        gc.disable()  # asyncio reports an error that nobody has looked at when it is collected
        try:
            assert await rig.ask("scan | . ./deaf") == []
        finally:
            gc.enable()
        gc.collect()
        assert await rig.ask("get missing") == ["(nil)"]
        assert "Broken" not in rig.screen.raw + caplog.text

    play(tmp_path, dialogue)


def test_an_error_in_the_background_is_one_line_and_swallows_no_command(tmp_path: Path) -> None:
    async def dialogue(rig: Rig) -> None:
        asyncio.get_running_loop().call_soon({0: 0}.pop, 7)
        assert await rig.ask("put k 1") == ["OK", "this is a bug: KeyError: 7; set RAFTKV_TRACEBACK=1 for a traceback"]
        assert await rig.ask("get k") == ["1"]

    play(tmp_path, dialogue)


@pytest.mark.long
def test_a_value_in_the_editor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = tmp_path / "files"
    files.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(files))
    editor = tmp_path / "editor"
    editor.write_text('#!/bin/sh\ncat "$2" >> "$1.seen"; sed -i "s/old/new/; s/^$/made/" "$2"; test ! -e "$1.fail"\n')
    editor.chmod(0o755)

    async def refuse(*_: object, **__: object) -> None:
        raise VersionMismatch(12)

    async def dialogue(rig: Rig) -> None:
        client = rig.fakes.kv_client
        client.data[b"k"] = FakeValue(b"old\xff", 7)
        assert await rig.ask("\\e k") == ["OK"]
        assert client.data[b"k"].value == b"new\xff"  # without a line end, as before
        assert await rig.ask("\\e k") == ["nothing was changed"]
        (tmp_path / "editor.fail").touch()
        client.data[b"k"] = FakeValue(b"old", 7)
        said = "".join(await rig.ask("\\e k")).replace(" ", "")  # the screen breaks lines where it will
        assert "exitedwithstatus1:nothingwaschanged" in said
        assert client.data[b"k"].value == b"old"
        (kept,) = files.iterdir()
        assert kept.read_bytes() == b"new"
        kept.unlink()
        (tmp_path / "editor.fail").unlink()
        txn = "raftkv-kv c:1 (txn: {})>"
        await rig.ask("begin", txn.format(0))
        assert await rig.ask("\\e k", txn.format(1)) == ["OK"]
        assert client.data[b"k"].value == b"old"
        await rig.ask("commit")
        assert client.data[b"k"].value == b"new"
        assert list(files.iterdir()) == []
        client.data[b"k"] = FakeValue(b"old", 9)
        monkeypatch.setattr(client, "put", refuse)
        await rig.ask("\\e k")
        assert [file.read_bytes() for file in files.iterdir()] == [b"new"]  # what was written by hand is not lost

    play(tmp_path, dialogue, EDITOR=f"'{editor}' '{editor}'")


def test_no_editor_that_works(tmp_path: Path) -> None:
    async def dialogue(rig: Rig) -> None:
        said = await rig.ask("\\e k")
        assert said == ["\\e k: can't run /no/such/editor: No such file or directory; set EDITOR to another editor"]

    play(tmp_path, dialogue, VISUAL="/no/such/editor")


@pytest.mark.long
def test_help_shows_what_only_the_shell_has(tmp_path: Path) -> None:
    async def dialogue(rig: Rig) -> None:
        assert (await rig.ask("help \\watch"))[0] == "\\watch [N] [COMMAND …]"
        assert (await rig.ask("help append"))[0] == "Append KEY SUFFIX"
        rig.type("\\?" + ENTER)
        await rig.until(lambda: b"Ctrl-R" in rig.out.getvalue() and rig.screen.lines()[-1] == PROMPT)
        shown = rig.out.getvalue().decode().partition("Shell commands:")[2]
        own = {row.usage for row in rig.shell.table.commands if row.name[0] == "\\" or row.name in ("Clear", "History")}
        assert {row.usage for row in rig.shell.table.commands if f"  {row.usage}" in shown} == own
        assert "Ctrl-R" in shown
        rig.type("help" + ENTER)
        await rig.until(lambda: b"`help COMMAND`" in rig.out.getvalue() and rig.screen.lines()[-1] == PROMPT)
        whole = rig.out.getvalue().decode()
        assert [row.name for row in rig.shell.table.commands if f"  {row.synopsis}" not in whole] == []
        overview = whole[whole.rindex("Keys:\n  Put") :]
        assert "--controllers" not in whole and "Ctrl-R" not in overview and "`\\?`" in overview

    play(tmp_path, dialogue)


@pytest.mark.long
def test_changes_are_said_above_the_prompt_and_what_is_typed_stays(tmp_path: Path) -> None:
    def prepare(rig: Rig) -> None:
        rig.fakes.controllers_client.shard_map = ShardMap(3, (1, 1, 1, 1), {1: ("g1:1",)})

    async def dialogue(rig: Rig) -> None:
        client = rig.fakes.controllers_client
        rig.type("put k some")
        await rig.until(lambda: rig.screen.lines()[-1].startswith(f"{PROMPT} put k some"))
        client.shard_map = ShardMap(5, (1, 1, 2, 2), {1: ("g1:1",), 2: ("g2:1",)})
        said = "configuration 5: group 2 joined; 2 shards reassigned"
        await rig.until(lambda: rig.screen.lines()[-2:] == [said, f"{PROMPT} put k some {PUT_OPTIONS}"])
        rig.type("thing" + ENTER)
        await rig.until(lambda: rig.screen.lines()[-2:] == ["OK", PROMPT])
        assert rig.fakes.kv_client.data[b"k"].value == b"something"

    play(tmp_path, dialogue, prepare=prepare)


@pytest.mark.long
def test_what_happens_while_a_command_runs_is_said_before_the_next_prompt(tmp_path: Path) -> None:
    def prepare(rig: Rig) -> None:
        rig.fakes.controllers_client.shard_map = ShardMap(3, (1, 1), {1: ("g1:1",), 2: ("g2:1",)})
        rig.fakes.kv_client.gates = {b"k": asyncio.Event()}

    async def dialogue(rig: Rig) -> None:
        await rig.until(lambda: rig.shell._known.shard_map is not None)
        rig.type("get k" + ENTER)
        await rig.until(lambda: rig.fakes.kv_client.in_flight == 1)
        rig.fakes.controllers_client.shard_map = ShardMap(4, (1, 1), {1: ("g1:1",)})
        await rig.until(lambda: rig.shell._notices)
        assert "configuration" not in rig.screen.raw
        rig.fakes.kv_client.gates[b"k"].set()
        await rig.until(lambda: rig.screen.lines()[-3:] == ["(nil)", "configuration 4: group 2 left", PROMPT])

    play(tmp_path, dialogue, prepare=prepare)


@pytest.mark.long
def test_a_change_that_this_session_has_made_is_no_news(tmp_path: Path) -> None:
    async def dialogue(rig: Rig) -> None:
        client, prompt = rig.fakes.controllers_client, "raftkv-ctl c:1>"
        await rig.until(lambda: rig.shell._known.shard_map is not None)
        assert await rig.ask("move 1 1 --no-wait") == ["OK"]
        client.shard_map = ShardMap(1, (1,) * 10, {1: ("h:1",)})
        await rig.until(lambda: rig.shell._known.shard_map == client.shard_map)
        assert await rig.ask("query -o plain") == [
            "Config #1: {Num:1 Shards:[1 1 1 1 1 1 1 1 1 1] Groups:map[1:[h:1]]}"
        ]
        assert "configuration 1" not in rig.screen.raw
        await rig.until_last(prompt)

    play(tmp_path, dialogue, "raftkv-ctl")


@pytest.mark.long
def test_the_prompt_says_when_nobody_answers_and_is_right_again_afterwards(tmp_path: Path) -> None:
    async def dialogue(rig: Rig) -> None:
        client = rig.fakes.controllers_client
        client.silent = True
        rig.type("get")
        await rig.until(lambda: rig.screen.lines()[-1].startswith("raftkv-kv c:1?> get"))
        client.silent = False
        await rig.until(lambda: rig.screen.lines()[-1].startswith("raftkv-kv c:1> get"))
        rig.type(" k" + ENTER)
        await rig.until(lambda: rig.screen.lines()[-2:] == ["(nil)", PROMPT])

    play(tmp_path, dialogue)


@pytest.mark.long
@pytest.mark.parametrize("no_color", ["", "1"])
def test_no_color(tmp_path: Path, no_color: str) -> None:
    async def dialogue(rig: Rig) -> None:
        await rig.ask('put k "v"')
        rig.type("frob x")
        await rig.until(lambda: "frob x" in rig.screen.lines()[-1])
        assert bool(re.search(r"\x1b\[(\d+;)*3[1-7][;m]", rig.screen.raw)) == (not no_color)

    play(tmp_path, dialogue, NO_COLOR=no_color)


def test_delete_does_not_ask_about_zero_keys(tmp_path: Path) -> None:
    async def dialogue(rig: Rig) -> None:
        assert await rig.ask("delete --prefix p:") == ["raftkv-kv: 0 keys begin with p:", "OK"]
        assert rig.fakes.kv_client.order == [("scan", b"p:")], "a second scan could find and delete new keys"

    play(tmp_path, dialogue)


@pytest.mark.long
def test_the_watcher_restarts_with_a_new_secret(tmp_path: Path) -> None:
    async def dialogue(rig: Rig) -> None:
        old = rig.shell._watcher
        await rig.session.replace_secret("me", "new", by=rig.fakes.controllers_client)
        rig.shell._notices.append(Notice("stopped monitoring the cluster", is_refusal=True))
        await rig.ask("help exit")
        assert rig.shell._watcher is not old and "stopped monitoring" not in rig.screen.raw

    play(tmp_path, dialogue, "raftkv-ctl")


def test_the_terminal_stays_raw_while_ctrl_c_clears_the_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In canonical mode the terminal would consume a Ctrl-D that follows immediately."""
    entered: list[None] = []
    depths: list[int] = []

    @contextmanager
    def raw_mode(_: object) -> Iterator[None]:
        entered.append(None)
        try:
            yield
        finally:
            entered.pop()
            depths.append(len(entered))

    async def main() -> None:
        async with at_the_prompt(tmp_path) as rig:
            rig.type("get" + CTRL_C)
            await rig.until(lambda: depths)
            assert 0 not in depths

    monkeypatch.setattr(PosixPipeInput, "raw_mode", raw_mode)
    asyncio.run(main())
