"""The result types of commands: plain values that a printer formats.

Results hold data, never formatted output. Failures are raised as exceptions. These classes, like the others that every
command imports, are Structs: a dataclass takes ten times as long to define.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import Any

from msgspec import Struct, field

from raftkv.cli.exit_codes import ExitCode, one_line
from raftkv.cli.interpreter.options import OptionValues


class Outcome(Struct, frozen=True):
    """The base class of results, which provides the exit code."""

    @property
    def exit_code(self) -> ExitCode:
        """The command's exit code, once the result has been printed."""
        return ExitCode.DONE


class Done(Outcome, frozen=True):
    """The command has succeeded. `fields` are the values that it reports, such as the new version of a key."""

    fields: Mapping[str, Any] = field(default_factory=dict)


class DoneSoFar(Done, frozen=True, kw_only=True):
    """A result that must be printed at once, because it would be lost otherwise. `rest` then finishes the command."""

    rest: Callable[[], Awaitable[None]]


class Nothing(Outcome, frozen=True):
    """The command has finished, and prints nothing in any format."""


class Previewed(Outcome, frozen=True):
    """What a preview returns to pass `options` to the call that follows it."""

    options: OptionValues


class Found(Outcome, frozen=True):
    """What Get returns for a key that exists: its value and version."""

    key: bytes
    value: bytes
    version: int


class Missing(Outcome, frozen=True):
    """What Get returns for a key that doesn't exist."""

    key: bytes

    @property
    def exit_code(self) -> ExitCode:
        return ExitCode.NOT_FOUND


class Values(Outcome, frozen=True):
    """What Get returns for several keys, in their order, as the answers arrive.

    The printer returns the exit code of a missing key if there is one.
    """

    values: AsyncIterator[Found | Missing]


class Pairs(Outcome, frozen=True):
    """What Scan returns: keys and their values, in key order, as they arrive from the servers."""

    pairs: AsyncIterator[tuple[bytes, bytes]]


class Lines(Outcome, frozen=True):
    """A result that arrives in parts, such as the lines of Export. A part that is an `Outcome` sets the exit code.

    `code_if_any` is the exit code if there is at least one part. A result that `reads_snapshot` needs the event loop to
    keep its snapshot alive, even while the output is blocked.
    """

    lines: AsyncIterator[Any]
    code_if_any: ExitCode = ExitCode.DONE
    reads_snapshot: bool = False


Emit = Callable[[Sequence[Any]], Awaitable[None]]
"""Prints and flushes parts of a `Feed`. Even without parts, it raises an error if the output has no reader any more."""


class Feed(Outcome, frozen=True):
    """What Watch returns: an endless stream of output, which is never buffered or paged. `run` produces it."""

    run: Callable[[Emit], Awaitable[None]]


class Survey(Outcome, frozen=True, kw_only=True):
    """The base class of results that combine the answers of many daemons. Each is defined with its command.

    The result is partial unless `unanswered` is empty. That has a phrase for each gap: `group 2 has no leader`.
    """

    unanswered: Sequence[str] = ()

    @property
    def exit_code(self) -> ExitCode:
        return ExitCode.UNHEALTHY if self.unanswered else ExitCode.DONE

    def gaps(self) -> list[str]:
        """Return the last lines of a partial result."""
        return [f"PARTIAL: {one_line(gap)}" for gap in self.unanswered]


class Text(Outcome, frozen=True):
    """Human-readable text, such as help. It is the same in all output formats."""

    text: str
    code: ExitCode = ExitCode.DONE

    @property
    def exit_code(self) -> ExitCode:
        return self.code


Result = Outcome
"""What a handler returns. A result type that only one command has is defined with that command."""


def count(number: int, noun: str) -> str:
    """Return a number with its noun, in the plural where needed: `1 write`, `2 writes`, `2 processes`."""
    if number == 1:
        return f"1 {noun}"
    return f"{number} {noun}es" if noun.endswith("s") else f"{number} {noun}s"


def size_text(size_bytes: int) -> str:
    """Format a size, such as `1.5 MB`."""
    return f"{size_bytes / 1e6:.1f} MB" if size_bytes >= 1_000_000 else f"{size_bytes / 1e3:.1f} kB"
