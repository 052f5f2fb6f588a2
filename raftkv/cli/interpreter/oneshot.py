"""Runs a one-shot command, such as `raftkv-kv get k`. Scripts and the shell reuse parts of this module.

Startup must be fast, so it must not import prompt_toolkit, rich or any server code.
"""

from __future__ import annotations

import asyncio

from raftkv.cli.exit_codes import ExitCode, LocalFailure, ProgramFailed, UsageError, describe, exit_code_of
from raftkv.cli.interpreter.calls import run_call
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.interpreter.options import OUTPUT, SNAPSHOT
from raftkv.cli.interpreter.session import Session
from raftkv.cli.output.printers import OutputClosed, OutputFailed, Printer, note
from raftkv.cli.output.results import Done, Result

NOT_WRITTEN, UNKNOWN = "nothing was written", "outcome unknown"


class LeaveShell(Exception):
    """Raised by the command `exit`, so that the shell or the script reads no further command."""


class Unreported(LocalFailure):
    """A write is done, but its result can't be printed. The user should check the data before repeating it."""


async def execute(session: Session, printer: Printer, call: Call) -> ExitCode:
    """Run one call and show its result. Raises what the SDK raises, UsageError and LeaveShell."""
    return await show(session, printer, call, await run_call(session, call))


async def show(session: Session, printer: Printer, call: Call, result: Result) -> ExitCode:
    """Print the result of a call. Raises OutputClosed, LocalFailure, and Unreported after a write."""
    try:
        return await printer.show(result, call.forms, call.get(OUTPUT), may_block=not call.get(SNAPSHOT))
    except (OutputClosed, OutputFailed) as error:
        if not isinstance(result, Done) or not call.command.writes or session.in_transaction:
            raise
        reason = str(error) or "standard output was closed by its reader"
        raise Unreported(f"{call}: the command succeeded, but {reason}", ExitCode.OUTCOME_UNKNOWN) from None


async def run_one(session: Session, printer: Printer, call: Call) -> int:
    """Run the command that was given on the command line, and return the exit code.

    An error is printed as one line. Raises OutputClosed.
    """
    program = session.settings.program
    session.one_shot = True
    try:
        code = await execute(session, printer, call)
        is_one_key = len(call.words) == 1 and call.command.arguments[0].name == "KEY"
        if code is ExitCode.NOT_FOUND and is_one_key and printer.output != "json" and printer.stream.isatty():
            note(f"{program}: {call}: key not found")
        return code
    except LeaveShell:
        return ExitCode.DONE
    except ProgramFailed as error:
        return error.exit_code
    except OutputClosed:
        raise
    except asyncio.CancelledError:
        note(f"{program}: {interrupted(session, call)}")
        raise
    except Exception as error:
        note(f"{program}: {error_message(session, call, error)}")
        return exit_code_of(error)
    finally:
        await session.close()


def error_message(session: Session, call: Call | None, error: Exception) -> str:
    """Return the one-line message for an error: which command failed, why, and what to do next.

    `call` is None if the error is about a line that is not a command.
    """
    from raftkv.cli.interpreter.denials import for_command

    command = "" if call is None else call.command.name
    reported = error if call is None else for_command(call, error)
    text = describe(reported, controllers=session.settings.controllers, command=command)
    if command == "Commit" and not isinstance(error, UsageError | LocalFailure):
        text = _outcome_first(error, text)
    return text if call is None or text.startswith(command) else f"{call}: {text}"


def _outcome_first(error: Exception, text: str) -> str:
    """Return the `text` of a commit's error so that it begins with whether anything was written."""
    from raftkv.protocol.errors import RaftKVError

    if isinstance(error, RaftKVError) and error.definite and exit_code_of(error) is not ExitCode.OUTCOME_UNKNOWN:
        return f"{NOT_WRITTEN}: {text.replace(f'; {NOT_WRITTEN}', '')}"
    return f"{UNKNOWN}: {text.removeprefix(f'{UNKNOWN}: ')}"


def interrupted(session: Session, call: Call) -> str:
    """Return the message for a command that Ctrl-C has interrupted.

    It says whether the command may still have an effect, and how to continue.
    """
    if advice := session.take_interrupt_advice():
        return f"{call}: interrupted; {advice}"
    if call.command.writes and session.unsettled_at_interrupt:
        if call.command.name == "Commit":
            txid = session.unsettled_at_interrupt[0].split()[-1]
            settle = f"run `Txn resolve {txid}` to determine the outcome"
            return f"{call}: {UNKNOWN}: interrupted; the transaction may have committed or may still commit; {settle}"
        return f"{call}: interrupted; the write may have been applied, or may still be; read before retrying"
    if call.command.name == "Commit":
        return f"{call}: {NOT_WRITTEN}: interrupted; the transaction was aborted"
    return f"{call}: interrupted; nothing was changed"
