"""The help of `raftkv-kv` and `raftkv-ctl`, generated from the command table and wrapped to the terminal.

Nothing here prints. The module is imported only when help is requested, so that one-shot commands start fast.
"""

from __future__ import annotations

import re
import shutil
import textwrap
from collections.abc import Iterable, Iterator, Sequence

from raftkv.cli.interpreter.command_table import AnyOption, Command, CommandTable

COLUMNS_MIN, COLUMNS_MAX = 40, 80
TEXT_COLUMNS_MIN = 30
"""If the second column of a list would be narrower than this, each description goes below its term."""
OPTION_COLUMNS_MAX = 20
"""A longer option gets its own line, so that it doesn't squeeze the descriptions of the others."""
SYNOPSIS_COLUMNS_MAX = 28
"""A longer synopsis widens the first column of its own topic only."""


def help_text(table: CommandTable, command: Command | None = None) -> str:
    """Return the help on `command`, or on the whole program if that is None."""
    if command is not None:
        usage, *about = about_lines(command, reflow=True)
        options = (*command.options, *(option for option in table.options if not option.program_only))
        return "\n".join([*_wrap(usage, "", "    "), *_paragraphs(about), "", *_options(options)])
    head = _paragraphs(program_lines(table, reflow=True))
    foot = f"`{table.program} help COMMAND` shows the options and examples of a command."
    return "\n".join([*head, "", overview(table.commands, foot), "", *_options(table.options)])


def overview(commands: Sequence[Command], foot: str) -> str:
    """Return one row for each command, without its options, grouped by topic. The text `foot` follows."""
    width = max(len(command.synopsis) for command in commands if len(command.synopsis) <= SYNOPSIS_COLUMNS_MAX)
    lines: list[str] = []
    for topic in dict.fromkeys(command.topic for command in commands):
        rows = [(command.synopsis, command.summary) for command in commands if command.topic == topic]
        lines += [f"{topic}:", *_two_columns(rows, max(width, *(len(synopsis) for synopsis, _ in rows)))]
    return "\n".join([*lines, "", *_paragraphs(foot.splitlines())])


def program_lines(table: CommandTable, *, reflow: bool = False) -> list[str]:
    """Return the usage, description and examples of a program. The lines aren't wrapped."""
    about = _reflow(table.about) if reflow else table.about
    return [f"{table.program} [OPTIONS] [COMMAND ARG…]", "", *about.splitlines(), *_examples(table.examples)]


def about_lines(command: Command, *, reflow: bool = False) -> list[str]:
    """Return the usage, summary, examples and details of a command, in that order. The lines aren't wrapped."""
    lines = [command.usage, "", command.summary, *_examples(command.examples)]
    if command.details:
        lines += ["", *(_reflow(command.details) if reflow else command.details).splitlines()]
    if command.danger:
        lines += ["", f"Danger: {command.danger}"]
    return lines


def _examples(examples: Sequence[str]) -> list[str]:
    return ["", "Examples:", *(f"  {example}" for example in examples)] if examples else []


def _options(options: Sequence[AnyOption]) -> Iterator[str]:
    rows = []
    for option in options:
        default = f"; default: {option.default}" if option.default else ""
        variable = f" [{option.environment}]" if option.variable else ""
        rows.append((option.usage, f"{option.help}{default}{variable}"))
    yield from _wrap("Options (environment variables in brackets):")
    yield from _two_columns(rows, max((len(term) for term, _ in rows if len(term) <= OPTION_COLUMNS_MAX), default=0))


def _two_columns(rows: Iterable[tuple[str, str]], width: int) -> Iterator[str]:
    """Yield terms and their descriptions. A term that is longer than `width` gets its own line."""
    if _columns() - (width + 4) < TEXT_COLUMNS_MIN:
        width = 2
    indent = " " * (width + 4)
    for term, text in rows:
        if len(term) > width:
            yield from _wrap(term, "  ", "    ")
            yield from _wrap(text, indent, indent)
        else:
            yield from _wrap(text, f"  {term:<{width}}  ", indent)


def _reflow(text: str) -> str:
    """Join the lines that were broken in the middle of a sentence."""
    return re.sub(r"(?<![.:\n])\n(?!\n)", " ", text)


def _paragraphs(lines: Iterable[str]) -> Iterator[str]:
    for line in lines:
        indent = line[: len(line) - len(line.lstrip())]
        yield from _wrap(line.lstrip(), indent, indent) or [""]


def _wrap(text: str, first: str = "", rest: str = "") -> list[str]:
    """Wrap `text`, prefixing the first line with `first` and the others with `rest`. `[--limit N]` stays whole."""
    glued = re.sub(r"(\[--[a-z-]+|\[--|(?<=\[-- )COMMAND) ", "\\1\N{NO-BREAK SPACE}", text)
    lines = textwrap.wrap(glued, _columns(), initial_indent=first, subsequent_indent=rest, break_on_hyphens=False)
    return [line.replace("\N{NO-BREAK SPACE}", " ") for line in lines]


def _columns() -> int:
    """Return the width of the help: that of the terminal, within limits, and 80 in a pipe."""
    return max(COLUMNS_MIN, min(shutil.get_terminal_size().columns, COLUMNS_MAX))
