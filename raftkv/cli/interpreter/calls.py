"""Executes a parsed command. One-shot commands, scripts and the shell share this code.

`with_values` reads values from files or standard input. `run_call` checks that the command is allowed in the current
transaction state, and runs its handler.
"""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING

from msgspec.structs import replace

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.command_table import VALUE_FILE, Call, InTransaction
from raftkv.cli.interpreter.options import IF_VERSION, KEEP_TTL
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.kv.key_hints import hint_at_absent_key
from raftkv.cli.output.results import Missing, Result

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session


async def run_call(session: Session, call: Call) -> Result:
    """Run the handler of a command. Raises its errors, and UsageError if the command isn't allowed here.

    The command table allows some commands only inside a transaction, and others only outside.
    """
    name, rule = call.command.name, call.command.in_transaction
    if session.in_transaction and rule is InTransaction.REFUSED:
        raise UsageError(f"{name} is not allowed inside a transaction; Commit or Abort it first")
    if not session.in_transaction and rule is InTransaction.NEEDED:
        where = "; one-shot commands can't use one" if session.one_shot else "; Begin opens one"
        raise UsageError(f"{name}: no transaction is open{where}")
    if name == "Abort" and session.transaction_failure is None:
        session.drafts.clear()
    try:
        result = await call.command.run(session, call)
        if name == "Commit":
            session.drafts.clear()
    finally:
        if not session.in_transaction:
            session.keep_drafts()
    if isinstance(result, Missing):
        hint_at_absent_key(session.settings.program, result.key)
    return result


def with_values(call: Call, *, on_a_line: bool) -> Call:
    """Return the call with the values that it takes from files or from standard input. Raises UsageError.

    Text must never name a file by accident. A line of a script or the shell shows which words are quoted, so an
    unquoted `@FILE` reads a file there. On the command line the quotes are gone, so only `--file` does.
    """
    if not any(argument.is_value for argument in call.command.arguments):
        return call
    _refuse_former_forms(call, on_a_line)
    name, words, path = call.command.name, list(call.words), call.get(VALUE_FILE)
    special = [
        position
        for position, (argument, _) in enumerate(call.arguments())
        if argument.is_value and not call.is_literal(position) and not call.quoted[position]
    ]
    from_stdin = [position for position in special if words[position] == b"-"]
    for position in special:
        if words[position].startswith(b"@"):
            words[position] = _at_value(call, position, on_a_line)
    if path is not None:
        from_stdin += [len(words)] * (path == "-")
        words.append(b"" if path == "-" else _read_file(path))
    if from_stdin and on_a_line:
        raise UsageError(
            f"{name}: the value - can't read standard input in a script or the shell; "
            'write "-" in quotes for a literal dash'
        )
    if from_stdin:
        if len(from_stdin) > 1:
            raise UsageError(f"{name}: only one value can be read from standard input")
        if sys.stdin is None:
            raise UsageError(f"{name}: can't read the value -: standard input is closed")
        words[from_stdin[0]] = sys.stdin.buffer.read(_value_bytes_max() + 1)  # one more than allowed, as for a file
    return replace(call, words=tuple(words), quoted=(*call.quoted, *[True] * (path is not None)))


def _refuse_former_forms(call: Call, on_a_line: bool) -> None:
    """Raise UsageError for two forms that the manual of 0.6.0 recommended. Taken literally, they corrupt values."""
    for position, (argument, word) in enumerate(call.arguments()):
        if argument.is_value and word.startswith(b"@@") and call.quoted[position] and not call.is_literal(position):
            raise UsageError(
                f"{call.command.name}: a quoted value is literal, so write one @ instead of @@; if both are meant, "
                "put -- before the value"
            )
    value, is_update = call.words[-1], IF_VERSION in call.options and call.get(KEEP_TTL) and len(call.words) > 1
    if is_update and not on_a_line and call.literal and value[:2] == b"@/" and os.path.isfile(value[1:]):  # noqa: PTH113
        raise UsageError(
            f"{call.command.name}: after --, @FILE doesn't read a file; write --file PATH before the --, or pass the "
            "text itself on standard input, with --file -"
        )


def _at_value(call: Call, position: int, on_a_line: bool) -> bytes:
    word = call.words[position]
    if on_a_line:
        return word[1:] if word.startswith(b"@@") else _read_file(os.fsdecode(word[1:]), "; quote a literal @ value")
    literal = "pass it on standard input, as -" if call.command.takes_program else "put -- before the value"
    is_last = position == len(call.command.arguments) - 1  # --file stands only for that one
    file = "use --file PATH" if is_last else "write - and redirect standard input"
    raise UsageError(
        f"{call.command.name}: a value that begins with @ is ambiguous; to read a file, {file}; "
        f"to store the text itself, {literal}"
    )


def _read_file(path: str, advice: str = "") -> bytes:
    from pathlib import Path

    try:
        with Path(path if os.path.lexists(path) else os.path.expanduser(path)).open("rb") as file:  # noqa: PTH111
            return file.read(_value_bytes_max() + 1)  # one more than allowed: the refusal is the SDK's
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else str(error)
        raise UsageError(f"can't read the value from file {show_word(os.fsencode(path))}: {reason}{advice}") from None


def _value_bytes_max() -> int:
    """Return the size in bytes of the largest value that the servers accept."""
    from raftkv.protocol.limits import VALUE_BYTES_MAX

    return VALUE_BYTES_MAX
