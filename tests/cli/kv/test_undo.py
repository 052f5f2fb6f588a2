"""Changes, Undo and Get --at-version on a real cluster."""

import asyncio
import json
import os
import re
import subprocess
import time

import pytest

import raftkv
from raftkv.cli import interrupts
from raftkv.cli.interpreter import confirmation, programs
from raftkv.cli.kv.undo import undoing
from raftkv.client.undo import prefixes
from raftkv.protocol.errors import Unavailable
from tests.cli.clusters import BIN, run
from tests.cli.kv.cluster_rig import cli  # noqa: F401
from tests.client.clients import blocking, other  # noqa: F401
from tests.waiting import HANG_S

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("raftkv_cluster")]
# ruff: noqa: F811

APP = {"app/a": "1", "app/b": "2", "app/c": "3"}
FLAGS = "--skip --with-ttl --yes"
TIME = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z"


def now():
    """Return a time that no earlier or later change shares."""
    time.sleep(0.002)
    moment = f"@{time.time():.3f}"
    time.sleep(0.002)
    return moment


@pytest.fixture
def stored(blocking):
    blocking.put_many(APP)
    blocking.retain("app/", 3600)
    return lambda: {key.decode(): found.text for key, found in blocking.scan()}


@pytest.fixture
def in_process(monkeypatch):
    """Lets `programs.main` run with pytest's signal handlers. Returns the handler of Ctrl-C, and its task."""
    monkeypatch.setenv("RAFTKV_TIMEOUT", str(HANG_S))
    ctrl_c = []

    async def run_main(main, interrupt):
        ctrl_c[:] = interrupt, asyncio.current_task()
        return await main

    monkeypatch.setattr(interrupts, "run", lambda main, interrupt: asyncio.run(run_main(main, interrupt)))
    monkeypatch.setattr(interrupts, "raise_once", lambda: None)
    return ctrl_c


@pytest.fixture
def since(stored, blocking):
    """The time before a key was changed, one deleted and one created."""
    moment = now()
    blocking.put("app/a", "wrong")
    blocking.delete("app/b")
    blocking.put("app/new", "4")
    return moment


def test_changes_lists_the_replaced_values_newest_first(cli, stored, blocking):
    version = blocking.put("app/ü", "grüß\tdich\\", ttl_s=3600)
    blocking.delete("app/ü")
    code, out, err = cli("changes app/")
    rows = [line.split("\t") for line in out.splitlines()]
    assert (code, err) == (0, "") and all(re.fullmatch(TIME, row[0]) for row in rows)
    assert rows[0][1:5] == ["delete", "app/ü", str(version), r"grüß\tdich\\"] and rows[0][5].startswith("(TTL ")
    assert rows[1][1:] == ["put", "app/ü", "0", "", "(absent)"]
    found = json.loads(cli("changes --key app/ü --limit 1 -o json")[1])
    assert (found["time"], found["old_version"], found["old_value"]) == (rows[0][0], version, "grüß\tdich\\")
    assert cli(f"get app/ü --at-version {version}") == (0, "grüß\tdich\\\n", "")
    assert cli(f"changes --since {now()}") == (0, "", "")


def test_a_printed_time_selects_its_change(cli, stored, blocking):
    for key in APP:
        now()
        blocking.put(key, "wrong")
    moment = cli("changes --key app/b")[1].split()[0]
    assert cli(f"undo --prefix app/ --since {moment} --until {moment} --yes") == (0, "OK\n", "")
    assert stored() == {"app/a": "wrong", "app/b": "2", "app/c": "wrong"}


def test_a_key_is_undone_by_one_change_or_to_a_version(cli, stored, blocking):
    version = blocking.get("app/a").version
    for value in ("x", "y"):
        blocking.put("app/a", value)
    assert cli("undo app/a --dry-run")[:2] == (0, "- app/a\ty\n+ app/a\tx\n")
    assert cli("undo app/a") == (0, "OK\n", "") and stored()["app/a"] == "x"
    result = json.loads(cli(f"undo app/a --to-version {version} -o json")[1])
    assert result == {"ok": True, "restored": 1, "deleted": 0, "version": blocking.get("app/a").version}
    assert stored() == APP


