"""Import of .env, TOML and YAML files, and Export as env, with an in-memory client."""

from __future__ import annotations

import asyncio
import gzip
import os
import subprocess
from itertools import product
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftkv.cli.exit_codes import ExitCode, LocalFailure
from raftkv.cli.files import nested
from raftkv.cli.files.documents import DOCUMENT_BYTES_MAX
from raftkv.cli.files.recognition import form_named
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.interpreter.options import NO_OPTIONS
from raftkv.cli.kv import exporting, sources
from raftkv.cli.kv.importing import IMPORT
from raftkv.protocol.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from tests.cli.fakes import Shell
from tests.cli.kv.transfer_rig import filled, run, stored

Capture = pytest.CaptureFixture[str]

ENV = """\
# comment
export A=010
B = two words # comment
C='$HOME \\\\ \\n'
D="${A} \\$ \\" \\n"
E=
F="é
line"
G=a#b
"""
TOML = '''\
version = 1.10
a.x = 0x1F
on = true
a.y = +1_000
[db]
when = 1979-05-27 07:32:00Z  # comment
day = 1979-05-27
text = """é
line"""
ports = [80, false, {n = 1.0}]
1.5 = [ # ] = "
  [1e3], "= 1 # \\"", """1"""",
  2]
[empty]
[db.pool]
size = inf
[[jobs]]
name = 'C:\\dir'
'''
YAML = """\
---
base: &base {country: no, mode: 010}
other: &other {mode: 1, version: 1.10}
db:
  <<: [*base, *other]
  country: ~
  "<<": !!str $HOME
  blank:
  text: |
    é
    line
  ports: [80, {n: off}]
  empty: {}
---
"""
SAMPLES = {
    "env": (
        ENV,
        {"A": "010", "B": "two words", "C": r"$HOME \\ \n", "D": '${A} $ " \n', "E": "", "F": "é\nline", "G": "a#b"},
    ),
    "toml": (
        TOML,
        {
            "version": "1.10", "a/x": "0x1F", "a/y": "+1_000", "on": "true", "db/when": "1979-05-27 07:32:00Z",
            "db/day": "1979-05-27", "db/text": "é\nline", "db/ports": '["80", "false", {"n": "1.0"}]', "empty": "{}",
            "db/1/5": r'[["1e3"], "= 1 # \"", "1\"", "2"]',
            "db/pool/size": "inf", "jobs": r'[{"name": "C:\\dir"}]',
        },
    ),
    "yaml": (
        YAML,
        {
            "base/country": "no", "base/mode": "010", "other/mode": "1", "other/version": "1.10", "db/country": "~",
            "db/mode": "010", "db/version": "1.10", "db/<<": "$HOME", "db/blank": "", "db/text": "é\nline\n",
            "db/ports": '["80", {"n": "off"}]', "db/empty": "{}",
        },
    ),
}  # fmt: skip


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def imported(name: str, data: bytes, *options: str, code: ExitCode = ExitCode.DONE) -> dict[bytes, bytes]:
    Path(name).write_bytes(data)
    shell = Shell()
    assert run(shell, "import", name, *options) == code
    return stored(shell)


@pytest.mark.parametrize("form", SAMPLES)
def test_values_stay_as_typed_however_the_file_is_saved(form: str) -> None:
    text, pairs = SAMPLES[form]
    expected = {key.encode(): value.encode() for key, value in pairs.items()}
    windows = text.replace("\n", "\r\n")
    saved = text.encode(), text.rstrip().encode(), windows.encode("utf-8-sig"), windows.encode("utf-16")
    for data in (*saved, text.replace("\n", "\r").encode(), gzip.compress(text.encode())):
        assert imported("file", data, "--format", form) == expected
        assert imported(f"file.{form}", data) == expected


def laughs(levels: int) -> str:
    lists = (f"a{n + 1}: &a{n + 1} [{', '.join([f'*a{n}'] * 10)}]\n" for n in range(levels))
    return "a0: &a0 x\n" + "".join(lists)


