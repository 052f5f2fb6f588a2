"""Input that is probably a mistake causes a warning, a question in the shell, and a refusal if protected."""

import asyncio
import shlex
import sys

import pytest
from msgspec.structs import replace

from raftkv.cli import confirmation, interrupts, programs, quick
from raftkv.cli.command_table import parse
from raftkv.cli.words import split_words
from tests.cli.fakes import Fakes, FakeValue
from tests.cli.shell.repl_rig import ENTER, at_the_prompt

KEYS = {b"a", b"b", b"c", b"d", b"e", b"final"}
SETTINGS = """
controllers = "c:1"
protected = true
contexts.prod = {controllers = "c:2"}
contexts.open = {controllers = "c:3", protected = false}
"""
SYNTAX = ["x; get", "x ;", "x;get", "x &&", "x&&y", "x &", "x <", "x |grep", "$KEY", "k:$(cat", "`cat", "x \\"]
SLIPS = [
    *((f"delete {words} final", "quote it if it is a key") for words in SYNTAX),
    ('delete --prefix "" --yes', "the explicit form is `Delete --all`"),
]


@pytest.fixture
def fakes():
    made = Fakes()
    made.kv_client.data = dict.fromkeys(KEYS, FakeValue(b"", 1))
    return made


@pytest.fixture
def run(fakes, tmp_path, monkeypatch, capsys):
    (tmp_path / "config.toml").write_text(SETTINGS)
    monkeypatch.setenv("RAFTKV_CONFIG", str(tmp_path / "config.toml"))
    monkeypatch.setenv("RAFTKV_CONTEXT", "prod")
    monkeypatch.setattr(programs, "SdkConnector", lambda **_: fakes)
    monkeypatch.setattr(interrupts, "run", lambda main, _: asyncio.run(main))
    monkeypatch.setattr(interrupts, "raise_once", lambda: None)

    def run(line, stdin="", program="kv"):
        (tmp_path / "stdin").write_text(stdin)
        with (tmp_path / "stdin").open() as file:
            monkeypatch.setattr(sys, "stdin", file)
            return programs.main(f"raftkv-{program}", shlex.split(line)), capsys.readouterr().err

    return run


@pytest.mark.parametrize(("line", "advice"), SLIPS)
def test_script_is_refused_if_protected_and_otherwise_warned(line, advice, run, fakes):
    code, err = run("", line)
    assert code == 2 and "the cluster is protected" in err and advice in err
    assert not fakes.timeouts_s
    code, err = run("--context open", line)
    assert code == 0 and "line 1: warning: " in err and advice in err
    assert b"final" not in fakes.kv_client.data


@pytest.mark.parametrize(
    ("line", "script"),
    [("delete --all --yes", ""), ("delete 'x;' final", ""), ("", "delete 'x;' \"&&\" a|b q?a&b final")],
)
def test_explicit_form_works_silently_on_a_protected_cluster(line, script, run, fakes):
    assert run(line, script) == (0, "")
    assert b"final" not in fakes.kv_client.data


@pytest.mark.parametrize(
    ("program", "line", "message"),
    [
        ("kv", "delete --prefix ''", "the cluster is protected"),
        ("kv", "delete --prefix '' --from '' --yes", "the cluster is protected"),
        ("kv", "delete a --context ''", "the cluster is protected"),
        ("kv", "delete --all a --yes", "takes no KEY"),
        ("kv", "delete --all --prefix a --yes", "takes no KEY"),
        ("kv", "delete --all=no --yes", "needs more arguments"),
        ("kv", "put a v --version 2", "--if-version N"),
        ("kv", "put a v --version=0", "--if-version N"),
        ("kv", "--version delete a", "--if-version N"),
        ("kv", "lock a --version -- true", "has no option --version"),
        ("kv", "del a -h localhost", "--controllers"),
        ("kv", "get -h localhost a", "--controllers"),
        ("kv", "put a -h", "put -- before it"),
        ("kv", "import file --prefix --context=open", "needs a value before --context"),
        ("ctl", "upgrade --version", "has no option --version"),
        ("ctl", "restore kv --only a --into --check", "needs a value before --check"),
    ],
)
def test_usage_error_sends_nothing(program, line, message, run, fakes):
    with pytest.raises(ValueError, match=r"another option|an empty context"):
        quick._parse(shlex.split(line))
    code, err = run(line, program=program)
    assert code == 2 and message in err
    assert not fakes.timeouts_s


@pytest.mark.parametrize("line", ["-h txn status", "help -h put", "put -h", "get a -h", "delete --prefix -o --yes"])
def test_unusual_input_succeeds(line, run):
    assert run(line)[0] == 0


def test_repeated_option_causes_a_warning(run):
    assert "only the last --prefix is used" in run("delete --prefix a --prefix b --yes")[1]


def test_flag_that_is_turned_off_is_absent():
    words = split_words(b"restore kv --only a --overwrite=no")
    assert parse(programs.command_table("raftkv-ctl"), words, environment={}).options == {"only": b"a"}


@pytest.mark.parametrize(("program", "line"), [("kv", "delete --all"), ("ctl", "leave 1 --force")])
def test_confirmation_names_the_cluster_and_some_keys(program, line, run, fakes, monkeypatch):
    monkeypatch.setattr(confirmation, "_is_terminal", lambda _: True)
    code, err = run(line, "n\n", program)
    assert code == 1 and "[a b c d e …]" in err and "on cluster prod: " in err
    assert fakes.kv_client.data.keys() == KEYS


@pytest.mark.parametrize("line", ["delete x; get final", 'delete --prefix "" --yes'])
def test_shell_asks_first_and_refuses_if_protected(line, fakes, tmp_path):
    async def dialogue():
        async with at_the_prompt(tmp_path) as rig:
            data = rig.fakes.kv_client.data = fakes.kv_client.data
            await rig.ask(f"\\watch 1 {line}")
            for answer in "ny":
                assert data.keys() == KEYS
                rig.type(line + ENTER)
                await rig.until(lambda: rig.screen.lines()[-1].endswith("(y/N)"))
                assert "on cluster c:1" in rig.screen.lines()[-1]
                rig.type(answer + ENTER)
                await rig.until_last("raftkv-kv c:1>")
            assert b"final" not in data
            rig.session.settings = replace(rig.session.settings, is_protected=True)
            assert "the cluster is protected" in (await rig.ask(line, "raftkv-kv c:1 (protected)>"))[0]

    asyncio.run(dialogue())
