"""Output sinks of the shell: the screen, a pager for output larger than the screen, or a pipe to a shell command.

A sink is a byte stream for a `Printer`; its `drain` method provides backpressure. If a pager is available, output is
buffered until it exceeds the screen or the command ends.
"""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import shutil
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, BinaryIO, TypeVar, cast

from prompt_toolkit.utils import get_cwidth

from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.output.printers import write_all
from raftkv.cli.output.results import Emit, Feed, Lines, Pairs, Result, Values

T = TypeVar("T")

LESS_OPTIONS = "FRX"
"""The variable LESS for the pager, unless the user has set it.

F: end at once if the text fits on the screen. R: let colours through. X: leave the text on the screen.
"""
KEPT_ROWS = 2
"""Rows of the screen that are kept free, for the command and the next prompt."""


class Sink:
    """Takes the output of a command, and writes it to standard output. It is the base of the other sinks."""

    def __init__(self, stream: BinaryIO) -> None:
        self.stream = stream

    @property
    def as_stream(self) -> BinaryIO:
        """This sink, typed as the stream that a Printer writes to: that only uses isatty, write and flush."""
        return cast("BinaryIO", self)

    def isatty(self) -> bool:
        """Whether the output is shown on a terminal."""
        return self.stream.isatty()

    def write(self, data: bytes) -> int:
        """Write the bytes, and return how many that are."""
        return self.stream.write(data)

    def flush(self) -> None:
        """Show what has been written."""
        self.stream.flush()

    async def drain(self) -> None:
        """Wait until more may be written. Raises BrokenPipeError when nobody reads any more."""

    async def finish(self) -> None:
        """End the output of a command, and wait until its reader has read all of it."""


class IntoProcess(Sink):
    """Writes to the standard input of a process, which a subclass starts."""

    def __init__(self, stream: BinaryIO) -> None:
        super().__init__(stream)
        self.process: Process | None = None

    def write(self, data: bytes) -> int:
        """Write the bytes. Raises BrokenPipeError if the process doesn't read any more."""
        assert self.process is not None and self.process.stdin is not None
        if self.process.stdin.is_closing():
            raise BrokenPipeError
        self.process.stdin.write(data)
        return len(data)

    def flush(self) -> None:
        """Do nothing: the event loop passes on what the process can take."""

    async def drain(self) -> None:
        """Wait until the process has read most of the output. Raises BrokenPipeError if it doesn't read any more."""
        if self.process is not None and self.process.stdin is not None:
            try:
                await self.process.stdin.drain()
            except ConnectionResetError:
                raise BrokenPipeError from None

    async def finish(self) -> None:
        """Close the input of the process, and wait for its end."""
        if self.process is None:
            return
        assert self.process.stdin is not None
        self.process.stdin.close()
        await self.process.wait()
        with suppress(ConnectionError):  # asyncio reports a broken pipe later, unless somebody asks for it
            await self.process.stdin.wait_closed()


class ShellPipe(IntoProcess):
    """Writes to a command of the user's shell, as for `scan | wc -l`."""

    def __init__(self, stream: BinaryIO, command: str) -> None:
        super().__init__(stream)
        self._command = command

    def isatty(self) -> bool:
        """Return False, because a command reads the output."""
        return False

    async def start(self) -> None:
        """Start the shell command, which then waits for the output."""
        self.process = await asyncio.create_subprocess_shell(self._command, stdin=PIPE)


class Paged(IntoProcess):
    """Writes to the screen, or to a pager if the output is taller or wider than the screen."""

    def __init__(self, stream: BinaryIO, pager: list[str], size: Callable[[], os.terminal_size]) -> None:
        super().__init__(stream)
        self._pager = pager
        self._columns, rows = size()
        self._rows_left = rows - KEPT_ROWS
        self._waiting: list[bytes] = []
        self._too_large = False
        self._direct = False  # there is no pager: everything goes to the screen

    def write(self, data: bytes) -> int:
        """Write the bytes. They are held back until it is clear whether all output fits on the screen."""
        if self._direct:
            return self.stream.write(data)
        if self.process is not None:
            return super().write(data)
        self._waiting.append(data)
        for line in data.removesuffix(b"\n").split(b"\n") if not self._too_large else ():
            width = get_cwidth(_shown(line)) if len(line) <= 8 * self._columns else len(line)
            self._rows_left -= 1
            self._too_large |= self._rows_left < 0 or width > self._columns
        return len(data)

    def flush(self) -> None:
        """Flush output that goes straight to the screen. Output that is held back stays there."""
        if self._direct:
            self.stream.flush()

    async def drain(self) -> None:
        """Start the pager if the output turns out not to fit on the screen, and wait until the pager keeps up."""
        if self._too_large and self.process is None and not self._direct:
            await self._start()
        await super().drain()

    async def finish(self) -> None:
        """Show output that fits on the screen. If there is a pager, wait until the user has left it."""
        with suppress(BrokenPipeError):
            await self.drain()
        if self.process is None:
            write_all(self.stream, b"".join(self._waiting))
            self.stream.flush()
            self._waiting.clear()
        await super().finish()

    async def _start(self) -> None:
        environment = {"LESS": LESS_OPTIONS, **os.environ}
        waiting, self._waiting = self._waiting, []
        try:
            self.process = await asyncio.create_subprocess_exec(*self._pager, stdin=PIPE, env=environment)
        except OSError:
            self._direct = True
        self.write(b"".join(waiting))


_COLOUR = re.compile("\x1b\\[[0-9;]*m")


def _shown(line: bytes) -> str:
    """Return a line without its colour codes, which take no room on the screen."""
    return _COLOUR.sub("", line.decode("utf-8", "replace"))


def find_pager(environment: Mapping[str, str]) -> list[str] | None:
    """Return the command of the pager: that in `$PAGER`, or else `less` or `more`. None means to use no pager.

    The user wants none if PAGER is empty or `cat`.
    """
    given = environment.get("PAGER")
    if given is None:
        return next(([name] for name in ("less", "more") if shutil.which(name)), None)
    try:
        words = shlex.split(given)
    except ValueError:
        words = []
    return words if words and words != ["cat"] else None


def paced(result: Result, sink: Sink, note_keys: Callable[[list[bytes]], None]) -> Result:
    """Return the result so that its parts, such as the pairs of Scan, come only as fast as the sink takes them.

    Keys in them are passed to `note_keys`.
    """
    if isinstance(result, Pairs):
        return Pairs(_paced(result.pairs, sink, lambda pair: note_keys([pair[0]])))
    if isinstance(result, Values):
        return Values(_paced(result.values, sink, lambda value: note_keys([value.key])))
    if isinstance(result, Lines):
        return Lines(_paced(result.lines, sink, lambda line: None))
    if isinstance(result, Feed):
        return Feed(lambda emit: result.run(partial(_emit_paced, emit, sink)))
    return result


async def _emit_paced(emit: Emit, sink: Sink, parts: Sequence[Any]) -> None:
    await emit(parts)
    await sink.drain()


async def _paced(parts: AsyncIterator[T], sink: Sink, seen: Callable[[T], None]) -> AsyncIterator[T]:
    async for part in parts:
        seen(part)
        yield part
        await sink.drain()


def check_shell_command(command: str) -> None:
    """Raise LocalFailure if there is no command behind the `|` of a line."""
    if not command:
        raise LocalFailure('missing shell command after |; write "|" in quotes for a literal |')
