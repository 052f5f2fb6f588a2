"""Edit as a program: without a terminal, in a script, and on a terminal of 80 × 24."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.cli.clusters import BIN, clean_environment
from tests.cli.screen import Screen
from tests.system.cluster import Cluster
from tests.waiting import HANG_S

KV = str(BIN / "raftkv-kv")


@pytest.fixture
def variables(shared_cluster: Cluster, tmp_path: Path) -> dict[str, str]:
    return {"RAFTKV_CONTROLLERS": shared_cluster.addresses, "TMPDIR": str(tmp_path)}


def kv(
    variables: dict[str, str], *arguments: str, script: str = "", editor: str = ""
) -> subprocess.CompletedProcess[str]:
    environment = clean_environment(**variables, VISUAL=f"f() {{ {editor}; }}; f")
    return subprocess.run(
        [KV, *arguments], input=script, env=environment, capture_output=True, text=True, timeout=HANG_S, check=False
    )


def test_script_keeps_its_input_its_output_and_the_ttl(variables: dict[str, str], tmp_path: Path) -> None:
    script = (
        "put app/a.yaml old --ttl 1h\nedit app/a.yaml\n" + "# padding\n" * 20_000 + "get app/a.yaml\nttl app/a.yaml\n"
    )
    ran = kv(variables, script=script, editor='cat; echo "$1"; echo new > "$1"')
    assert re.fullmatch(r"OK\nOK\nnew\n[0-9.]+\n", ran.stdout), ran
    assert re.fullmatch(r".*/raftkv-\w+\.yaml\n", ran.stderr)
    assert not list(tmp_path.glob("raftkv-*"))


@pytest.mark.parametrize("script", ["", "begin\nedit k\ncommit\n"])
def test_concurrent_change_exits_7_and_keeps_the_text(variables: dict[str, str], tmp_path: Path, script: str) -> None:
    arguments = () if script else ("edit", "k")
    ran = kv(variables, *arguments, script=script, editor=f'echo mine > "$1"; {KV} put k theirs')
    (kept,) = tmp_path.glob("raftkv-*")
    assert (ran.returncode, kept.read_text()) == (7, "mine")
    assert str(kept) in ran.stderr
    assert kv(variables, "get", "k").stdout == "theirs\n"


def test_editor_gets_ctrl_c_and_ctrl_z(variables: dict[str, str]) -> None:
    editor = """f() { trap 'echo caught' INT; echo editing; until read -r new; do :; done; echo $new > "$1"; }; f"""
    screen = Screen(str(shutil.which("bash")), "--norc", "-i", PS1="$ ", HISTFILE="", VISUAL=editor, **variables)
    for keys, expected in [
        (f"{KV} edit typed\r", "editing"),
        ("\x03", "caught"),
        ("\x1a", "Stopped"),
        ("fg; echo code $?\nnew\n", "code 0"),
        (f"{KV} get nope; echo code $?\r", "code 4"),
    ]:
        screen.child.send(keys)
        screen.wait_for(lambda _, expected=expected: expected in screen.text)
    assert "raftkv-kv: Get nope: key not found" in screen.lines
    screen.child.close(force=True)
    assert kv(variables, "get", "typed").stdout == "new\n"


def test_ctrl_c_that_ends_the_editor_stores_nothing(variables: dict[str, str], tmp_path: Path) -> None:
    screen = Screen(
        "raftkv-kv", "edit", "ended", VISUAL='f() { echo x > "$1"; echo editing; exec cat; }; f', **variables
    )
    screen.wait_for(lambda lines: "editing" in lines)
    screen.child.send("\x03")
    assert screen.wait_for_end() == 130
    assert [each.read_text() for each in tmp_path.glob("raftkv-*")] == ["x\n"]
    missing = kv(variables, "get", "ended")
    assert (missing.returncode, missing.stdout, missing.stderr) == (4, "", "")


@pytest.mark.parametrize(("value", "added"), [("a\\r\\nb", "\\r\\n"), ("a\\nb", "\\n"), ("a\\r\\nb\\r", "\\n")])
def test_newline_that_the_editor_adds_is_no_change(variables: dict[str, str], value: str, added: str) -> None:
    ran = kv(variables, script=f'put k "{value}"\nedit k\n', editor=f'printf "{added}" >> "$1"')
    assert (ran.returncode, ran.stderr) == (0, "nothing was changed\n")


def test_editor_that_saves_and_fails_loses_no_text(variables: dict[str, str], tmp_path: Path) -> None:
    assert kv(variables, "edit", "failed", editor='echo x > "$1"; exit 3').returncode == 1
    assert [each.read_text() for each in tmp_path.glob("raftkv-*")] == ["x\n"]


def test_editor_with_arguments_may_survive_ctrl_c(variables: dict[str, str]) -> None:
    editor = """sh -c 'trap "echo new > $0; exit 0" INT; echo editing; read -r _'"""
    screen = Screen("raftkv-kv", "edit", "survived", VISUAL=editor, **variables)
    screen.wait_for(lambda lines: "editing" in lines)
    screen.child.send("\x03")
    assert screen.wait_for_end() == 0
    assert kv(variables, "get", "survived").stdout == "new\n"


def test_side_files_of_the_editor_are_removed(variables: dict[str, str], tmp_path: Path) -> None:
    editor = 'echo secret > "$1"; cp "$1" "$1~"; cp "$1" "${1%/*}/.undo"'
    assert kv(variables, "edit", "edit/side-files", editor=editor).returncode == 0
    assert not list(tmp_path.iterdir())
