"""On a terminal, a deletion says whether it can be undone, and shows a command that undoes exactly it."""

import os
import re

import pexpect
import pytest

from tests.cli.clusters import BIN
from tests.cli.terminal import Terminal
from tests.client.clients import blocking  # noqa: F401
from tests.waiting import HANG_S

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("raftkv_cluster")]
# ruff: noqa: F811

PAIRS = {b"app/a": b"1", b"app/b c": b"2", b"tmp/x": b"3"}


@pytest.fixture
def stored(blocking):
    blocking.retain("app/", 86_400)
    blocking.put_many(PAIRS)
    return lambda: {key: found.value for key, found in blocking.scan()}


def typed(command, answer=None, cwd=None):
    """Run a command in bash on a terminal, and return what it shows."""
    environment = {**os.environ, "PATH": f"{BIN}:{os.environ['PATH']}", "TERM": "dumb", "RAFTKV_TIMEOUT": "1h"}
    options = {"env": environment, "cwd": cwd, "timeout": HANG_S, "dimensions": (24, 200), "encoding": "utf-8"}
    with pexpect.spawn("bash", ["-c", command], **options) as child:
        if answer:
            child.sendline(answer)
        return child.read().replace("\r\n", "\n")


def suggested(text):
    (command,) = re.findall(r"^  (raftkv-kv .*undo .*)$", text, re.MULTILINE)
    return command


@pytest.mark.parametrize(
    ("arguments", "notice", "lost"),
    [
        ("delete --prefix app/", "this can be undone for 1d, except for collections", []),
        ("delete --all", "this can be undone only for the prefixes [app/]", [b"tmp/x"]),
        ("import a.csv --prefix app/ --prune --trust-end", "this can be undone for 1d", []),
    ],
)
def test_the_suggested_command_undoes_only_the_deletion(stored, blocking, tmp_path, arguments, notice, lost):
    (tmp_path / "a.csv").write_text("key,value\na,imported\n")
    shown = typed(f"raftkv-kv {arguments}", "y", str(tmp_path))
    assert notice in shown and ("permanently" in shown) == bool(lost)
    blocking.put("app/later", "4")
    typed(f"{suggested(shown)} --yes")
    assert stored() == {key: PAIRS[key] for key in PAIRS if key not in lost} | {b"app/later": b"4"}


def test_a_deletion_without_a_rule_names_retain(stored):
    shown = typed("raftkv-kv delete --prefix tmp/", "y")
    assert "this can't be undone" in shown and "\n  raftkv-ctl retain tmp/ 7d\n" in shown
    assert "permanently deleted" in shown and shown.endswith("1 key deleted\n")


def test_one_key_is_restored_on_the_cluster_that_was_named(stored, raftkv_cluster):
    assert typed("raftkv-kv delete tmp/x") == "1 key deleted\n"
    assert typed("raftkv-kv delete app/a | cat") == "OK\n"
    selection = f"--controllers {','.join(raftkv_cluster.controllers)}"
    command = suggested(typed(f"raftkv-kv {selection} delete 'app/b c'"))
    assert selection in command and typed(command) == "1 key restored\n" and stored() == {b"app/b c": b"2"}


def test_the_shell_suggests_its_own_syntax(stored, raftkv_cluster, tmp_path):
    shell = Terminal("raftkv-kv", "--timeout", "1h", controllers=raftkv_cluster.controllers[0], state_home=tmp_path)
    *_, command = shell.ask('delete "app/b c"')
    assert command.startswith('  undo "app/b c" --to-version ')
    assert shell.ask(command.strip()) == ["1 key restored"] and stored() == PAIRS
    assert "`changes --key app/a`" in shell.ask("history app/a")[0]
    (tmp_path / "script").write_text("delete app/a\n")
    assert shell.ask(f"\\i {tmp_path}/script") == ["1 key deleted"]
    shell.send("\x04")
    assert shell.wait_for_end() == 0


def test_removing_a_rule_asks_on_a_terminal(stored, blocking):
    shown = typed("raftkv-ctl retain app/ --off", "n")
    assert "the rule for app/ has" in shown and "not confirmed" in shown and blocking.retention()
    assert "pass --yes" in typed("raftkv-ctl retain app/ --off < /dev/null") and blocking.retention()
    assert typed("raftkv-ctl retain app/ --off --yes < /dev/null") == "OK\n" and not blocking.retention()
