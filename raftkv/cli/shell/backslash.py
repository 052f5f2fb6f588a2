"""The commands that exist only in the shell: backslash commands such as `\\timing`, Clear and History.

They are ordinary entries of the command table, so completion, highlighting, hints and help also work for them.
"""

from __future__ import annotations

import asyncio
import os
import stat
import sys
import time
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from msgspec.structs import replace

from raftkv.cli.exit_codes import LocalFailure, UsageError, one_line
from raftkv.cli.interpreter.command_table import Argument, Call, Command, CommandTable, InTransaction, parse_count
from raftkv.cli.interpreter.help import help_text, overview
from raftkv.cli.interpreter.oneshot import error_message
from raftkv.cli.interpreter.words import WordError, show_word
from raftkv.cli.kv.editing import EDIT, edit_value
from raftkv.cli.output.folding import folded
from raftkv.cli.output.forms import TEXT, as_typed, width_of
from raftkv.cli.output.printers import note, without_secrets
from raftkv.cli.output.results import Nothing, Result, Text
from raftkv.cli.settings.credentials import context_session
from raftkv.cli.shell.state import ShellState
from raftkv.cli.tools.local.stopped import refuse_if_stopped
from raftkv.client.settings import OUTPUTS, parse_seconds

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session

WATCH_S_DEFAULT = 2.0
HISTORY_LINES_DEFAULT = 20
SHELL_TOPIC = "Shell"
CONNECT = "\\c"

SHELL_HELP = r"""On any line:
  COMMAND | SHELL COMMAND  pipe the output to a shell command
  "two                     an open quote continues on the next line
  words"
Keys:
  Tab            complete commands, options, keys (level by level), groups, files
  Right          accept the dimmed suggestion from the history
  Ctrl-R         search the history; Up and Down browse it
  Ctrl-X Ctrl-E  edit the line in $EDITOR
  Ctrl-C         cancel the request, or clear the line
  Ctrl-D         exit
Output that is larger than the screen goes through $PAGER.
Lines that begin with a space are not kept in the history."""


class Interpreter(Protocol):
    """The part of the shell that its own commands use: its commands, and how it parses and runs them."""

    table: CommandTable
    first_session: Session

    async def switch_to(self, session: Session) -> None: ...
    def parse_line(self, line: str) -> tuple[Call | None, str | None]: ...
    async def execute(self, call: Call, shell_command: str | None, *, paged: bool) -> None: ...
    async def run_script(self, descriptor: int) -> int: ...
    def clear_screen(self) -> None: ...
    def history(self) -> list[str]: ...


def is_own(command: Command) -> bool:
    """Whether a command exists only in the shell."""
    return command.topic == SHELL_TOPIC


def with_backslash_commands(table: CommandTable, state: ShellState, interpreter: Interpreter) -> CommandTable:
    """Return the program's command table, extended with the shell's own commands, such as `\\timing`.

    `help COMMAND` then explains these, too.
    """
    own: tuple[Command, ...] = (
        Command(
            "\\timing",
            "turn command timing on or off",
            partial(timing, state),
            (Argument("on|off", required=False, choices=("on", "off")),),
            forms=TEXT,
            in_transaction=InTransaction.BESIDE,
        ),
        Command(
            "\\o",
            "set the output format: plain, json or table",
            output,
            (Argument("FORM", required=False, choices=OUTPUTS),),
            examples=("\\o json",),
            forms=TEXT,
            in_transaction=InTransaction.BESIDE,
        ),
        Command(
            "\\pager",
            "turn the pager on or off",
            partial(pager, state),
            (Argument("on|off", required=False, choices=("on", "off")),),
            details="The pager is $PAGER, or less by default.",
            forms=TEXT,
            in_transaction=InTransaction.BESIDE,
        ),
        Command(
            "\\watch",
            f"repeat COMMAND, or the last one, every N seconds (default {WATCH_S_DEFAULT:g}) until Ctrl-C",
            partial(watch, state, interpreter),
            (Argument("N", required=False), Argument("COMMAND", required=False, many=True, completes="line")),
            examples=("\\watch 1 get greeting", "\\watch 5 scan user: | wc -l"),
            in_transaction=InTransaction.BESIDE,  # the repeated command is checked separately
        ),
        Command(
            "\\i",
            "run the commands in FILE as a script",
            partial(include, interpreter),
            (Argument("FILE", completes="files"),),
            details=(
                "It stops at the first error or missing key. Its commands are part of the open transaction, if there\n"
                "is one. A transaction that FILE begins and doesn't end is aborted."
            ),
            examples=("\\i setup.txt",),
            in_transaction=InTransaction.PART,
        ),
        Command(
            CONNECT,
            "list the contexts, or switch to one",
            partial(connect, interpreter),
            (Argument("CONTEXT", required=False, completes="contexts"),),
            details=(
                "Contexts are the [contexts.NAME] tables of the settings file. `\\c -` returns to the first cluster.\n"
                "If the new cluster doesn't respond or refuses the login, the shell stays on the current one.\n"
                "Switching is not allowed inside a transaction or in a script."
            ),
            examples=("\\c", "\\c staging", "\\c -"),
            forms=TEXT,
            in_transaction=InTransaction.BESIDE,
            aliases=("\\connect",),
        ),
        Command(
            "Clear",
            "clear the screen; no key is deleted",
            partial(clear, interpreter),
            in_transaction=InTransaction.BESIDE,
        ),
        Command(
            "History",
            f"print the last N lines that you typed (default {HISTORY_LINES_DEFAULT})",
            partial(history, interpreter),
            (Argument("N", required=False),),
            examples=("History 1000 | grep put",),
            forms=TEXT,
            in_transaction=InTransaction.BESIDE,
        ),
    )
    if "put" in table.by_name:
        run = partial(edit_value, environment=state.environment)
        own = (*own, replace(EDIT, name="\\e", run=run, examples=("\\e greeting",)))
    about = Command(
        "\\?",
        "list backslash commands and key bindings",
        partial(show_shell_help, interpreter),
        forms=TEXT,
        in_transaction=InTransaction.BESIDE,
    )
    own = tuple(replace(command, topic=SHELL_TOPIC) for command in (*own, about))
    rows = [replace(row, run=partial(show_help, interpreter)) if row.name == "Help" else row for row in table.commands]
    return replace(table, commands=(*rows, *own), by_name={})