@pytest.mark.parametrize("output", ["plain", "json"])
def test_a_dry_run_prints_what_diff_prints(cli, stored, since, blocking, output):
    blocking.put_many({key.replace("app/", "old/"): value for key, value in APP.items()})
    before = stored()
    code, out, err = cli(f"undo --prefix app/ --since {since} --dry-run -o {output}")
    assert (code, out) == (0, cli(f"diff app/ old/ -o {output}")[1]) and stored() == before
    assert "1 added, 1 removed, 1 changed; nothing was written" in err


def test_a_dry_run_that_is_not_read_to_its_end_is_finalized_quietly(cli, since, blocking, caplog):
    async def abandon():
        async def steps():
            async with prefixes.Planning(kv, "app/", float(since[1:]), None, False) as plan:
                for step in plan.steps():
                    yield step

        async with raftkv.connect_async() as kv:
            await anext(stream := steps())
        return stream

    assert asyncio.run(abandon()) and "closing of asynchronous generator" not in caplog.text


def test_refused_keys_are_skipped_by_name(cli, stored, since, blocking, other):
    other.hset("app/hash", "f", "v")
    blocking.put("app/lock", "me", ttl_s=3600)
    line = f"undo --prefix app/ --since {since} --yes -o json"
    code, _, err = cli(line)
    assert code == 1 and "2 keys can't be undone" in err and "--skip" in err and "--with-ttl" in err
    assert "with_ttl" not in err and stored()["app/a"] == "wrong"
    code, out, err = cli(f"{line} --skip --with-ttl")
    assert json.loads(out) == {"ok": True, "restored": 2, "deleted": 2, "skipped": 1, "atomic": True}
    assert "skipping app/hash, which is or was a collection" in err and stored() == APP


def test_advice_on_the_floor_works(cli, stored, since):
    code, _, err = cli("undo --prefix app/ --since 1h --yes")
    assert code == 1 and "not retained that far back" in err
    assert cli(f"undo --prefix app/ --yes {re.search('--since .*', err)[0]}")[0] == 0 and stored() == APP


@pytest.mark.parametrize(
    ("line", "code", "text"),
    [
        ("changes", 1, "raftkv-ctl retain PREFIX TIME"),
        ("changes 'a b'", 1, "`raftkv-ctl retain 'a b' 7d`"),
        ("undo conf/db/host", 1, "`raftkv-ctl retain conf/db/ 7d`"),
        ("undo --prefix=-x --since 1m --dry-run", 1, "`raftkv-ctl retain -- -x 7d`"),
        ("get k --at-version 1", 1, "`raftkv-ctl retain k 7d`"),
        ("changes a --key b", 2, "not both"),
        ("get a b --at-version 1", 2, "takes one key"),
        ("get a --at-version 1 --snapshot", 2, "takes one key"),
        ("undo", 2, "either a KEY"),
        ("undo a --prefix a --since 1m", 2, "either a KEY"),
        ("undo a --since 1m", 2, "only with --prefix"),
        ("undo --prefix a", 2, "needs --since"),
        ("undo --prefix a --since 1m --to-version 1", 2, "only with a KEY"),
        ("undo --prefix a --since 1m --until 2m", 2, "--until is before --since"),
        ("undo --prefix a --since 1m\n", 2, "pass --yes"),
        ("changes --since 10\n", 2, "'10s ago'"),
        *(
            (f"begin\n{line}\ncommit", 2, "inside a transaction")
            for line in ("changes", "undo a", "get a --at-version 1")
        ),
    ],
)
def test_mistakes_get_advice(cli, line, code, text):
    found, _, err = cli(line)
    assert found == code and text in err, err


def test_undoing_all_keys_needs_the_explicit_form(blocking):
    blocking.retain("", 3600, all=True)
    since = now()
    blocking.put("k", "v")
    settings = {"RAFTKV_TIMEOUT": str(HANG_S)}
    undo = ["raftkv-kv", "--controllers", os.environ["RAFTKV_CONTROLLERS"], "undo", "--yes"]
    ran = run(*undo, "--since", since, "--prefix", "", **settings)
    assert ran.code == 2 and "`Undo --all`" in ran.err and blocking.count() == 1
    assert run(*undo, "--since", since, "--all", **settings).code == 0 and blocking.count() == 0


