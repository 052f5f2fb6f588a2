"""Builds the commands that messages suggest, so that they work when they are pasted, and on the same cluster."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from raftkv.cli.interpreter.databases import PRINTED_PREFIX
from raftkv.cli.output.forms import as_typed
from raftkv.cli.output.printers import note

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session


def command_line(
    session: Session, program: str, name: str, arguments: Sequence[str | bytes], *options: str | bytes
) -> str:
    """Return a command for the session's own shell if possible, and otherwise for a Unix shell. `bytes` are data."""
    words = [name, *arguments, *options]
    is_own_shell = session.is_interactive and program == session.settings.program
    special = (PRINTED_PREFIX,) if is_own_shell else (PRINTED_PREFIX, b"-")
    if any(word.startswith(special) or word.endswith(b"*") for word in map(os.fsencode, arguments)):
        words = [name, *options, "--", *arguments]
    if is_own_shell:
        return " ".join(as_typed(word) if isinstance(word, bytes) else word for word in words)
    return " ".join(map(_quoted, (program, *session.settings.selection, *words)))


def _quoted(word: str | bytes) -> str:
    """Quote a word for a Unix shell. Unprintable bytes need `$'…'`, as in bash and zsh."""
    data = os.fsencode(word)
    if (text := data.decode("utf-8", "surrogateescape")).isprintable():
        return shlex.quote(text)
    return "$'" + "".join(chr(byte) if bytes([byte]).isalnum() else f"\\x{byte:02x}" for byte in data) + "'"


def suggest(session: Session, text: str, *commands: str) -> None:
    """Print a notice, and commands below it. They are never wrapped, because a line end would break them."""
    note(f"{session.settings.program}: {text}")
    with suppress(OSError, ValueError):
        for command in commands if sys.stderr is not None else ():
            print(f"  {command}\n", end="", file=sys.stderr, flush=True)