REFUSALS = [
    ("env", "A=1\n\n\nB\n", "line 4: expected NAME=VALUE"),
    ("env", "A=1\nB='open\nC=2\n", "line 2: expected NAME=VALUE"),
    ("env", "A='x'y\n", "line 1: expected NAME=VALUE"),
    ("env", "A+=1\n", "line 1: a name may contain only"),
    ("env", "A=1\nB=" + "x" * (VALUE_BYTES_MAX + 1), "line 2: key B: the value is larger than"),
    ("env", "#" * (DOCUMENT_BYTES_MAX + 1), "env files are limited to 4 MiB"),
    ("toml", "```toml\na = 1\n```\n", "remove the ``` lines"),
    ("yaml", "a:\n\xa0\xa0b: 1\n", "line 2 contains a no-break space"),
    ("toml", "a = 1\nb = no\n", "line 2: invalid TOML"),
    ("toml", "[t]\na = 1\na = 2\n", "line 3: invalid TOML"),
    ("toml", '"a/b" = 1\na.b = 2\n', "two names give the same key 'a/b'"),
    ("toml", "a = " + "[" * 5000, "nested more than 64 levels"),
    ("toml", "a." * 5000 + "a = 1", "nested more than 64 levels"),
    ("toml", f"[{'a.' * 70}a]", "nested more than 64 levels"),
    ("yaml", "a: 1\na: 2\n", "line 2: the name 'a' occurs twice"),
    ("yaml", "a/b: 1\na: {b: 2}\n", "line 2: two names give the same key 'a/b'"),
    ("yaml", "a: 1\n---\nb: 2\n", "line 3: a second YAML document"),
    ("yaml", "a: !vault x\n", "line 1: the tag !vault is not supported"),
    ("yaml", "a: !!binary eA==\n", "the tag !!binary"),
    ("yaml", "a: ! grep x\n", "quote the value"),
    ("yaml", "a: {{ x }}\n", "a name must be text"),
    ("yaml", "- a\n", "must be a mapping"),
    ("yaml", "a:\n\tb: 1\n", "line 2: a tab at the start of a line is not supported"),
    ("yaml", 'a: "1"\n\t\nb: 2\n', "line 2: a tab at the start of a line is not supported"),
    ("yaml", "a: &py3.13 slim\n", "line 1: only letters, digits, - and _ are supported in an anchor"),
    ("yaml", "é😀: 1\na: !!str &db:prod host1\n", "line 2: only letters, digits, - and _ are supported in an anchor"),
    ("yaml", "é😀: 1\na: [?page=1]\n", "line 2: between brackets or braces, text that begins with ?"),
    ("yaml", 'a: 1\nb: "x\x85y"\n', "line 2: the character U+0085 is supported only as"),
    ("yaml", "a: 1 # \u2028b: 2\n", "line 1: the character U+2028 is supported only as"),
    ("yaml", "%YAML 1.3\n---\na: 1\n", "malformed or unsupported YAML"),
    ("yaml", "a: 1\nb: \x01\n", "line 2: the character U+0001 is supported only as"),
    ("yaml", "a: {<<: x}\n", "may have one <<"),
    ("yaml", "a: &a [*a]\n", "the alias *a is recursive"),
    ("yaml", "a: " + "[" * 100_000, "nested more than 64 levels"),
    ("yaml", "a0: &a0 x\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}]\n" for n in range(99)), "nested more than 64"),
    ("yaml", laughs(9), "more than 250,000 names and values"),
    ("yaml", f"a: &a {'x' * 500_000}\nb: [{'*a,' * 100}]", "expands to more than 32 MiB"),
    ("yaml", f"? {'k' * (KEY_BYTES_MAX + 1)}\n: 1\n", "is larger than 8,192 bytes"),
]


@pytest.mark.parametrize(("form", "text", "message"), REFUSALS, ids=range(len(REFUSALS)))
def test_a_refused_document_stores_nothing(form: str, text: str, message: str, capsys: Capture) -> None:
    assert imported("file", text.encode(), "--format", form, code=ExitCode.USAGE) == {}
    assert message in capsys.readouterr().err


def test_merges_count_towards_the_node_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nested, "NODES_MAX", 20)
    text = b"a: &a {x: 1, y: 2}\nb: {<<: [*a, *a, *a]}\n"
    assert imported("file", text, "--format", "yaml", code=ExitCode.USAGE) == {}


def test_toml_has_the_same_node_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nested, "NODES_MAX", 7)
    assert imported("a.toml", b'[a."b.c"]\nd.e = [1.5, "f"] # g.h\n') == {b"a/b.c/d/e": b'["1.5", "f"]'}
    assert imported("a.toml", b'[a."b.c"]\nd.e = [1.5, "f", 2]\n', code=ExitCode.USAGE) == {}


def test_toml_1_1_keeps_its_spellings() -> None:
    text = b'db = { # comment\n  limit = 1.10,\n  at = 07:32,\n  text = "\\e\\x41",\n}\n'
    assert imported("a.toml", text) == {b"db/limit": b"1.10", b"db/at": b"07:32", b"db/text": b"\x1bA"}


