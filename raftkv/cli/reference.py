"""Generates the command reference from the catalogue: `python -m raftkv.cli.reference > docs/reference/commands.md`.

A test fails if the page is out of date.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator

from raftkv.cli.catalogue import CommandRow, OptionRow, programs, shell_rows
from raftkv.cli.exit_codes import EXIT_CODE_HELP
from raftkv.cli.shell.backslash import SHELL_HELP

_HEAD = """\
# Command reference

This page is generated from the programs' help by `python -m raftkv.cli.reference > docs/reference/commands.md`; don't
edit it. For an introduction, see the [README](../../README.md).

An option can be set on the command line or with the environment variable listed beside it. Most options can also be set
in the configuration file. The command line overrides the environment, and the environment overrides the file.
"""


def page() -> str:
    """Return the text of docs/reference/commands.md."""
    return "\n".join(
        [_HEAD, *_contents(), *(line for program in programs() for line in _program(program)), *_shells(), *_codes()]
    )


def _contents() -> Iterator[str]:
    for program in programs():
        commands = [row for row in program.all() if row is not program and _has_section(program, row)]
        links = ",\n  ".join(f"[{row.path.removeprefix(program.path + ' ')}](#{_anchor(row)})" for row in commands)
        yield f"- [{program.path}](#{_anchor(program)}): {links}"
    yield "- [Interactive shell](#interactive-shell)"
    yield "- [Exit codes](#exit-codes)"
    yield ""


def _has_section(program: CommandRow, row: CommandRow) -> bool:
    """Return whether the page describes a command in the part on `program`.

    `raftkv kv put` isn't described below `raftkv`, because it is the same as `raftkv-kv put`.
    """
    return row.path.split()[0] == program.path


def _program(program: CommandRow) -> Iterator[str]:
    for row in program.all():
        if not _has_section(program, row):
            continue
        yield f"{'##' if row is program else '###'} {row.path}"
        yield ""
        yield from ("```", row.text, "```", "")
        if row.path in ("raftkv kv", "raftkv ctl"):
            continue
        common = program.options if row is not program else ()
        own = [option for option in row.options if option not in common]
        yield from _options(own, shared=bool(common) and program.path != "raftkv")


def _options(options: list[OptionRow], *, shared: bool) -> Iterator[str]:
    if options:
        yield from ("| Option | Environment variable | Default | Description |", "|---|---|---|---|")
        for option in options:
            variable = f"`{option.variable}`" if option.variable else ""
            yield f"| `{_cell(option.usage)}` | {variable} | {_cell(option.default)} | {_cell(option.help)} |"
        yield ""
    if shared:
        yield "The program's global options also apply (in a script or the shell, only `-o` and `--timeout`)."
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


def _codes() -> Iterator[str]:
    yield from ("## Exit codes", "", "| Code | Meaning |", "|---|---|")
    for code, text in EXIT_CODE_HELP.items():
        yield f"| {int(code)} | {text} |"
    yield ""


def _anchor(row: CommandRow) -> str:
    return row.path.replace(" ", "-")


def _cell(text: str) -> str:
    """Return `text` as a cell of a Markdown table."""
    return " ".join(text.split()).replace("|", "\\|")


if __name__ == "__main__":
    sys.stdout.write(page())
