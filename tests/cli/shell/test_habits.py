"""Completion of keys from the servers, and the shell's commands `clear`, `history` and `\\i`."""

import asyncio
import os

import pytest

from raftkv.cli.interpreter.programs import command_table
from raftkv.cli.shell.completion import CANDIDATES_MAX, candidates
from raftkv.cli.shell.known import Known
from raftkv.machines.shard_map import ShardMap
from raftkv.protocol.errors import Denied
from tests.cli.fakes import FakeValue
from tests.cli.shell.repl_rig import CTRL_C, TAB, at_the_prompt


def in_shell(tmp_path, dialogue, *keys):
    async def main():
        async with at_the_prompt(tmp_path) as rig:
            rig.kv = rig.fakes.kv_client
            rig.kv.data.update(dict.fromkeys(keys, FakeValue(b"v", 1)))
            await dialogue(rig)

    asyncio.run(main())


async def until_typed(rig, line):
    await rig.until(lambda: rig.shell._prompt.default_buffer.text == line)


def test_tab_completes_one_level_at_a_time(tmp_path):
    async def dialogue(rig):
        await rig.ask("get my-app/users:ada")  # a key that the session knows must not hide the others
        rig.type("get m")
        await rig.until(lambda: rig.screen.lines()[-1].split() == ["my-app/users:ada", "key"])
        for line in ("get my-app/", "get my-app/users:"):
            rig.type(TAB)
            await until_typed(rig, line)
        rig.type(TAB)
        await rig.until(lambda: rig.screen.lines()[-1].split() == ["my-app/users:bob/", "keys"])
        rig.type(TAB)
        await until_typed(rig, "get my-app/users:ada")
        assert [key for verb, key in rig.kv.order if verb == "ls"] == [b"m", b"my-app/", b"my-app/users:"]

    in_shell(tmp_path, dialogue, b"my-app/users:ada", b"my-app/users:bob/age", b"other")


def test_a_quote_stays_open_below_a_name_that_needs_it(tmp_path):
    async def dialogue(rig):
        rig.type("get my" + TAB)
        await until_typed(rig, 'get "my dir/')
        rig.type("c" + TAB)
        await until_typed(rig, 'get "my dir/cat"')

    in_shell(tmp_path, dialogue, b"my dir/a b", b"my dir/cat")


@pytest.mark.parametrize("command", ["ls", "tree"])
def test_listing_that_would_miss_the_writes_of_a_transaction_is_refused(tmp_path, command):
    async def dialogue(rig):
        await rig.ask("begin", "raftkv-kv c:1 (txn: 0)>")
        await rig.ask("put new 1", "raftkv-kv c:1 (txn: 1)>")
        said = await rig.ask(command, "raftkv-kv c:1 (txn aborted)>")
        assert "not allowed inside a transaction" in said[0] and "old" not in said
        assert await rig.ask("abort") == ["OK"]

    in_shell(tmp_path, dialogue, b"old")


def test_typing_goes_on_while_the_servers_are_silent_and_a_late_answer_is_dropped(tmp_path):
    async def dialogue(rig):
        rig.kv.gates[b"g"] = answer = asyncio.Event()
        rig.type("get g" + TAB)
        await rig.until(lambda: rig.kv.in_flight)
        rig.type("one")
        await until_typed(rig, "get gone")
        answer.set()
        await rig.until(lambda: not rig.kv.in_flight)
        assert rig.shell._prompt.default_buffer.text == "get gone"
        answer.clear()
        rig.type(CTRL_C + "get g")
        await until_typed(rig, "get g")
        rig.type(TAB)
        await rig.until(lambda: rig.kv.in_flight)
        rig.type(CTRL_C)
        await rig.until(lambda: not rig.kv.in_flight)

    in_shell(tmp_path, dialogue, b"greeting")


def test_a_denied_listing_falls_back_to_the_keys_of_the_session(tmp_path):
    async def dialogue(rig):
        await rig.ask("get app/mine")
        rig.kv.errors[b"a"] = Denied("no")
        rig.type("get a" + TAB)
        await until_typed(rig, "get app/mine")

    in_shell(tmp_path, dialogue, b"app/mine", b"admin/secret")


