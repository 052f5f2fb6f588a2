"""Finds slips: input that is valid, but probably comes from an unset variable or was meant for a Unix shell.

Existing scripts may rely on such input, so it runs with a warning that names the explicit form. The interactive shell
asks first, and the setting `protected` refuses the worst kinds. This module never contacts a server.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from raftkv.cli.command_table import Call
from raftkv.cli.exit_codes import UsageError
from raftkv.cli.output.printers import note
from raftkv.cli.words import show_word, show_words
from raftkv.client.settings import CONTEXT_VARIABLE, SettingsFile, context_name

_SHELL_LIKE = re.compile(rb";|&&|\|\||\$[({]|\A[<|&$`]|[|&\\]\Z")
"""Shell syntax that the parser accepts as a key. It refuses `words.SHELL_SYNTAX` on every cluster."""


class Slip(NamedTuple):
    """`text` says what the input means, and how to write that explicitly."""

    text: str
    is_refused_if_protected: bool = False


def check_call(call: Call, *, is_protected: bool, on_a_line: bool) -> list[str]:
    """Return the warnings about a call. Raise UsageError if a protected cluster refuses it."""
    return [_checked(slip, is_protected) for slip in _in_call(call, on_a_line)]


def check_selection(given: Mapping[str, Any], environment: Mapping[str, str], config: SettingsFile) -> list[str]:
    """Like `check_call`, for the `given` options and the variables that select the cluster."""
    overridden = config.contexts.get(environment.get(CONTEXT_VARIABLE, ""), {})
    is_protected = any(table.get("protected") for table in (config.client, overridden))
    return [_checked(slip, is_protected) for slip in _in_selection(given, environment, config)]


def warn(where: str, warnings: list[str]) -> None:
    for text in warnings:
        note(f"{where}: warning: {text}")


def _checked(slip: Slip, is_protected: bool) -> str:
    if is_protected and slip.is_refused_if_protected:
        raise UsageError(f"refused, because the cluster is protected: {slip.text}")
    return slip.text


def _in_call(call: Call, on_a_line: bool) -> Iterator[Slip]:
    command, options = call.command, call.options
    if command.is_destructive and on_a_line:  # on a command line, the user's shell has removed the quotes
        bare = (word for word, is_quoted in zip(call.words, call.quoted, strict=True) if not is_quoted)
        if syntax := next(filter(_SHELL_LIKE.search, bare), None):
            effect = f"{show_word(syntax)} is not shell syntax here, so the keys to delete are {show_words(call.words)}"
            yield Slip(f"{effect}; quote it if it is a key, or write one command per line", True)
    if command.is_destructive and options.get("prefix") == b"" and not options.get("from") and "to" not in options:
        yield Slip("an empty --prefix deletes all keys; the explicit form is `Delete --all`", True)
    if command.name == "Undo" and options.get("prefix") == b"" and not options.get("dry_run"):
        yield Slip("an empty --prefix undoes the changes of all keys; the explicit form is `Undo --all`", True)
    if command.writes and not options.get("dry_run") and not options.get("check"):
        for option in command.options:
            if option.if_empty and options.get(option.key) == b"":
                yield Slip(f"an empty {option.names[-1]} {option.if_empty}")
            if option.key in call.repeated:
                yield Slip(f"only the last {option.names[-1]} is used; specify it once per command")


def _in_selection(given: Mapping[str, Any], environment: Mapping[str, str], config: SettingsFile) -> Iterator[Slip]:
    effect = "selects the default cluster; the explicit form is to"
    if given.get("context") == "":
        effect = "selects no context; the explicit form is to" if given.get("controllers") else effect
        yield Slip(f"an empty --context {effect} omit it, and to unset {CONTEXT_VARIABLE}", True)
    elif not given.get("controllers") and not context_name(given, environment):
        if environment.get(CONTEXT_VARIABLE) == "" and config.contexts:
            yield Slip(f"an empty {CONTEXT_VARIABLE} {effect} unset it", True)
        if environment.get("RAFTKV_CONTROLLERS") == "" and given.get("yes"):  # no question will name the cluster
            yield Slip(f"an empty RAFTKV_CONTROLLERS {effect} unset it")
