"""A completed file name is read back as that file, whatever its characters."""

from __future__ import annotations

import os
import tempfile
from contextlib import chdir
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from prompt_toolkit.completion import CompleteEvent
from prompt_toolkit.document import Document

from raftkv.cli.interpreter.calls import with_values
from raftkv.cli.interpreter.command_table import Call, Option
from raftkv.cli.interpreter.parsing import parse
from raftkv.cli.interpreter.programs import command_table
from raftkv.cli.interpreter.words import split_words
from raftkv.cli.shell.completion import FILES_SEEN_MAX, LineCompleter, candidates
from raftkv.cli.shell.known import Known
from raftkv.cli.shell.typed_line import typed_commands

KV = command_table("raftkv-kv")
OPTIONS = (Option(("--path",), "", str, "PATH"), Option(("--other",), "", str, "CONTEXT"))
TABLE = replace(KV, options=(*KV.options, *OPTIONS), by_name={})
PIECES = [*(bytes([byte]) for byte in b" \"'\\$*-@~|#\n\t\r\xff;&<>=(a1"), "日".encode(), "\u202e".encode(), b"\\x41"]
NAMES = st.lists(st.sampled_from(PIECES), min_size=1, max_size=4).map(b"".join)


def completed(line: str, known: Known | None = None) -> list[str]:
    return [line[: each.start] + each.text for each in candidates(TABLE, known or Known(), line)]


def call_of(line: str) -> Call:
    (typed,) = typed_commands(TABLE, line)
    assert typed.pipe is None and line.isprintable()
    return with_values(parse(TABLE, split_words(line.encode()), environment={}, on_a_line=True).call(), on_a_line=True)


@settings(max_examples=60, deadline=None)
@given(NAMES, st.booleans())
@example(b"-", False)
@example(b"~", True)
@example(b"@a", False)
@example(b"|", False)
def test_completed_word_is_parsed_as_the_file(name: bytes, is_nested: bool) -> None:
    with tempfile.TemporaryDirectory() as directory, chdir(directory):
        path = Path(os.fsdecode(name + b"/" + name if is_nested else name))
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(b"content")
        quoted = [f"{begin} {quote}" for begin in ("import", "get k --path") for quote in ("", '"', "'")]
        for line in (*quoted, "get k --path=", "put k @", "put k --file '"):
            for _ in path.parts:
                (line,) = completed(line)
            call = call_of(line)
            if call.command.name == "Put":
                assert call.words[1] == b"content"
            else:
                word = call.options.by_key.get("path") or os.fsdecode(call.words[0])
                assert word[0] not in "-~" and Path(word) == path


def test_partly_typed_names(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "my files").mkdir()
    for name in ("my files/one", "my files/two", "-x", "plain-name"):
        (tmp_path / name).write_text(name)
    (tmp_path / "loop").symlink_to("loop")
    assert completed("import my") == ['import "my files/"']
    assert completed('import "my files/"t') == ['import "my files/two"']
    assert completed("import 'my files/o") == ["import 'my files/one'"]
    assert completed("import -x") == ["import ./-x"]
    assert completed("import lo") == ["import loop"]
    assert completed("get k --path=pl") == ["get k --path=plain-name"]
    assert call_of(*completed("import ~/pl")).words == (bytes(tmp_path / "plain-name"),)
    assert call_of("put k @~/plain-name").words[1] == b"plain-name"
    inside = Document('import "my files/o"', len('import "my files/o'))
    (found,) = LineCompleter(TABLE, Known()).get_completions(inside, CompleteEvent(completion_requested=True))
    assert found.text == '"my files/one'


def test_every_file_of_a_large_directory_is_found(tmp_path: Path) -> None:
    for number in range(FILES_SEEN_MAX + 1):
        (tmp_path / f"{number}.txt").touch()
    *_, last = os.listdir(tmp_path)  # noqa: PTH208
    assert completed(f"import {tmp_path}/{last}") == [f"import {tmp_path}/{last}"]


def test_option_completes_contexts() -> None:
    known = Known()
    known.contexts = ("prod", "staging")
    assert completed("get k --other st", known) == ["get k --other staging"]
    assert completed("get k --other=p", known) == ["get k --other=prod"]
