"""The reference page is what is generated; every command has examples that it understands, every option help."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from raftkv.cli.tools.catalogue import CommandRow, programs
from scripts.commands_page import page

ROOT = Path(__file__).parents[2]
ROWS = {row.path: row for program in programs() for row in program.all()}


def test_the_page_is_what_is_generated() -> None:
    command = "python scripts/commands_page.py > docs/reference/commands.md"
    assert (ROOT / "docs/reference/commands.md").read_text(encoding="utf-8") == page(), f"run `{command}`"


def test_every_command_is_on_the_page() -> None:
    titles = set(re.findall(r"^##+ (raftkv.*)$", page(), re.MULTILINE))
    assert titles == set(ROWS)
    contents = page().split("\n- ", 1)[1].split("\n## ")[0]
    headings = re.findall(r"^##+ (.*)$", page(), re.MULTILINE)
    links = re.findall(r"\]\(#([a-z-]+)\)", contents)
    assert sorted(links) == sorted(heading.lower().replace(" ", "-") for heading in headings)


def test_every_option_is_in_its_commands_section_or_in_a_shared_table_that_names_the_command() -> None:
    sections = dict(re.findall(r"^##+ (.*?)\n(.*?)(?=^##|\Z)", page(), re.MULTILINE | re.DOTALL))
    shared = re.findall(r"^Options of (.*?):\n\n(.*?)\n\n", page(), re.MULTILINE | re.DOTALL)
    for path in ROWS.keys() - {"raftkv kv", "raftkv ctl"}:
        owners = (f"`{path}`", f"`{path.split()[0]}`")
        text = sections[path] + "".join(table for names, table in shared if any(owner in names for owner in owners))
        for option in ROWS[path].options:
            assert "--help" in option.names or "| `" + option.usage.replace("|", "\\|") + "` |" in text, (path, option)


def test_daemon_options_are_listed_once() -> None:
    assert page().count("| `--election-timeout ") == 1
    assert page().count("[daemon options](#daemon-options)") == 4


def test_the_shells_own_commands_are_on_the_page() -> None:
    section = page().split("## Interactive shell\n")[1].split("\n## ")[0]
    for name in ("\\timing", "\\o", "\\pager", "\\watch", "\\e", "\\?"):
        assert f"```\n{name}" in section
    assert "Ctrl-R" in section


@pytest.mark.parametrize("row", ROWS.values(), ids=ROWS.keys())
def test_help_begins_with_a_summary_and_examples_and_describes_every_option(row: CommandRow) -> None:
    assert row.summary
    if row.path not in ("raftkv kv", "raftkv ctl"):
        _usage, summary, examples, *_ = row.text.split("\n\n")
        assert not re.match(r" |Examples:|raftkv", summary)
        assert re.search(rf"^ *(raftkv |{row.path}|{row.name}\b)", examples, re.MULTILINE | re.IGNORECASE)
    for option in row.options:
        assert option.help, option.names


ASKED_ONCE = {"--wipe", "--chart", "--cleanup", "--tail", "--follow", "--version", "--help"}


def test_every_option_of_raftkv_has_a_variable_or_is_asked_of_one_command_only() -> None:
    for row in ROWS.values():
        program, _, command = row.path.partition(" ")
        if program != "raftkv" or command in ("sim", "check", "secure", "setup", "salvage", "manual"):
            continue  # those of the tables are tested with them; these six read no variables
        for option in row.options:
            assert option.variable.startswith("RAFTKV_") or option.names[-1] in ASKED_ONCE, (row.path, option.names)


def examples() -> list[tuple[str, str]]:
    """(what is before the options, the line) of each example for a shell."""
    found = []
    for row in ROWS.values():
        text = row.text.replace("\\\n", " ")
        found += [line.strip() for line in text.splitlines()[1:] if re.match(r" *raftkv(-kv|-ctl)? ", line)]
    return [(line.split("  ")[0] if "--peers" not in line else line, line) for line in found]


@pytest.mark.parametrize(("example", "line"), examples(), ids=[line for _, line in examples()])
def test_examples_are_commands_and_options_that_exist(example: str, line: str) -> None:
    words = shlex.split(re.split(r"[|<>]", example)[0], comments=True)
    path = words[0]
    for word in words[1:]:
        path = f"{path} {word.lower()}" if f"{path} {word.lower()}" in ROWS else path
    known = {name for row in (ROWS[path], ROWS[words[0]]) for option in row.options for name in option.names}
    assert path != "raftkv", line
    assert {word for word in words if re.match(r"--?[a-z]", word)} <= known, line
