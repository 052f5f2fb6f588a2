"""The state that the shell's loop shares with the backslash commands."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass

from raftkv.cli.interpreter.command_table import Call


@dataclass(slots=True)
class ShellState:
    """The shell's settings, and what it is running."""

    environment: Mapping[str, str]
    timing: bool = False
    paging: bool = True
    last_line: str = ""
    """The line that `\\watch` repeats by default."""
    running: Call | None = None
    """The call that Ctrl-C cancels, and that an error message names."""
    has_foreground_program: bool = False
    foreground_was_interrupted: bool = False

    @contextmanager
    def in_foreground(self) -> Iterator[None]:
        """Leave Ctrl-C to another program, such as a pager, which has the terminal during the block."""
        self.has_foreground_program, self.foreground_was_interrupted = True, False
        try:
            yield
        finally:
            self.has_foreground_program = False
