"""Writes results to standard output, and notices and errors to standard error (`note`).

Standard output carries data only. Each result is flushed before the next command is read, so that another program can
drive a script line by line. The output formats are in `forms.py`. On a terminal, control characters are escaped in all
of them.
"""

from __future__ import annotations

import errno
import os
import select
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, nullcontext
from functools import partial
from typing import IO, Any, BinaryIO

from raftkv.cli.exit_codes import ExitCode, LocalFailure, one_line
from raftkv.cli.output.forms import Forms, PairRow, for_terminal
from raftkv.cli.output.results import DoneSoFar, Feed, Lines, Missing, Nothing, Outcome, Pairs, Result, Text, Values
from raftkv.client.access import SECRET_PREFIX
from raftkv.client.settings import OUTPUTS

WINDOW_COLUMNS_MIN = 60
"""Shorter lines never need wrapping: no window is that narrow."""
FITTED_ROWS = 500
"""On a terminal, this many pairs of a stream are held back, to find the width of their key column."""


class OutputClosed(Exception):
    """The reader of standard output has closed it."""


class OutputFailed(LocalFailure):
    """A write to standard output failed, for example because the disk is full."""


class Printer:
    """Prints the results of commands to one stream, in one of the output formats: plain, json or table."""

    def __init__(self, output: str, stream: BinaryIO, *, nil: bool = False) -> None:
        assert output in OUTPUTS
        self.output = output
        self.nil = nil  # the shell shows a missing key as (nil)
        self._stream = stream
        self._is_terminal = stream.isatty()
        self._colours = colours_wanted(stream, os.environ)

    async def show(
        self, result: Result, forms: Forms, output: str | None = None, *, may_block: bool = True
    ) -> ExitCode:
        """Print and flush one result, and return its exit code. Raises OutputClosed, LocalFailure.

        `forms` has the functions that format the command's results. `output`, such as json, overrides the printer's
        own format. Unless `may_block`, the event loop keeps running while a streamed result waits for its reader.
        """
        form = output or self.output
        columns = None
        if form == "table" and self._stream.isatty():
            import shutil

            columns = shutil.get_terminal_size().columns
        pending = bytearray()
        held: list[str | bytes] = []
        code, code_if_any = result.exit_code, ExitCode.DONE
        if isinstance(result, Lines):
            code_if_any, may_block = result.code_if_any, may_block and not result.reads_snapshot

        def release() -> list[bytes]:
            rows, held[:] = held[:], []
            return list(forms.in_window(rows, columns, self._colours)) if columns else []

        def lines_of(part: Any) -> Iterable[bytes]:
            if columns is None:
                return forms.lines(part, form)
            rows = forms.rows(part)
            held.extend(rows)
            return [] if len(held) < FITTED_ROWS and any(isinstance(row, PairRow) for row in rows) else release()

        try:
            if isinstance(result, Values | Pairs | Lines):
                async with _parts_of(result) as parts:
                    async for part in parts:
                        if may_block:
                            self._write(lines_of(part), forms.terminator)
                        else:
                            await self._write_when_ready(lines_of(part), forms.terminator, pending)
                        code = code or code_if_any
                        if isinstance(part, Outcome):
                            code = max(code, part.exit_code)
            elif isinstance(result, Feed):
                await result.run(partial(self._emit, forms, form))
            elif isinstance(result, Missing) and self.nil and form != "json":
                self._write([b"(nil)"])
            elif not isinstance(result, Nothing):
                lines = forms.lines(result, form, colours=self._colours, columns=columns)
                self._write(_folded(lines, columns) if isinstance(result, Text) and columns else lines)
        finally:  # also after an error, whose message may say how to resume after the printed output
            self._write_bytes(bytes(pending))
            self._write(release())
            self._flush()
        if isinstance(result, DoneSoFar):
            await result.rest()
        return code

    async def _emit(self, forms: Forms, form: str, parts: Sequence[Any]) -> None:
        if not parts and has_lost_reader(self._stream):
            raise OutputClosed
        self._write(line for part in parts for line in forms.lines(part, form))
        self._flush()

    def _flush(self) -> None:
        try:
            self._stream.flush()
        except OSError as error:
            raise _write_error(error) from None

    def _joined(self, lines: Iterable[bytes], terminator: bytes) -> bytes:
        return b"".join([line + terminator for line in (map(for_terminal, lines) if self._is_terminal else lines)])

    def _write(self, lines: Iterable[bytes], terminator: bytes = b"\n") -> None:
        self._write_bytes(self._joined(lines, terminator))

    def _write_bytes(self, data: bytes) -> None:
        if not data:
            return
        try:
            write_all(self._stream, data)
        except OSError as error:
            raise _write_error(error) from None

    async def _write_when_ready(self, lines: Iterable[bytes], terminator: bytes, pending: bytearray) -> None:
        """Like `_write`, but leave the last few bytes in `pending`. An error or a cancellation discards them."""
        pending += self._joined(lines, terminator)
        if len(pending) >= select.PIPE_BUF:
            from raftkv.cli.output.backpressure import drain

            try:
                await drain(pending, self._stream)
            except BaseException as error:
                pending.clear()
                raise _write_error(error) if isinstance(error, OSError) else error from None

    @property
    def stream(self) -> BinaryIO:
        """The stream that this printer writes to."""
        return self._stream

    def onto(self, stream: BinaryIO, output: str) -> Printer:
        """Return a printer that writes to `stream` in the format `output`, and is otherwise like this one."""
        return Printer(output, stream, nil=self.nil)