async def show_help(interpreter: Interpreter, session: Session, call: Call) -> Result:
    """List the program's commands, or show the help on one command. `\\?` lists the shell's own."""
    if call.words:
        return Text(help_text(interpreter.table, interpreter.table.find(call.words[0])))
    rows = [row for row in interpreter.table.commands if not row.name.startswith("\\")]
    return Text(overview(rows, "`help COMMAND` shows options and examples, `\\?` backslash commands and keys."))


async def show_shell_help(interpreter: Interpreter, session: Session, call: Call) -> Result:
    """Show the shell's own commands and keys only."""
    rows = [row for row in interpreter.table.commands if is_own(row)]
    width = max(len(row.usage) for row in rows)
    lines = [f"  {row.usage:<{width}}  {row.summary}" for row in rows]
    return Text(folded("\n".join(["Shell commands:", *lines, SHELL_HELP]), sys.stdout))


async def connect(interpreter: Interpreter, session: Session, call: Call) -> Result:
    """List the contexts, or switch to one after its controllers have accepted the login."""
    if not call.words:
        return Text(_contexts(session))
    if session.in_transaction:
        raise UsageError(f"{call}: not allowed inside a transaction; Commit or Abort it first")
    is_first = call.words == (b"-",) and not call.quoted[0]
    other = interpreter.first_session if is_first else context_session(session, os.fsdecode(call.words[0]))
    if other is not session:
        try:
            if other.settings.controllers:
                refuse_if_stopped(other.settings.controllers)
                await other.controllers(call.options).query()
        except BaseException as error:
            await other.close()
            if isinstance(error, Exception):  # the message must name the other cluster's controllers
                raise LocalFailure(error_message(other, call, error)) from None
            raise
        await interpreter.switch_to(other)
    note(f"{other.settings.program}: {', '.join(other.settings.controllers) or 'no controllers'}")
    return Nothing()


def _contexts(session: Session) -> str:
    file = session.settings_file()
    if not file.contexts:
        return f"no contexts; add a table [contexts.NAME] to {one_line(file.path or 'the settings file')}"
    width = max(width_of(one_line(name)) for name in file.contexts)
    lines = []
    for name in file.contexts:
        _, table = file.in_context(name, {})
        mark, shown = "*" if name == session.settings.context else " ", one_line(name)
        about = "(protected) " * table.get("protected", False) + ", ".join(table["controllers"])
        lines.append(f"{mark} {shown}{' ' * (width - width_of(shown))}  {about}")
    return "\n".join(lines)


async def clear(interpreter: Interpreter, session: Session, call: Call) -> Result:
    interpreter.clear_screen()
    return Nothing()


