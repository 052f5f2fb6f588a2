"""Generates the command reference from the catalogue: `python scripts/commands_page.py > docs/reference/commands.md`.

A test fails if the page is out of date.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator

from raftkv.cli.shell.backslash import SHELL_HELP
from raftkv.cli.tools.catalogue import TABLE_PROGRAMS, CommandRow, OptionRow, programs, shell_rows

_HEAD = """\
# Command reference

This page lists every command and option of the three programs. To see the same help for one command, add `--help` to
it. The page on scripts lists the [exit codes](../using/scripts.md#exit-codes).

An option can be set on the command line or with the environment variable listed beside it. Most options can also be set
in the configuration file. The command line overrides the environment, and the environment overrides the file.

Every command of `raftkv-kv` and `raftkv-ctl` takes the [global options](#global-options) in addition to its own. Of
those, only `-o` and `--timeout` are allowed on a line of a script or in the interactive shell.

Don't edit this page: `python scripts/commands_page.py > docs/reference/commands.md` generates it.
"""

_FAMILIES = {
    "Global options": TABLE_PROGRAMS,
    "Daemon options": ("raftkv node", "raftkv controller", "raftkv shardkv", "raftkv coordinator"),
    "Connection options": ("raftkv http", "raftkv health", "raftkv bench", "raftkv top"),
    "Local cluster options": tuple(row.path for row in programs()[-1].all() if row.path.startswith("raftkv local ")),
}
"""Related commands, by the title of the section that lists the options that two or more of them have."""


def page() -> str:
    """Return the text of docs/reference/commands.md."""
    commands = (line for program in programs() for line in _program(program))
    return "\n".join([_HEAD, *_contents(), *commands, *_families(), *_shells()])


def _contents() -> Iterator[str]:
    for program in programs():
        links = ",\n  ".join(_link(row.path, row.path.partition(" ")[2]) for row in _sections(program)[1:])
        yield f"- {_link(program.path)}: {links}"
    yield from (f"- {_link(title)}" for title in (*_FAMILIES, "Interactive shell"))
    yield ""


def _sections(program: CommandRow) -> list[CommandRow]:
    """Return `program` and its commands, without those such as `raftkv kv put` that belong to another program."""
    return [row for row in program.all() if row.path.split()[0] == program.path]


def _program(program: CommandRow) -> Iterator[str]:
    for row in _sections(program):
        yield from (f"{'##' if row is program else '###'} {row.path}", "", "```", row.text, "```", "")
        if row.path in ("raftkv kv", "raftkv ctl"):
            continue
        family = next((title for title, paths in _FAMILIES.items() if row.path in paths), "")
        elsewhere = [*_shared(family), *(() if row is program else program.options)]
        yield from _table([option for option in _options(row) if option not in elsewhere])
        if family:
            yield from (f"See also the {_link(family, family.lower())}.", "")


def _options(row: CommandRow) -> list[OptionRow]:
    return [option for option in row.options if "--help" not in option.names]


def _shared(family: str) -> dict[OptionRow, tuple[str, ...]]:
    """Return the options that several commands of a family have, each with the paths of those commands."""
    owners: dict[OptionRow, tuple[str, ...]] = {}
    for row in (row for program in programs() for row in _sections(program) if row.path in _FAMILIES.get(family, ())):
        for option in _options(row):
            owners[option] = (*owners.get(option, ()), row.path)
    return {option: paths for option, paths in owners.items() if len(paths) > 1}


def _families() -> Iterator[str]:
    for family in _FAMILIES:
        yield from (f"## {family}", "")
        shared = _shared(family)
        for paths in sorted(dict.fromkeys(shared.values()), key=len, reverse=True):
            *others, last = (f"`{path}`" for path in paths)
            yield from (f"Options of {', '.join(others)} and {last}:", "")
            yield from _table([option for option in shared if shared[option] == paths])


def _table(options: list[OptionRow]) -> Iterator[str]:
    if options:
        yield from ("| Option | Environment variable | Default | Description |", "|---|---|---|---|")
        for option in options:
            variable = f"`{option.variable}`" if option.variable else ""
            yield f"| `{_cell(option.usage)}` | {variable} | {_cell(option.default)} | {_cell(option.help)} |"
        yield ""


def _shells() -> Iterator[str]:
    yield from (
        "## Interactive shell",
        "",
        "On a terminal, `raftkv-kv` and `raftkv-ctl` start an interactive shell if no COMMAND is given. The shell",
        "adds the following commands. `\\e` is available only in `raftkv-kv`.",
        "",
    )
    for row in shell_rows():
        yield from ("```", row.text, "```", "")
    yield from ("```", SHELL_HELP, "```", "")


def _link(title: str, text: str = "") -> str:
    return f"[{text or title}](#{title.lower().replace(' ', '-')})"


def _cell(text: str) -> str:
    """Return `text` as a cell of a Markdown table."""
    return " ".join(text.split()).replace("|", "\\|")


if __name__ == "__main__":
    sys.stdout.write(page())
