"""The read-eval-print loop of the shell. Ctrl-C cancels the current request and never ends the session.

Only this package imports prompt_toolkit. The client reconnects automatically, so the shell has no reconnect logic.
While the prompt waits for input, the watcher monitors the cluster. Its notices are printed above the prompt without
disturbing the input line.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import signal
import struct
import sys
import termios
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace
from prompt_toolkit import PromptSession
from prompt_toolkit.application.current import set_app
from prompt_toolkit.application.run_in_terminal import run_in_terminal
from prompt_toolkit.enums import DEFAULT_BUFFER
from prompt_toolkit.filters import Condition, has_focus
from prompt_toolkit.formatted_text import StyleAndTextTuples
from prompt_toolkit.input import Input
from prompt_toolkit.input.typeahead import get_typeahead
from prompt_toolkit.output import ColorDepth, Output, create_output
from prompt_toolkit.utils import is_dumb_terminal

from raftkv.cli.ctl.nodes.report import NodeReport
from raftkv.cli.ctl.query import Configuration
from raftkv.cli.ctl.retain import RETAIN_HINT
from raftkv.cli.ctl.users import UserList
from raftkv.cli.exit_codes import TRACEBACK_VARIABLE, ExitCode, UsageError, describe_bug
from raftkv.cli.interpreter.calls import run_call, with_values
from raftkv.cli.interpreter.command_table import Call, CommandTable, InTransaction
from raftkv.cli.interpreter.confirmation import after_preview, is_yes, preview_of, question_about, require_yes
from raftkv.cli.interpreter.oneshot import LeaveShell, error_message, interrupted
from raftkv.cli.interpreter.options import OUTPUT
from raftkv.cli.interpreter.parsing import parse
from raftkv.cli.interpreter.script import Script
from raftkv.cli.interpreter.session import Session
from raftkv.cli.interpreter.words import WordError, split_words
from raftkv.cli.kv.transaction import may_begin
from raftkv.cli.output.printers import OutputClosed, Printer, note
from raftkv.cli.output.results import Done, DoneSoFar, Feed, Found, Result
from raftkv.cli.shell.backslash import CONNECT, is_own, with_backslash_commands
from raftkv.cli.shell.completion import LineCompleter
from raftkv.cli.shell.highlighting import STYLE, LineLexer
from raftkv.cli.shell.hints import SuggestEarlierLines, hints
from raftkv.cli.shell.history import open_history
from raftkv.cli.shell.known import Known
from raftkv.cli.shell.output import Paged, ShellPipe, Sink, check_shell_command, find_pager, paced
from raftkv.cli.shell.prompt import continuation, line_keys, prompt_pieces
from raftkv.cli.shell.state import ShellState
from raftkv.cli.shell.tab import TabKey
from raftkv.cli.shell.typed_line import typed_commands
from raftkv.cli.shell.watcher import CLIENT_TIMEOUT_S, Notice, Watcher
from raftkv.cli.tools.local.stopped import STOPPED, is_stopped, refuse_if_stopped
from raftkv.client.settings import CONTEXT_VARIABLE

if TYPE_CHECKING:
    from raftkv.client.txn.transaction import Transaction

WATCHER_STOP_TIMEOUT_S = 1.0
"""How long the shell waits for the watcher after cancelling it."""
MENU_LINES = 8


async def run_repl(session: Session, printer: Printer, table: CommandTable, environment: Mapping[str, str]) -> ExitCode:
    """Read and run lines until `exit` or Ctrl-D. Raises OutputClosed.

    The exit code is always DONE, because an error fails only its own command.
    """
    # A cursor position request causes a warning on terminals that don't answer it (docker exec, CI).
    os.environ.setdefault("PROMPT_TOOLKIT_NO_CPR", "1")
    return await Shell(session, printer, table, environment).run()


class Shell:
    """One interactive session on a terminal. Tests supply their own input (`source`) and output (`screen`)."""

    def __init__(
        self,
        session: Session,
        printer: Printer,
        table: CommandTable,
        environment: Mapping[str, str],
        *,
        source: Input | None = None,
        screen: Output | None = None,
    ) -> None:
        self.first_session = session
        # RAFTKV_OUTPUT was read at startup. From now on the session holds the output format, which \o changes.
        self.state = ShellState({name: value for name, value in environment.items() if name != "RAFTKV_OUTPUT"})
        self._script_table = table
        self.table = with_backslash_commands(table, self.state, self)
        self._printer = printer
        self._pager = find_pager(environment)
        self._first_context = os.environ.get(CONTEXT_VARIABLE)
        self._operations = 0
        self._source = source
        # The prompt is for the terminal, and standard output may be a file. prompt_toolkit has a prompt for dumb
        # terminals only if it chooses the output itself.
        is_dumb = screen is None and is_dumb_terminal(environment.get("TERM", "")) and sys.stdout.isatty()
        self._screen = None if is_dumb else screen or create_output(always_prefer_tty=True)
        self._colours = ColorDepth.DEPTH_1_BIT if environment.get("NO_COLOR") else None
        self._is_open = Condition(lambda: typed_commands(self.table, self._prompt.default_buffer.text)[-1].is_open)
        self._prompt: PromptSession[str] = PromptSession(
            history=open_history(table.program, environment),
            lexer=LineLexer(self.table),
            auto_suggest=SuggestEarlierLines(),
            input_processors=[hints(self.table)],
            multiline=self._is_open,
            prompt_continuation=continuation,
            enable_open_in_editor=True,
            enable_suspend=True,
            reserve_space_for_menu=MENU_LINES,
            style=STYLE,
            color_depth=self._colours,
            input=source,
            output=self._screen,
        )
        self._watching: asyncio.Task[None] | None = None
        self._attach(session)

    def _attach(self, session: Session) -> None:
        """Set everything that belongs to one cluster."""
        self.session = session
        session.is_interactive = True
        self.state.last_line = ""  # \watch must not repeat it on another cluster
        self._cluster = session.settings.cluster
        self._known = Known()
        self._own_configs: set[int] = set()
        self._notices: list[Notice] = []
        self._watcher: Watcher | None = None
        is_line, tab = has_focus(DEFAULT_BUFFER), TabKey(self.table, self._known, session)
        self._prompt.completer = LineCompleter(self.table, self._known)
        self._prompt.key_bindings = line_keys(self._is_open & is_line, is_line, tab)

    async def switch_to(self, session: Session) -> None:
        """Continue with another session, and close the current one. The switch is complete before the first await."""
        former, watching = self.session, self._watching
        session.settings = replace(session.settings, output=former.settings.output)
        context = self._first_context if session is self.first_session else session.settings.context
        if not context:
            os.environ.pop(CONTEXT_VARIABLE, None)
        else:  # for the programs that run in a pipe or under a lock
            os.environ[CONTEXT_VARIABLE] = context
        self._attach(session)
        self._start_watcher()
        await _stop(watching)
        await former.close()

    async def run(self) -> ExitCode:
        """Run the shell until `exit` or Ctrl-D."""
        controllers = ", ".join(self.session.settings.controllers) or "no controllers"
        note(f"{self.table.program}: {controllers}")
        note("`help` lists the commands, Ctrl-D exits")
        if self._cluster == "local":
            note(RETAIN_HINT)
        if is_stopped(self.session.settings.controllers):
            note(STOPPED)
        _ignore_interrupts()
        if not self.state.environment.get(TRACEBACK_VARIABLE):
            asyncio.get_running_loop().set_exception_handler(self._note_background_error)
        self._start_watcher()
        try:
            while True:
                if self._secret_changes != self.session.secret_changes:
                    await _stop(self._watching)  # it has the old secret, and may have been refused already
                    self._notices = [notice for notice in self._notices if not notice.is_refusal]
                    self._start_watcher()
                try:
                    await self._run_text(await self._read_text())
                except LeaveShell:
                    if await self._confirm_exit():
                        return ExitCode.DONE
        finally:
            await _stop(self._watching)
            await self.session.close()

    # ---- the prompt

    async def _read_text(self) -> str:
        """Return what the user enters. Ctrl-C clears the line, and Ctrl-D means `exit`."""
        with self._prompt.input.raw_mode():  # also between two prompts, or the terminal would consume a Ctrl-D
            while True:
                self._print_notices()
                self._known.listing = self.session.check_cluster = None
                with suppress(UsageError):  # a command that needs the file reports that
                    self._known.contexts = tuple(self.session.settings_file().contexts)
                try:
                    return await self._prompt.prompt_async(self._prompt_text, set_exception_handler=False)
                except KeyboardInterrupt:
                    continue
                except EOFError:
                    return "exit"

    def _prompt_text(self) -> StyleAndTextTuples:
        rows = self._prompt.output.get_size().rows
        self._prompt.reserve_space_for_menu = max(0, min(MENU_LINES, rows - 2))  # or a short window hides the prompt
        connected = self._watcher is not None and self._watcher.connected is not False
        return prompt_pieces(self.session, self._cluster, self._operations, connected)

    def _start_watcher(self) -> None:
        """Start the watcher, which monitors the cluster, if any controllers are known."""
        self._secret_changes, self.session.check_cluster = self.session.secret_changes, None
        controllers = self.session.settings.controllers
        if not controllers:
            return
        client = self.session.own_controllers(CLIENT_TIMEOUT_S)
        self._watcher = Watcher(client, controllers, self._known, self._notify, self._prompt.app.invalidate)
        self._watching = asyncio.get_running_loop().create_task(self._watcher.run(), name="watch the cluster")

    async def _notify(self, notice: Notice) -> None:
        """Show a notice of the watcher above the prompt if the user can type there now, else before the next one."""
        self._notices.append(notice)
        app = self._prompt.app
        if app.is_running and not app.is_done:
            with set_app(app):
                await run_in_terminal(self._print_notices)

    def _note_background_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Report an error of a background task in one line, before the next prompt.

        prompt_toolkit's own handler shows a traceback, and swallows the next line that is typed.
        """
        notice = Notice(describe_bug(context.get("exception") or RuntimeError(context["message"])))
        if notice not in self._notices:
            self._notices.append(notice)

    def _print_notices(self) -> None:
        notices, self._notices = self._notices, []
        for notice in notices:
            if notice.config_num not in self._own_configs:  # the user made those changes
                note(notice.text)

    async def _confirm_exit(self) -> bool:
        """Return whether the shell may exit. Ask first if a transaction is open; Ctrl-D means yes, and Ctrl-C no."""
        txn = self.session.transaction
        if txn is None or txn.phase.value != "open":
            return True
        return await self._ask("A transaction is open. Abort it and exit? (y/n) ", on_eof=True)

    async def _ask(self, question: str, *, on_eof: bool = False) -> bool:
        """Ask a question, and return whether the answer is yes. Ctrl-C is a no, and Ctrl-D counts as `on_eof`."""
        prompt: PromptSession[str] = PromptSession(input=self._source, output=self._screen, color_depth=self._colours)
        try:
            return is_yes(await prompt.prompt_async(question, set_exception_handler=False))
        except KeyboardInterrupt:
            return False
        except EOFError:
            return on_eof
        finally:
            _ignore_interrupts()

    # ---- one line

    async def _run_text(self, text: str) -> None:
        """Run the lines that were typed or pasted, up to the first that fails."""
        commands = [text[typed.start : typed.end] for typed in typed_commands(self.table, text)]
        for number, line in enumerate(commands, start=1):
            if not await self.run_line(line):
                await self._contain_failure(line)
                rest = sum(bool(left.strip()) for left in commands[number:])
                if rest:
                    note(f"remaining lines not run: {rest}")
                return

    async def _contain_failure(self, line: str) -> None:
        """After a line has failed or was interrupted, ensure that no part of its transaction can be written.

        After a failed switch, ensure that no line that was meant for the other cluster runs on this one.
        """
        command = self.state.running.command if self.state.running else typed_commands(self.table, line)[0].command
        if command is not None and command.name == CONNECT:
            note(f"the shell is still on {self._cluster or 'no cluster'}")
        elif self.session.in_transaction:
            if command is None or command.in_transaction is not InTransaction.BESIDE:
                await self.session.fail_transaction(f"{self.state.running or 'an earlier command'} failed")
                note("the transaction is aborted; end it with Abort or Rollback")
        elif not may_begin(self.table, line.encode("utf-8", "surrogateescape")):
            return
        self._drop_typed_ahead()

    async def run_line(self, line: str) -> bool:
        """Run one line, and return whether it succeeded. Errors are printed; raises LeaveShell and OutputClosed."""
        self.state.running = None
        try:
            typed = typed_commands(self.table, line)[0]
            # The parser rejects a > in a destructive command, with its own advice.
            is_refused = typed.command is not None and typed.command.is_destructive
            if not is_refused and any(word.data in (b">", b">>") and not word.quote for word in typed.words):
                note("> is an ordinary argument here; use `| cat > FILE` to write to a file")
            call, shell_command = self.parse_line(line, confirmed=True)
            if call is None:
                return True
            self.state.running = call
            preview = preview_of(call)
            if preview is not None:
                if not await self._run_interruptibly(preview, None):
                    return False
                call = after_preview(call, preview)
            question = question_about(call, self.session.settings.cluster_to_confirm)
            if question is not None and not await self._ask(question):
                note(f"{call}: not confirmed; nothing was changed")
                return False
            if not is_own(call.command):
                self.state.last_line = line
            return await self._run_interruptibly(call, shell_command)
        except WordError as error:
            note(str(error))
        except (LeaveShell, OutputClosed):
            raise
        except Exception as error:
            note(error_message(self.session, self.state.running, error))
        return False

    def parse_line(self, line: str, *, confirmed: bool = False) -> tuple[Call | None, str | None]:
        """Parse a line into a call, and the shell command after its pipe. Either may be None.

        If a command takes another whole command, as `\\watch` does, that is its last argument, unchanged. A call that
        loses data needs --yes, unless the caller asks the user (`confirmed`).
        Raises WordError, UsageError, LocalFailure.
        """
        typed = typed_commands(self.table, line)[0]
        if not typed.words:
            return None, None
        text, shell_command = typed.text_of(line), typed.shell_of(line)
        begins = [word.start for word, role in zip(typed.words, typed.roles, strict=True) if role.kind == "command"]
        inner: tuple[bytes, ...] = ()
        if len(begins) > 1:
            text, shell_command = line[: begins[1]], None  # a pipe belongs to the inner command
            inner = (line[begins[1] :].encode("utf-8", "surrogateescape"),)
        if shell_command is not None:
            check_shell_command(shell_command)
        words = split_words(text.encode("utf-8", "surrogateescape"))
        is_open = self.session.in_transaction
        parsed = parse(self.table, words, environment=self.state.environment, on_a_line=True, in_transaction=is_open)
        if parsed.command is None:
            raise UsageError("no command on the line; `help` lists them")
        call = with_values(parsed.call(), on_a_line=True)
        if call.program and shell_command is not None:
            raise UsageError(f"{call.command.name}: can't pipe the output of the command after --; use sh -c '… | …'")
        if call.command.name == "\\i" and shell_command is not None:
            raise UsageError("\\i: can't pipe the output of a file; run it as a script instead")
        if not confirmed:
            require_yes(call, self.session.settings.cluster_to_confirm)
        return replace(call, words=(*call.words, *inner)), shell_command

    async def _run_interruptibly(self, call: Call, shell_command: str | None) -> bool:
        """Run a call, and return whether it completed. Ctrl-C cancels it.

        After Ctrl-C a note says whether a write may still apply.
        """
        loop = asyncio.get_running_loop()
        task = loop.create_task(self.execute(call, shell_command))
        loop.add_signal_handler(signal.SIGINT, self._interrupt, task)
        try:
            await task
            return True
        except asyncio.CancelledError:
            current = asyncio.current_task()
            if current is not None and current.cancelling():
                raise
            self._end_interrupt_echo()
            if self.state.running is not None:
                note(interrupted(self.session, self.state.running))
            else:
                self.state.running = call  # \watch was between two runs of its command
            return False
        finally:
            loop.remove_signal_handler(signal.SIGINT)
            _ignore_interrupts()

    def _interrupt(self, task: asyncio.Task[None]) -> None:
        if self.state.has_foreground_program:  # Ctrl-C is meant for the program that has the terminal
            self.state.foreground_was_interrupted = True
        else:
            self.session.interrupt(task)

    def _end_interrupt_echo(self) -> None:
        """End the line on which the terminal has echoed ^C, so that the next output starts on a new line."""
        if sys.stderr is not None and sys.stderr.isatty():
            note("")

    async def execute(self, call: Call, shell_command: str | None = None, *, paged: bool = True) -> None:
        """Run one call and show its result. Raises what the SDK raises, UsageError, LeaveShell, OutputClosed."""
        self.state.running = call
        before = self.session.transaction
        began_s = time.perf_counter()
        if shell_command and self.session.settings.output == "table":
            call = replace(call, options=call.options.with_value(OUTPUT, call.get(OUTPUT, "plain")))
        self.session.check_cluster = refuse_if_stopped
        result = await run_call(self.session, call)
        self._known.note_call(call)
        self._note_result(call, before, result)
        sink = await self._sink(shell_command, paged and not isinstance(result, DoneSoFar | Feed))
        printer = self._printer.onto(sink.as_stream, self.session.settings.output)
        try:
            shown = paced(result, sink, self._known.note_keys)
            await printer.show(shown, call.forms, call.get(OUTPUT))
        except (OutputClosed, BrokenPipeError):
            if type(sink) is Sink:
                raise OutputClosed from None
        finally:
            took_s = time.perf_counter() - began_s
            with self.state.in_foreground():
                await sink.finish()
            if shell_command is not None and self.state.foreground_was_interrupted:
                self._end_interrupt_echo()
        if self.state.timing and not is_own(call.command):
            note(f"Time: {took_s * 1000:.1f} ms")

    async def run_script(self, descriptor: int) -> int:
        """Run a file's commands as a script would, and return its exit code."""
        printer = self._printer.onto(self._printer.stream, self.session.settings.output)
        script = Script(self.session, printer, self._script_table, environment=self.state.environment)
        self.session.is_interactive = False
        try:
            return await script.run_in_session(descriptor)
        finally:
            self.session.is_interactive = True

    def clear_screen(self) -> None:
        self._prompt.app.renderer.clear()

    def history(self) -> list[str]:
        return self._prompt.history.get_strings()

    def _note_result(self, call: Call, before: Transaction | None, result: Result) -> None:
        """Record the parts of a result that the shell needs later.

        The prompt needs the number of operations. Completion needs keys, transactions, users and the shard map. The
        user's own shard map changes are recorded to suppress their notices.
        """
        if self.session.transaction is None or self.session.transaction is not before:
            self._operations = 0
        elif call.command.in_transaction is not InTransaction.BESIDE:
            self._operations += 1
        if isinstance(result, Found):
            self._known.note_keys([result.key])
        elif isinstance(result, Done) and "config" in result.fields:
            self._own_configs.add(result.fields["config"])
        elif isinstance(result, Done) and "txid" in result.fields:
            self._known.note_txid(result.fields["txid"])
        elif isinstance(result, Done) and "user" in result.fields:
            self._known.note_users([result.fields["user"]])
        elif isinstance(result, UserList):
            self._known.note_users(user.name for user in result.users)
        elif isinstance(result, NodeReport):
            self._known.nodes = {each.node.address: each.state for each in result.overview.nodes}
        elif isinstance(result, Configuration):
            self._known.note_map(result.shard_map)

    def _drop_typed_ahead(self) -> None:
        """Discard type-ahead: after an error in a transaction, its remaining lines must not run outside it."""
        source = self._prompt.input
        dropped = len(get_typeahead(source))
        if os.isatty(source.fileno()):
            dropped += struct.unpack("i", fcntl.ioctl(source.fileno(), termios.FIONREAD, bytes(4)))[0]
            termios.tcflush(source.fileno(), termios.TCIFLUSH)
        if dropped:
            note("input typed while the command was running was discarded")

    async def _sink(self, shell_command: str | None, paged: bool) -> Sink:
        stream = self._printer.stream
        if shell_command is not None:
            pipe = ShellPipe(stream, shell_command)
            await pipe.start()
            return pipe
        if paged and self.state.paging and self._pager is not None and stream.isatty():
            return Paged(stream, self._pager, self._screen_size)
        return Sink(stream)

    def _screen_size(self) -> os.terminal_size:
        """Return the size of the terminal. If it reports 0 × 0, prompt_toolkit substitutes 80 × 24."""
        size = self._prompt.output.get_size()
        return os.terminal_size((size.columns, size.rows))


async def _stop(task: asyncio.Task[None] | None) -> None:
    if task is not None:
        task.cancel()
        await asyncio.wait([task], timeout=WATCHER_STOP_TIMEOUT_S)


def _ignore_interrupts() -> None:
    """Ignore SIGINT: a Ctrl-C between a command and the next prompt must not end the session."""
    signal.signal(signal.SIGINT, lambda number, frame: None)