async def history(interpreter: Interpreter, session: Session, call: Call) -> Result:
    """Return the last lines of the history, with their numbers."""
    try:
        wanted = parse_count(call.words[0].decode("utf-8", "replace")) if call.words else HISTORY_LINES_DEFAULT
    except ValueError as error:
        changes = f"{'changes' if session.settings.program == 'raftkv-kv' else 'raftkv-kv changes'} --key"
        advice = f"for the old values of a key, use `{changes} {as_typed(call.words[0])}`"
        raise UsageError(f"History: {error}; {advice}") from None
    lines = [f"{number:>5}  {one_line(line)}" for number, line in enumerate(interpreter.history(), 1)][-wanted:]
    return Text(without_secrets("\n".join(lines))) if lines else Nothing()


async def include(interpreter: Interpreter, session: Session, call: Call) -> Result:
    """Run a script in the shell's session."""
    session.open_transaction(call.options)  # refuses a transaction that has failed
    descriptor = _open_script(call)
    try:
        with session.on_interrupt("the rest of the file was not run"):
            code = await interpreter.run_script(descriptor)
    finally:
        os.close(descriptor)
    if code:
        raise LocalFailure(f"{call}: the script failed", code)
    return Nothing()


def _open_script(call: Call) -> int:
    try:
        path = Path(os.fsdecode(call.words[0])).expanduser()
        if not stat.S_ISREG(path.stat().st_mode):  # opening a FIFO would block the shell
            raise UsageError(f"{call}: not a regular file")
        return os.open(path, os.O_RDONLY)
    except (OSError, ValueError, RuntimeError) as error:
        raise UsageError(f"{call}: {getattr(error, 'strerror', None) or error}") from None


async def timing(state: ShellState, session: Session, call: Call) -> Result:
    """Turn the display of each command's duration on or off."""
    state.timing = _toggled(state.timing, call)
    return Text(f"timing is {'on' if state.timing else 'off'}")


async def pager(state: ShellState, session: Session, call: Call) -> Result:
    """Turn the pager for output larger than the screen on or off."""
    state.paging = _toggled(state.paging, call)
    return Text(f"the pager is {'on' if state.paging else 'off'}")


async def output(session: Session, call: Call) -> Result:
    """Set the output format, if one is given, and report the current one."""
    if call.words:
        form = call.words[0].decode("utf-8", "replace").lower()
        if form not in OUTPUTS:
            raise UsageError(f"\\o: {show_word(call.words[0])} is not one of {', '.join(OUTPUTS)}")
        session.settings = replace(session.settings, output=form)
    return Text(f"output is {session.settings.output}")


def _toggled(before: bool, call: Call) -> bool:
    """Return whether a setting of the shell is on after a command such as `\\timing on`.

    Without `on` or `off` that is the opposite of `before`. Raises UsageError for any other argument.
    """
    if not call.words:
        return not before
    word = call.words[0].lower()
    if word not in (b"on", b"off"):
        raise UsageError(f"{call.command.name}: {show_word(call.words[0])} is neither on nor off")
    return word == b"on"


async def watch(state: ShellState, interpreter: Interpreter, session: Session, call: Call) -> Result:
    """Repeat a command until Ctrl-C. Outside a transaction, cluster errors don't end it."""
    words = [word.decode("utf-8", "surrogateescape") for word in call.words]
    interval_s = WATCH_S_DEFAULT
    if words and words[0][:1] in "0123456789.":
        try:
            interval_s = parse_seconds(words.pop(0))
        except ValueError as error:
            raise UsageError(f"\\watch: {error}") from None
    line = words[0] if words else state.last_line
    if not line:
        raise UsageError("\\watch: there is no previous command; specify one")
    state.running = None  # an error is about the repeated command
    repeated, shell_command = interpreter.parse_line(line)  # an invalid line ends \watch immediately
    if repeated is None or is_own(repeated.command) or repeated.command.name == "Exit":
        raise UsageError("\\watch: can't repeat Exit or one of the shell's own commands")
    while True:
        note(f"-- {time.strftime('%H:%M:%S')}, every {interval_s:g} s: {line.strip()}")
        try:
            repeated, shell_command = interpreter.parse_line(line)  # again, since a value may come from a file
            assert repeated is not None
            await interpreter.execute(repeated, shell_command, paged=False)
        except (UsageError, WordError):
            raise
        except Exception as error:
            if session.in_transaction:
                raise
            note(error_message(session, repeated, error))
        if state.foreground_was_interrupted:
            break  # Ctrl-C came while the shell command had the terminal
        state.running = None  # Ctrl-C during the pause interrupts no command
        await asyncio.sleep(interval_s)
    return Nothing()
