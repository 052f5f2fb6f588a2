"""Input that is probably a mistake is refused on every cluster, and the message names an explicit form."""

import asyncio
import shlex
import sys

import pytest

from raftkv.cli import interrupts, quick
from raftkv.cli.interpreter import confirmation, programs
from raftkv.cli.interpreter.parsing import parse
from raftkv.cli.interpreter.words import split_words
from tests.cli.fakes import Fakes, FakeValue
from tests.cli.shell.repl_rig import at_the_prompt

KEYS = {b"a", b"b", b"c", b"d", b"e", b"final"}
SETTINGS = """
controllers = "c:1"
protected = true
contexts.prod = {controllers = "c:2"}
contexts.open = {controllers = "c:3", protected = false}
"""
SYNTAX = ["x; get", "x ;", "x;get", "x &&", "x&&y", "x &", "x <", "x |grep", "$KEY", "k:$(cat", "`cat", "x \\"]
SLIPS = [
    *((f"delete {words} final", "is a key, quote it") for words in SYNTAX),
    ("put k v;", "no final semicolon"),
    ("delete --yes --prefix a;", "no final semicolon"),
    ('delete --prefix "" --yes', "write `Delete --all`"),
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
    monkeypatch.setenv("RAFTKV_CONTEXT", "open")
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
def test_script_is_refused(line, advice, run, fakes):
    code, err = run("", line)
    assert code == 2 and advice in err
    assert not fakes.timeouts_s


@pytest.mark.parametrize(
    ("line", "script"),
    [("delete --all --yes", ""), ("delete 'x;' final", ""), ("", "delete 'x;' \"&&\" a|b q?a&b final")],
)
def test_explicit_form_works_silently(line, script, run, fakes):
    assert run(line, script) == (0, "")
    assert b"final" not in fakes.kv_client.data


@pytest.mark.parametrize(
    ("program", "line", "message"),
    [
        ("kv", "delete --prefix ''", "an empty --prefix would delete all keys"),
        ("kv", "delete --prefix '' --db 2 --yes", "an empty --prefix would delete all keys"),
        ("kv", "delete --prefix a --from '' --yes", "an empty --from would start at the first key"),
        ("kv", "delete --db 2 --yes", "needs more arguments"),
        ("kv", "delete --all --db 0 --yes", "also covers other databases"),
        ("kv", "delete --from a --db 0 --yes", "also covers other databases"),
        ("kv", "get a --db 16", "only the databases 0 to 15"),
        ("kv", "delete a --context ''", "--context is empty"),
        ("kv", "delete --prefix a --prefix b --yes", "--prefix is given more than once"),
        ("kv", "watch --key a --key b", "--key is given more than once"),
        ("kv", "scan -0", "use --null"),
        ("kv", r"put '\xffredis-db2:k' v", "write k --db 2 instead"),
        ("kv", r"delete --prefix '\xffredis-db2:' --yes", "write --all --db 2 instead"),
        ("kv", r"undo --prefix '\xffredis-db2:a'", "write --prefix a --db 2 instead"),
        ("kv", r"diff '\xffredis-db2:' --file f", 'write "" --db 2 instead'),
        ("kv", r"scan '\xffredis-db2:'", "write --db 2 instead"),
        ("ctl", r"restore kv --only '\xffredis-db2:'", "write --all --db 2 instead"),
        ("ctl", "retain --off --db 2 --yes", "takes PREFIX or --all"),
        ("kv", "delete --all --from a --db 2 --yes", "takes no KEY"),
        ("kv", "mv a: '' --db 2", "TO is empty"),
        ("kv", "elect --file stdin -- true", "needs more arguments"),
        ("kv", r"export '\xffredis-db12:a'", "write a --db 12 instead"),
        ("kv", r"lock '\xffredis-db2:k' -- true", "write k --db 2 instead"),
        ("ctl", r"retain '\xffredis-db2:' 1d", "write --all --db 2 instead"),
        ("ctl", r"allow app read '\xffredis-db2:a'", "write a --db 2 instead"),
        ("ctl", "retain '' 1d", "write --all"),
        ("ctl", "retain 'a*' 1d", "not a pattern"),
        ("ctl", "allow app read ''", "an empty PREFIX would cover all keys"),
        ("ctl", "deny app read ''", "an empty PREFIX would cover all keys"),
        ("kv", "put k @stdin", "use --file PATH"),
        ("kv", "put k @@text", "put -- before the value"),
        ("kv", "append k @stdin", "use --file PATH"),
        ("kv", "cas k @stdin new", "write - and redirect standard input"),
        ("kv", "cas k old @stdin", "use --file PATH"),
        ("kv", "keep k @stdin", "on standard input"),
        ("kv", "put k --file=stdin", "put -- before it"),
        ("kv", "put k v --file stdin", "VALUE or --file, not both"),
        ("kv", "put --file stdin", "needs more arguments"),
        ("kv", f"put --if-version 1 --keep-ttl -- k @{__file__}", "write --file PATH before the --"),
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
    with pytest.raises(ValueError, match=r"another|is empty|a slip"):
        quick._parse(shlex.split(line))
    code, err = run(line, program=program)
    assert code == 2 and message in err
    assert not fakes.timeouts_s


@pytest.mark.parametrize("line", ["-h txn status", "help -h put", "put -h", "get a -h", "delete --prefix -o --yes"])
def test_unusual_input_succeeds(line, run):
    assert run(line)[0] == 0


@pytest.mark.parametrize(
    ("line", "script", "value"),
    [
        *(
            (f"put {before} k {after} {text}", "", text)
            for text in ("@f", "@@f", "-", "--file=f")
            for before, after in (("--", ""), ("", "--"))
        ),
        ("put k --file f", "", "content"),
        ("put --file f -- k", "", "content"),
        ("append k --file f", "", "content"),
        ("put k --file -", "piped", "piped"),
        ("put k -", "piped", "piped"),
        ("", "put k @f", "content"),
        ("", "put k --file 'f'", "content"),
        ("", "put k @@f", "@f"),
        ("", 'put k "@f"', "@f"),
        ("", "put k '@f'", "@f"),
        ("", "put -- k @f", "@f"),
        ("", 'put -- k "@@f"', "@@f"),
    ],
)
def test_only_an_explicit_form_reads_a_file(line, script, value, run, fakes, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "f").write_text("content")
    assert run(line, script) == (0, "")
    assert fakes.kv_client.data[b"k"].value == value.encode()


def test_quoted_double_at_sign_is_refused(run, fakes):
    code, err = run("", 'put k "@@f"')
    assert code == 2 and "write one @ instead of @@" in err


@pytest.mark.parametrize(
    ("line", "code"),
    [("delete 'f*'", 4), ("delete x 'f*'", 4), ("delete --prefix 'f*' --yes", 4), ("delete -- 'f*'", 0)],
)
def test_deletion_of_a_pattern_does_not_succeed(line, code, run, fakes):
    assert run(line)[0] == code
    assert fakes.kv_client.data.keys() == KEYS


@pytest.mark.parametrize("line", ["delete a f*", "delete --prefix f* --yes"])
def test_deletion_of_a_pattern_aborts_a_transaction(line, run, fakes):
    assert run("", f"begin\n{line}\ncommit")[0] == 4
    assert fakes.kv_client.data.keys() == KEYS


@pytest.mark.parametrize(
    ("program", "line", "words", "options"),
    [
        ("kv", "put k v", "%k v", {}),
        ("kv", 'get a "\\xffredis-db2:b"', "%a %b", {}),
        ("kv", "mv a b", "%a %b", {}),
        ("kv", "scan", "%", {}),
        ("kv", "scan a --from b --after c", "%a", {"from": "%b", "after": "%c"}),
        ("kv", "scan --after '\\xffredis-db2:c'", "%", {"after": "\\xffredis-db2:c"}),
        ("kv", "watch --key k", "", {"key": "%k"}),
        ("kv", "delete --all", "", {"prefix": "%"}),
        ("kv", "delete --to m", "", {"prefix": "%", "to": "%m"}),
        ("kv", "undo --all", "", {"prefix": "%"}),
        ("kv", "undo k", "%k", {}),
        ("ctl", "retain --all 1d", "% 1d", {"all": True}),
        ("ctl", "retain a 1d", "%a 1d", {}),
    ],
)
def test_db_applies_to_keys_and_prefixes(program, line, words, options):
    def stored(text):
        return text.encode().replace(b"%", b"\xffredis-db2:") if isinstance(text, str) else text

    call = parse(
        programs.command_table(f"raftkv-{program}"), split_words(f"{line} --db 2".encode()), environment={}
    ).call()
    assert call.words == tuple(map(stored, words.split()))
    assert call.options.by_key == {"db": 2, **{key: stored(value) for key, value in options.items()}}


def test_flag_that_is_turned_off_is_absent():
    words = split_words(b"restore kv --into a --overwrite=no")
    assert parse(programs.command_table("raftkv-ctl"), words, environment={}).options.by_key == {"into": b"a"}


@pytest.mark.parametrize(
    ("program", "line"), [("kv", "delete --all --context prod"), ("ctl", "leave 1 --force --context prod")]
)
def test_confirmation_names_the_cluster_and_some_keys(program, line, run, fakes, monkeypatch):
    monkeypatch.setattr(confirmation, "_is_terminal", lambda _: True)
    code, err = run(line, "n\n", program)
    assert code == 1 and "[a b c d e …]" in err and "on cluster prod (protected): " in err
    assert fakes.kv_client.data.keys() == KEYS


@pytest.mark.parametrize("line", ["delete x; get final", 'delete --prefix "" --yes'])
def test_shell_refuses_without_asking(line, fakes, tmp_path):
    async def dialogue():
        async with at_the_prompt(tmp_path) as rig:
            data = rig.fakes.kv_client.data = fakes.kv_client.data
            for typed in (line, f"\\watch 1 {line}"):
                assert (await rig.ask(typed))[0].startswith("Delete: ")
            assert data.keys() == KEYS

    asyncio.run(dialogue())
