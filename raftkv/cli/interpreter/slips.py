"""Refuses slips: input that has a meaning, but probably comes from an unset variable or was meant for a Unix shell.

`delete --prefix "$P"` would delete every key if P is unset, and the line `delete draft; get final` would delete
`final`. Each refusal names an explicit form, which can't be typed by accident. This module never contacts a server.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.databases import PRINTED_PREFIX
from raftkv.cli.interpreter.options import AFTER
from raftkv.cli.interpreter.words import LIKE_SHELL_SYNTAX, SHELL_SYNTAX, Word, show_word

if TYPE_CHECKING:
    from raftkv.cli.interpreter.command_table import Call, Command

_MEANINGS = {
    b"#": "# starts a comment only at the beginning of a line",
    b">": "> does not redirect output here",
    b"|": "| is not a pipe in a script",
    b"||": "|| does not join commands here",
}


def refuse_shell_syntax(command: Command, arguments: Iterable[Word]) -> None:
    """Raise UsageError if an unquoted argument on a line looks like the syntax of a Unix shell."""
    for data in (word.data for word in arguments if not word.quoted):
        if syntax := SHELL_SYNTAX.match(data):
            meaning = _MEANINGS[syntax[0].lstrip(b"&0123456789")]
        elif LIKE_SHELL_SYNTAX.search(data):
            meaning = "a line holds one command, and no Unix shell interprets it"
        else:
            continue
        raise UsageError(f"{command.name}: {meaning}; if {show_word(data)} is a key, quote it; nothing was changed")


def refuse_semicolon(command: Command, last: Word) -> None:
    """Raise UsageError if a line ends as an SQL statement does. The semicolon would become part of a key or value."""
    if last.data.endswith(b";") and not last.quoted:
        advice = f"if it is part of {show_word(last.data)}, quote that"
        raise UsageError(f"{command.name}: a command takes no final semicolon; {advice}")


def refuse_slips(call: Call) -> None:
    """Raise UsageError for an empty value that would widen or redirect a write, and for a misspelled database."""
    for problem in _slips(call):
        raise UsageError(f"{call.command.name}: {problem}")


def _slips(call: Call) -> Iterator[str]:
    command = call.command
    for position, (argument, word) in enumerate(call.arguments()):
        if argument.if_empty and not word:
            yield f"an empty {argument.name} would {argument.if_empty}"
        is_key = argument.completes == "keys" or argument.name == "PREFIX"
        if is_key and word.startswith(PRINTED_PREFIX) and not call.is_literal(position):
            whole = "--all " if "--all" in argument.if_empty else '"" ' if argument.required else ""
            yield f"{_printed_database(word, whole)}; if these characters are meant, put -- before them"
    for option in command.options:
        for value in call.values_of(option):
            name = option.names[-1]
            if option.if_empty and command.writes and not value:
                yield f"an empty {name} would {option.if_empty}"
            is_key = option.completes == "keys" and option.key != AFTER.key  # which takes a key as it was printed
            if is_key and value.startswith(PRINTED_PREFIX):
                yield _printed_database(value, "--all " if "--all" in option.if_empty else "", f"{name} ")


def _printed_database(key: bytes, whole: str, option: str = "") -> str:
    """`whole` is what selects a whole database, together with --db."""
    number, _, rest = key.removeprefix(PRINTED_PREFIX).partition(b":")
    fix = f"{f'{option}{show_word(rest)} ' if rest else whole}--db {number.decode() if number.isdigit() else 'N'}"
    return f"escapes such as \\xff are not decoded here, so this is not a key of a Redis database; write {fix} instead"