def _parts_of(result: Values | Pairs | Lines) -> AbstractAsyncContextManager[AsyncIterator[Any]]:
    """An abandoned generator would be closed at the loop's end, concurrently with those that it is closing itself."""
    parts = result.values if isinstance(result, Values) else result.pairs if isinstance(result, Pairs) else result.lines
    return aclosing(parts) if isinstance(parts, AsyncGenerator) else nullcontext(parts)


def write_all(stream: BinaryIO, data: bytes) -> None:
    """With PYTHONUNBUFFERED, standard output is a raw file, whose `write` returns early after a signal."""
    written: int | None = stream.write(data)
    while written is not None and written < len(data):
        data = data[written:]
        written = stream.write(data)
    if written is None:
        raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))


def _folded(lines: Iterable[bytes], columns: int) -> Iterator[bytes]:
    """Word-wrap the lines that are wider than the window."""
    from raftkv.cli.output.folding import fold

    for text in lines:
        for line in text.decode().split("\n"):
            yield fold(line, columns).encode()


def has_lost_reader(stream: BinaryIO) -> bool:
    """Return whether `stream` is a pipe, socket or terminal whose other end is closed, without writing to it."""
    poll = select.poll()
    try:
        poll.register(stream, select.POLLOUT)
    except (TypeError, OSError):  # it has no file descriptor
        return False
    return any(events & (select.POLLERR | select.POLLHUP) for _, events in poll.poll(0))


def _write_error(error: OSError) -> Exception:
    """Return the exception to raise after a failed write to standard output.

    It distinguishes a closed pipe (OutputClosed) from a failure such as a full disk (OutputFailed).
    """
    if isinstance(error, BrokenPipeError):
        return OutputClosed()
    return OutputFailed(f"can't write to standard output: {error.strerror}")


def note(text: str) -> None:
    """Write one line to standard error. Write errors are ignored."""
    if sys.stderr is None:
        return  # print would use standard output instead
    try:
        line = one_line(without_secrets(text))
        if len(line) > WINDOW_COLUMNS_MIN and sys.stderr.isatty():
            from raftkv.cli.output.folding import folded

            line = folded(line, sys.stderr)
        print(f"{line}\n", end="", file=sys.stderr, flush=True)  # one write, also with PYTHONUNBUFFERED
    except (OSError, ValueError):
        pass


def without_secrets(text: str) -> str:
    """Mask secrets and cluster keys: an error may quote one that was pasted in place of a command or an argument.

    The password in a Redis URL is masked too.
    """
    if SECRET_PREFIX not in text and "://" not in text:
        return text
    import re

    text = re.sub(r"(?i)((?:redis|valkey)s?://)[^\s\[]\S*@", r"\1***@", text)  # [ begins the URL's syntax in advice
    return re.sub(f"{SECRET_PREFIX}[0-9a-f]{{16,}}", f"{SECRET_PREFIX}***", text)


def settle_stdout() -> None:
    """Flush standard output, or drop what can't be written, so that the interpreter's last flush can't fail."""
    try:
        sys.stdout.flush()
        return
    except (OSError, ValueError):
        pass
    try:
        nothing = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nothing, sys.stdout.fileno())
    except (OSError, ValueError):
        pass


def colours_wanted(stream: IO[Any], environment: Mapping[str, str]) -> bool:
    """Whether `stream` is a terminal with colours, and NO_COLOR isn't set (no-color.org)."""
    return stream.isatty() and not environment.get("NO_COLOR") and environment.get("TERM", "dumb") != "dumb"