@pytest.mark.parametrize(("changed", "option", "code"), [("app/a", [], 7), ("app/a", ["--skip"], 7), ("app/c", [], 0)])
def test_only_the_previewed_plan_is_written(
    in_process, stored, since, blocking, monkeypatch, capsys, changed, option, code
):
    def ask(question):
        assert "restores 2 keys and deletes 1: [app/a app/b app/new]" in capsys.readouterr().err
        return blocking.put(changed, "later")

    monkeypatch.setattr(confirmation, "_is_terminal", lambda _: True)
    monkeypatch.setattr(confirmation, "ask", ask)
    before = stored()
    arguments = ["undo", "--prefix", "app/", "--since", since, *option]
    assert programs.main("raftkv-kv", arguments) == code
    assert stored() == (before if code else APP) | {changed: "later"}


def test_a_change_after_planning_is_a_conflict(cli, stored, since, blocking, monkeypatch):
    monkeypatch.setattr(undoing, "_check_obstacles", lambda *_: blocking.put("app/a", "later"))
    code, _, err = cli(f"undo --prefix app/ --since {since} --yes")
    assert code == 7 and "nothing was written" in err and "app/b" not in stored()


@pytest.mark.parametrize(
    ("prefix", "failure"),
    [(b"it's $HOME/", Unavailable("no leader")), (b"--yes", Unavailable("no leader")), (b"\xff\n\x1b/", None)],
)
def test_batches_print_their_resuming_command_first(in_process, blocking, monkeypatch, capsys, prefix, failure):
    pairs = {prefix + b"%d" % number: b"v" for number in range(20)}
    blocking.put_many(pairs)
    blocking.retain(prefix, 3600, all=not prefix)
    since = now()
    blocking.delete_prefix(prefix, all=not prefix)
    printed, commit = [], prefixes.UndoPlan._commit

    async def commit_once(plan, steps):
        printed.append(capsys.readouterr().err)
        if len(printed) > 1:
            if failure:
                raise failure
            asyncio.get_running_loop().call_soon(*in_process)
            await asyncio.Future()
        return await commit(plan, steps)

    monkeypatch.setattr(prefixes, "TXN_KEYS_MAX", 5)
    monkeypatch.setattr(prefixes, "BATCHES_AT_ONCE", 1)
    monkeypatch.setattr(prefixes.UndoPlan, "_commit", commit_once)
    programs.main("raftkv-kv", ["undo", f"--prefix={os.fsdecode(prefix)}", "--since", since, *FLAGS.split()])
    assert re.search(r"at least \d+ keys? undone; run the command above", capsys.readouterr().err)
    warning, command = printed[0].splitlines()
    assert "too large to be atomic" in warning and 0 < blocking.count() < len(pairs)
    assert re.search(f"--since {TIME} --until {TIME} {FLAGS}$", command)
    environment = {**os.environ, "PATH": f"{BIN}:{os.environ['PATH']}"}
    subprocess.run(["bash", "-c", command], env=environment, check=True, capture_output=True)
    assert {key: found.value for key, found in blocking.scan()} == pairs


def test_a_script_reads_no_rules_for_its_deletions(cli, stored, monkeypatch):
    monkeypatch.delattr("raftkv.client.undo.rules.ReadRules")
    assert cli("delete app/a\ndelete --prefix app/ --yes\n") == (0, "OK\nOK\n", "")


def test_a_full_restore_sets_the_rules_again(in_process, stored, blocking, tmp_path, capsys):
    assert programs.main("raftkv-ctl", ["backup", str(tmp_path)]) == 0
    blocking.retain("app/", None)
    blocking.retain("new/", 60)
    blocking.delete_prefix(all=True)
    assert programs.main("raftkv-ctl", ["restore", str(tmp_path)]) == 0 and stored() == APP
    assert "retention rules set again: app/ 1h" in capsys.readouterr().err
    assert [rule.prefix for rule in blocking.retention()] == [b"app/", b"new/"]