def test_a_truncated_listing_inserts_nothing(tmp_path):
    async def dialogue(rig):
        rig.type("get k" + TAB)
        await rig.until(lambda: any("k0000" in line for line in rig.screen.lines()))
        assert rig.shell._prompt.default_buffer.text == "get k"

    in_shell(tmp_path, dialogue, *(b"k%04d" % number for number in range(CANDIDATES_MAX)), b"k9")


def test_join_completes_a_group_that_has_left_until_it_is_back():
    known, both = Known(), {1: ("a:1",), 2: ("b:1", "c:1")}
    offered = []
    for num, groups in enumerate([both, {1: both[1]}, {1: both[1]}, both]):
        known.note_map(ShardMap(num, (1,), groups))
        offered.append([each.text for each in candidates(command_table("raftkv-ctl"), known, "Join ")])
    assert offered == [[], ["2:b:1,c:1"], ["2:b:1,c:1"], []]


def test_clear_clears_only_the_screen_and_history_lists_lines(tmp_path):
    async def dialogue(rig):
        await rig.ask("get k")
        await rig.ask("begin", "raftkv-kv c:1 (txn: 0)>")
        rig.type("clear\r")
        await rig.until(lambda: rig.screen.lines() == ["raftkv-kv c:1 (txn: 0)>"])
        await rig.ask("commit")
        assert await rig.ask("history 3") == ["    3  clear", "    4  commit", "    5  history 3"]
        assert await rig.ask("clear k") == ["Clear got too many arguments: usage: Clear"]
        assert list(rig.kv.data) == [b"k"]

    in_shell(tmp_path, dialogue, b"k")


@pytest.mark.parametrize("value", ['{"name": "Ada"}', '{"a": 1}', '"{"a": 1}"', "[1, 2]"])
def test_unquoted_json_gets_a_hint(tmp_path, value):
    async def dialogue(rig):
        assert "in single quotes" in " ".join(await rig.ask(f"put j {value}"))
        assert "single quotes" not in " ".join(await rig.ask("put {tag}:j two words"))

    in_shell(tmp_path, dialogue)


@pytest.mark.parametrize(
    ("is_in_transaction", "script", "said", "keys"),
    [
        (False, "\ufeffput a 1\r\n# comment\r\nput b 2", "OK", [b"a", b"b"]),
        (False, "put a 1\nbogus\nput b 2\n", "line 2: unknown command", [b"a"]),
        (False, "begin\nput a 1\n", "was still open at the end: aborted", []),
        (False, "put a 1\ndelete --prefix a\n", "permanently deleted; pass", [b"a"]),
        (False, "\\i script\n", "unknown command", []),
        (True, "put a 1\nput b 2\n", "OK", [b"a", b"b"]),
        (True, "put a 1\nbogus\n", "the transaction is aborted", []),
        (True, "put a 1\nget missing\nput b 2\n", "the transaction is aborted", []),
    ],
)
def test_a_file_runs_as_a_script_and_never_leaves_half_a_transaction(
    tmp_path, monkeypatch, is_in_transaction, script, said, keys
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "script").write_text(script)

    async def dialogue(rig):
        if is_in_transaction:
            await rig.ask("begin", "raftkv-kv c:1 (txn: 0)>")
            prompt = f"raftkv-kv c:1 (txn{': 1' if keys else ' aborted'})>"
            assert said in " ".join(await rig.ask("\\i script", prompt)) and not rig.kv.data
            await rig.ask("commit")
        else:
            assert said in " ".join(await rig.ask("\\i script"))
        assert sorted(rig.kv.data) == keys and not rig.kv.closed

    in_shell(tmp_path, dialogue)


def test_a_file_that_can_not_be_run_is_one_line(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    os.mkfifo("fifo")

    async def dialogue(rig):
        assert await rig.ask("\\i missing") == ["\\i missing: No such file or directory"]
        assert await rig.ask("\\i fifo") == ["\\i fifo: not a regular file"]

    in_shell(tmp_path, dialogue)


@pytest.mark.long
@pytest.mark.parametrize("cluster", ["local", "prod"])
def test_the_greeting_names_retain_on_a_local_cluster(tmp_path, cluster):
    async def main():
        async with at_the_prompt(tmp_path, prepare=lambda rig: setattr(rig.shell, "_cluster", cluster)) as rig:
            await rig.until(lambda: rig.screen.lines()[-1].endswith(">"))
            assert any("`raftkv-ctl retain " in line for line in rig.screen.lines()) == (cluster == "local")

    asyncio.run(main())
