"""Script mode: runs commands from standard input, one per line.

Each command's output is flushed before the next line is read, so another program can drive a script as a co-process.
The script stops at the first error or missing key, unless `keep_going` is set; either way it returns the exit code of
the first failure. Up to `window` single-key commands are pipelined: output stays in order, commands on the *same* key
run in order, and any other command waits for all earlier ones. A transaction may span lines, and is aborted if it is
still open at the end.
"""

from __future__ import annotations

import asyncio
import codecs
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftkv.cli.exit_codes import ExitCode, UsageError, exit_code_of
from raftkv.cli.interpreter.calls import run_call, with_values
from raftkv.cli.interpreter.command_table import Call, CommandTable
from raftkv.cli.interpreter.confirmation import require_yes
from raftkv.cli.interpreter.lines import LineReader, LineTooLong
from raftkv.cli.interpreter.oneshot import LeaveShell, Unreported, error_message, interrupted, show
from raftkv.cli.interpreter.open_quote import OpenQuote
from raftkv.cli.interpreter.parsing import parse
from raftkv.cli.interpreter.session import Session
from raftkv.cli.interpreter.words import UnfinishedQuote, WordError, is_comment_or_blank, show_word, split_words
from raftkv.cli.kv.transaction import may_begin
from raftkv.cli.output.printers import OutputClosed, Printer, note
from raftkv.cli.output.results import Result, count

if TYPE_CHECKING:
    from raftkv.client.txn.transaction import Transaction


@dataclass(slots=True)
class _Running:
    """One line of the script that was read, and whose output or error isn't printed yet."""

    line_number: int
    call: Call | None  # None: the line is no command, and the task raises why
    task: asyncio.Task[Result]
    key: bytes | None = None  # of a command that may be one of several in flight
    begins: bool = False  # it opens a transaction, or was meant to


def _check_text(first_line: bytes) -> None:
    """Raise UsageError if the first line shows that the script is saved in a way that nobody could read rightly."""
    if first_line.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise UsageError("the script is UTF-16: save it as UTF-8")
    has_old_ends = not first_line.endswith(b"\n") and b"\r" in first_line.rstrip(b"\r")
    if has_old_ends and is_comment_or_blank(first_line):  # all commands would be part of the comment
        raise UsageError("the script has CR (classic Mac OS) line endings: save it with LF or CRLF line endings")


class _Stopped(Exception):
    """This command was not sent: an earlier one ended the script."""