def test_yaml_anchors_and_question_marks_that_both_versions_read_alike() -> None:
    text = "é😀: &a-1 why?\nb: [&c_2 x, *a-1, &d]\n? e\n: &f\n  g: /p?q\nh: {i: a?}\n".encode()
    expected = {"é😀".encode(): b"why?", b"b": b'["x", "why?", ""]', b"e/g": b"/p?q", b"h/i": b"a?"}
    assert imported("a.yaml", text) == expected


def test_the_last_assignment_wins_with_a_warning(capsys: Capture) -> None:
    assert imported(".env", b"A=1\nA=2\n") == {b"A": b"2"}
    assert "line 2: duplicate key" in capsys.readouterr().err


@pytest.mark.parametrize("options", [("--from-line", "2"), ("--format", "env", "--header")])
def test_options_for_lines_and_tables_are_refused(options: tuple[str, ...]) -> None:
    assert imported(".env", b"A=1\nB=2\n", *options, code=ExitCode.USAGE) == {}


def test_file_names_select_formats() -> None:
    names = {b"d/.env": "env", b".env.local": "env", b"a.YML.gz": "yaml", b".env.toml": "toml", b"env": None}
    assert {name: form_named(name) for name in names} == names


@pytest.mark.parametrize(
    ("name", "data", "pairs"),
    [
        ("x.env", b"A=1,2\nB=3,4\n", {b"A": b"1,2", b"B": b"3,4"}),
        ("x.toml", b"a = [1,2]\n", {b"a": b'["1", "2"]'}),
        ("x.yaml", b"a: 1,2\n", {b"a": b"1,2"}),
    ],
)
def test_the_name_decides_the_format(name: str, data: bytes, pairs: dict[bytes, bytes], capsys: Capture) -> None:
    assert imported(name, data) == pairs
    assert imported("nameless", data, code=ExitCode.USAGE) == {}
    assert imported(name, b"a\t1\n", code=ExitCode.USAGE) == {}
    assert f"the file's name selected --format {name[2:]}" in capsys.readouterr().err


def first_error(call: Call, name: bytes) -> str:
    async def read() -> None:
        async with sources.opened(Shell().session, call, name):
            pass

    with pytest.raises(LocalFailure) as caught:
        asyncio.run(read())
    return str(caught.value)


def test_errors_name_the_command_and_its_file() -> None:
    Path("x.env").write_bytes(b"A\n")
    call = Call(
        replace(IMPORT, name="Diff", writes=False), (b"app/",), NO_OPTIONS.with_value(sources.COMPARED_FILE, b"x.env")
    )
    assert first_error(call, b"x.env").startswith("Diff app/ --file x.env: line 1: expected NAME=VALUE")


def test_an_env_export_is_read_exactly_by_import_and_by_sh() -> None:
    parts = ["", "'", '"', "\\", "$(touch ran)", "`touch ran`", "\n", " ", "#", "~", "é\u2028", "n", "\t", ":~", "!"]
    values = sorted({"".join(chosen).encode() for chosen in product(parts, repeat=3)})
    pairs = {b"app/V%04d" % number: value for number, value in enumerate(values)}
    shell = filled(pairs)
    assert run(shell, "export", "app/", "--format", "env") is ExitCode.DONE
    assert imported("out", shell.out.getvalue(), "--format", "env", "--prefix", "app/") == pairs
    script = ". ./out; printf '%s\\0' " + " ".join(f'"${key[4:].decode()}"' for key in pairs)
    found = subprocess.run(["sh", "-c", script], capture_output=True, check=True).stdout
    assert found.split(b"\0")[:-1] == values
    assert os.listdir() == ["out"]  # noqa: PTH208


@pytest.mark.parametrize(
    ("key", "value"),
    [
        (b"a/b", b""),
        (b"1a", b""),
        (b"a\n", b""),
        (b"RANDOM", b"a[$(x)]"),
        (b"a", b"\0"),
        (b"a", b"\r\n"),
        (b"a", b"\xff"),
    ],
)
def test_env_refuses_what_it_cannot_represent(key: bytes, value: bytes, capsys: Capture) -> None:
    shell = filled({key: value})
    assert run(shell, "export", "--format", "env") == ExitCode.REFUSED
    assert shell.out.getvalue() == b""
    assert "can't export key" in capsys.readouterr().err


def test_env_refuses_an_export_that_is_too_large_to_import(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exporting, "DOCUMENT_BYTES_MAX", 7)
    assert run(filled({b"a": b"1", b"b": b"2"}), "export", "--format", "env") == ExitCode.REFUSED
