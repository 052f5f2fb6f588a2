"""How Backup, Restore and `raftkv salvage` report errors and interrupts."""

from __future__ import annotations

import errno
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING

from raftkv.backup.errors import BackupError
from raftkv.cli.exit_codes import ExitCode, LocalFailure, describe, exit_code_of
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.interpreter.denials import for_command
from raftkv.protocol.errors import OutcomeUnknown, RaftKVError
from raftkv.storage.errors import StorageError

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session

Advise = Callable[[str], None]
"""Sets the advice for any later failure: the state that the command leaves, and how to continue. "" clears it."""


@contextmanager
def errors_with_advice(session: Session, call: Call, where: str) -> Iterator[Advise]:
    """Turn an error in the block into a one-line message. It ends with the latest advice, as does that of Ctrl-C.

    `where` names the block's destination, for errors that name no file.
    """
    advice = ""

    def advise(text: str) -> None:
        nonlocal advice
        advice = text

    try:
        with session.on_interrupt(lambda: advice), termination_as_interrupt() if session.one_shot else nullcontext():
            yield advise
    except (BackupError, StorageError, OSError, RaftKVError) as error:
        text, code = str(error), exit_code_of(error)
        if isinstance(error, OutcomeUnknown):  # every request is safe to repeat
            text, code = f"no response to the {error.request}", ExitCode.UNAVAILABLE
        elif isinstance(error, RaftKVError):
            text = describe(
                for_command(call, error), controllers=session.settings.controllers, command=call.command.name
            )
        elif isinstance(error, OSError) and error.strerror:
            text = os_error_text(error, where)
        raise LocalFailure(f"{call}: {'; '.join(filter(None, (text, advice)))}", code) from None


@contextmanager
def termination_as_interrupt() -> Iterator[None]:
    """Treat SIGTERM and SIGHUP as Ctrl-C during the block, so that groups resume and temporary files are deleted."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGHUP)}
    for number, handler in handlers.items():
        if number == signal.SIGTERM or handler is not signal.SIG_IGN:  # nohup
            signal.signal(number, lambda *_: signal.raise_signal(signal.SIGINT))
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


def os_error_text(error: OSError, where: str) -> str:
    """Describe a file system error. `where` is named if the error names no file."""
    advice = ": free some disk space" if error.errno in (errno.ENOSPC, errno.EDQUOT) else ""
    return f"{error.filename or where}: {error.strerror or error}{advice}"