class Script:
    """One run of a script, whose lines are read from a file descriptor."""

    def __init__(
        self,
        session: Session,
        printer: Printer,
        table: CommandTable,
        *,
        environment: Mapping[str, str],
        keep_going: bool = False,
        window: int = 1,
    ) -> None:
        assert window >= 1
        self._session = session
        self._cluster = session.settings.cluster_to_confirm
        self._printer = printer
        self._table = table
        self._environment = environment
        self._keep_going = keep_going
        self._window = window
        self._running: deque[_Running] = deque()
        self._last_on_key: dict[bytes, asyncio.Task[Result]] = {}
        self._held: tuple[int, Call] | None = None  # read, but waits until nothing is in flight
        self._line_number = 0  # of the line that is read, or of the first one if a command has several
        self._lines_read = 0
        self._open: OpenQuote | None = None
        self._at_end = False  # no more lines are to be read
        self._stopping = False
        self._code: int = ExitCode.DONE

    async def run(self, descriptor: int) -> int:
        """Run all lines, close the session, and return the exit code.

        Raises OutputClosed, and CancelledError after Ctrl-C.
        """
        try:
            return await self.run_in_session(descriptor)
        finally:
            await self._session.close()

    async def run_in_session(self, descriptor: int) -> int:
        """Like `run`, but the session stays open, and so does a transaction that was open before."""
        outer = self._session.transaction
        lines = LineReader(descriptor)
        reading: asyncio.Task[bool] | None = None
        try:
            while True:
                self._start_what_arrived(lines)
                while self._running and self._running[0].task.done() and not self._stopping:
                    await self._finish_first()
                    self._start_what_arrived(lines)
                if self._stopping or (self._at_end and not self._running and self._held is None):
                    break
                if reading is None and self._may_read():
                    reading = asyncio.get_running_loop().create_task(lines.more())
                waits: set[asyncio.Task[bool] | asyncio.Task[Result]] = set()
                if reading is not None:
                    waits.add(reading)
                if self._running:
                    waits.add(self._running[0].task)
                await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
                if reading is not None and reading.done():
                    if not reading.result():
                        self._take_last_line(lines)
                    reading = None
            await self._abandon_rest()
            if self._session.transaction is not outer:
                await self._end_transaction()
            return self._code
        except asyncio.CancelledError:
            await self._interrupt_commands()
            raise
        finally:
            tasks: list[asyncio.Task[bool] | asyncio.Task[Result]] = [entry.task for entry in self._running]
            if reading is not None:
                tasks.append(reading)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            if outer is None or self._session.transaction is not outer:
                await self._session.end_transaction()

    def _may_read(self) -> bool:
        """Return whether the next line may be read now, or has to wait until commands in flight are done."""
        if self._at_end or self._stopping or self._held is not None or len(self._running) >= self._window:
            return False
        return not self._running or self._running[-1].key is not None  # only commands on single keys run side by side

    def _start_what_arrived(self, lines: LineReader) -> None:
        """Start the commands on the lines that have arrived, as many as may be in flight at once (`window`)."""
        if self._held is not None and not self._running:
            (number, call), self._held = self._held, None
            self._start(number, call)
            return
        while self._may_read():
            try:
                line = lines.buffered()
            except LineTooLong as error:
                self._lines_read += 1
                if self._open is None:
                    self._line_number = self._lines_read
                self._fail(UsageError(str(error)), begins=may_begin(self._table, error.start))
                continue
            if line is None:
                return
            self._take(line)

    def _take_last_line(self, lines: LineReader) -> None:
        """Take the last line of the input, which may lack a line end, and note that the input has ended."""
        last = lines.buffered()
        if last is not None:
            self._take(last)
        if self._open is not None:
            self._fail(UsageError(str(self._open.error)), begins=may_begin(self._table, self._open.first))
        self._at_end = True

    def _take(self, line: bytes) -> None:
        """Parse a line, and start its command, or hold the command until nothing is in flight.

        A line that can't be parsed is queued with its error. If a quote is open at its end, the next lines belong to
        it.
        """
        self._lines_read += 1
        if self._lines_read == 1:
            line = line.removeprefix(codecs.BOM_UTF8)  # what some editors put before the text
        try:
            if self._open is None:
                self._line_number = self._lines_read
                if self._lines_read == 1:
                    _check_text(line)
                if is_comment_or_blank(line):
                    return
            else:
                opened = self._open
                whole = opened.add(line)
                if whole is None:
                    return
                line, self._open = whole, None
            words, is_open = split_words(line), self._session.in_transaction
            parsed = parse(self._table, words, environment=self._environment, on_a_line=True, in_transaction=is_open)
            if parsed.command is None:
                raise UsageError(f"no command on the line: {show_word(line.strip())}")
            call = with_values(parsed.call(), on_a_line=True)
            require_yes(call, self._cluster)
        except UnfinishedQuote as error:
            self._open = OpenQuote(line, error)
        except (WordError, UsageError) as error:
            self._open = None
            self._fail(UsageError(str(error)), begins=may_begin(self._table, line))
        else:
            self._start_or_hold(call)

    def _start_or_hold(self, call: Call) -> None:
        if call.single_key is None and self._running:
            self._held = (self._line_number, call)
        else:
            self._start(self._line_number, call)

    def _start(self, number: int, call: Call) -> None:
        """Start a command. It waits until those before it on the same key are done."""
        key = call.single_key
        before = self._last_on_key.get(key) if key is not None else None
        task = asyncio.get_running_loop().create_task(self._operate(call, before))
        if key is not None:
            self._last_on_key[key] = task
        self._running.append(_Running(number, call, task, key, call.command.name == "Begin"))

    async def _operate(self, call: Call, before: asyncio.Task[Result] | None) -> Result:
        if before is not None:
            await asyncio.wait({before})
            if not self._keep_going and (before.exception() or before.result().exit_code is not ExitCode.DONE):
                raise _Stopped  # the failed command stops the script when its error is printed
        if self._stopping:
            raise _Stopped
        return await run_call(self._session, call)

    def _fail(self, error: UsageError, *, begins: bool = False) -> None:
        """Have the error of a line that is no command printed in its turn, after the output of earlier lines."""

        async def complain() -> Result:
            raise error

        task = asyncio.get_running_loop().create_task(complain())
        self._running.append(_Running(self._line_number, None, task, begins=begins))

    async def _finish_first(self) -> None:
        """Print the result or the error of the oldest command, and decide whether the script goes on."""
        entry = self._running.popleft()
        if entry.key is not None and self._last_on_key.get(entry.key) is entry.task:
            del self._last_on_key[entry.key]
        try:
            result = entry.task.result()  # raises what a line without a call has to say
            assert entry.call is not None
            code: int = await show(self._session, self._printer, entry.call, result)
        except (LeaveShell, OutputClosed, asyncio.CancelledError) as end:
            if not isinstance(end, LeaveShell):
                raise
            self._stopping = True
            return
        except Exception as error:
            code = exit_code_of(error)
            self._note(entry.line_number, error_message(self._session, entry.call, error))
            self._break_transaction(entry)
            self._stopping = isinstance(error, Unreported)
        else:
            if code is ExitCode.NOT_FOUND:
                one = len(entry.call.words) == 1
                missing = (
                    f"{entry.call}: key not found" if one else f"{entry.call.command.name}: some keys weren't found"
                )
                self._note(entry.line_number, missing)
            elif code is ExitCode.DIFFERENT:
                self._note(entry.line_number, f"{entry.call}: the two sides differ")
        if code is ExitCode.DONE:
            return
        if self._code is ExitCode.DONE:
            self._code = code
        if not self._keep_going:
            self._stopping = True

    def _break_transaction(self, entry: _Running) -> None:
        """If a line of a transaction has failed, have the session refuse the rest of the transaction.

        Otherwise `--keep-going` would run the remaining lines outside of a transaction.
        """
        if entry.begins or self._session.in_transaction:
            self._session.transaction_failure = self._session.transaction_failure or f"line {entry.line_number} failed"

    async def _end_transaction(self) -> None:
        """If a transaction is still open at the end of the script, abort it and report that as an error."""
        if self._session.transaction is None:
            return
        txid = self._session.transaction.txid.hex()
        cause = self._session.transaction_failure
        await self._session.end_transaction()
        what = f"was aborted, because {cause};" if cause else "was still open at the end: aborted,"
        note(f"{self._table.program}: transaction {txid} {what} nothing was written")
        if self._code is ExitCode.DONE:
            self._code = ExitCode.USAGE

    async def _abandon_rest(self) -> None:
        """Wait for the commands that are still in flight when the script stops, and say what became of them."""
        if self._running:
            await asyncio.wait({entry.task for entry in self._running})
            self._note_ended(self._running)

    def _note_ended(self, entries: Iterable[_Running]) -> None:
        """Tell the user which writes were sent although their output won't be printed, and how many applied."""
        if self._session.in_transaction:
            return  # a transaction sends its writes at Commit; another message says that nothing was written
        sent = [
            entry
            for entry in entries
            if entry.call is not None and entry.call.command.writes and not isinstance(entry.task.exception(), _Stopped)
        ]
        if sent:
            applied = sum(entry.task.exception() is None for entry in sent)
            first, last = sent[0].line_number, sent[-1].line_number
            span = f"line {first}" if first == last else f"lines {first} to {last}"
            note(
                f"{self._table.program}: {count(len(sent), 'later write')} ({span}) "
                f"had already been sent; {applied} applied"
            )

    def _note(self, line_number: int, text: str) -> None:
        note(f"{self._table.program}: line {line_number}: {text}")

    async def _interrupt_commands(self) -> None:
        """Cancel the commands in flight. Report them only afterwards, because their cancellation gives the advice."""
        done = [entry for entry in self._running if entry.task.done()]
        ended = [entry for entry in self._running if entry.call is not None and not entry.task.done()]
        transaction = self._session.transaction
        for entry in ended:
            entry.task.cancel()
        try:
            await asyncio.gather(*(entry.task for entry in ended), return_exceptions=True)
        finally:
            self._note_interrupted(ended, done, transaction)

    def _note_interrupted(self, ended: list[_Running], done: list[_Running], transaction: Transaction | None) -> None:
        """Tell the user which commands Ctrl-C ended, and what becomes of the transaction."""
        if not ended:
            after = f" after line {self._line_number}" if self._line_number else ""
            advice = self._session.take_interrupt_advice()
            note(f"{self._table.program}: interrupted{after}{f'; {advice}' if advice else ''}")
        for entry in ended:
            assert entry.call is not None
            self._note(entry.line_number, interrupted(self._session, entry.call))
        self._note_ended(done)
        is_committing = any(entry.call is not None and entry.call.command.name == "Commit" for entry in ended)
        if transaction is not None and not is_committing:
            txid = transaction.txid.hex()
            note(f"{self._table.program}: transaction {txid} was open: aborted, nothing was written")
