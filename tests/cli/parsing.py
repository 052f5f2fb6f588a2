"""Parses a line of `raftkv-kv` without running it."""

from __future__ import annotations

from collections.abc import Mapping

from raftkv.cli.interpreter.command_table import CommandTable
from raftkv.cli.interpreter.parsing import Parsed, parse
from raftkv.cli.interpreter.programs import command_table
from raftkv.cli.interpreter.words import split_words

KV = command_table("raftkv-kv")


def parse_line(
    line: str, table: CommandTable = KV, *, on_a_line: bool = False, environment: Mapping[str, str] | None = None
) -> Parsed:
    return parse(table, split_words(line.encode()), environment=environment or {}, on_a_line=on_a_line)
