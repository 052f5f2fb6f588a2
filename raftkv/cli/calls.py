"""Executes a parsed command. One-shot commands, scripts and the shell share this code.

`with_values` reads values from files or standard input. `run_call` checks that the command is allowed in the current
transaction state, and runs its handler.
"""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING

from msgspec.structs import replace

from raftkv.cli.command_table import Call, InTransaction
from raftkv.cli.commands.data.key_hints import hint_at_absent_key
from raftkv.cli.exit_codes import UsageError
from raftkv.cli.output.results import Missing, Result
from raftkv.cli.words import show_word

if TYPE_CHECKING:
    from raftkv.cli.session import Session


async def run_call(session: Session, call: Call) -> Result:
    """Run the handler of a command. Raises its errors, and UsageError if the command isn't allowed here.

    The command table allows some commands only inside a transaction, and others only outside.
    """
    name, place = call.command.name, call.command.in_transaction
    if session.in_transaction and place is InTransaction.REFUSED:
        raise UsageError(f"{name} is not allowed inside a transaction; Commit or Abort it first")
    if not session.in_transaction and place is InTransaction.NEEDED:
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
    """Return the call with each value `-` replaced by standard input, and each value `@FILE` by the file's content.

    `@@…` stands for a value that begins with @. On a line of a script or the shell a bare `-` is an error, because
    standard input is where the line came from; in quotes it is a dash. Raises UsageError.
    """
    arguments = call.command.arguments[: len(call.words)]
    if not any(argument.is_value for argument in arguments):
        return call
    words = list(call.words)
    from_stdin = [i for i, argument in enumerate(arguments) if argument.is_value and words[i] == b"-"]
    for position, argument in enumerate(arguments):
        if argument.is_value:
            words[position] = _value(words[position])
    if on_a_line and any(not call.quoted[i] for i in from_stdin):
        raise UsageError(
            f"{call.command.name}: the value - can't read standard input in a script or the shell; "
            'write "-" in quotes for a literal dash'
        )
    if from_stdin and not on_a_line:
        if len(from_stdin) > 1:
            raise UsageError(f"{call.command.name}: only one value can be read from standard input")
        if sys.stdin is None:
            raise UsageError(f"{call.command.name}: can't read the value -: standard input is closed")
        words[from_stdin[0]] = sys.stdin.buffer.read(_value_bytes_max() + 1)  # one more than allowed, as for a file
    return replace(call, words=tuple(words))


def _value(word: bytes) -> bytes:
    if word.startswith(b"@@"):
        return word[1:]
    if not word.startswith(b"@"):
        return word
    from pathlib import Path

    name = word[1:]
    try:
        path = os.fsdecode(name)  # no Unix shell expands a ~ after the @
        with Path(path if os.path.lexists(path) else os.path.expanduser(path)).open("rb") as file:  # noqa: PTH111
            return file.read(_value_bytes_max() + 1)  # one more than allowed: the refusal is the SDK's
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else str(error)
        shown = show_word(name)
        raise UsageError(f"can't read the value from file {shown}: {reason}; write @@ for a literal @") from None


def _value_bytes_max() -> int:
    """Return the size in bytes of the largest value that the servers accept."""
    from raftkv.protocol.limits import VALUE_BYTES_MAX

    return VALUE_BYTES_MAX
