"""Progress bars on standard error, shown only if that is a terminal. A bar disappears at the end of its context."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from raftkv.cli.output.results import size_text

Show = Callable[[int, str], None]
"""Updates a bar: `show(done, text)`. The text's first line appears beside the bar, and any others below it."""
ShowPhase = Callable[[str, float, float | None, str], None]
"""Updates a bar, including its label and total: `show(label, done, total, text)`."""


def shows_progress() -> bool:
    return sys.stderr is not None and sys.stderr.isatty() and os.environ.get("TERM") != "dumb"


@contextmanager
def progress(label: str, total: int | None, *, counted: bool = True, wanted: bool = True) -> Iterator[Show]:
    """Show a progress bar, if it is `wanted`.

    `total` is None if the amount of work is unknown. A `counted` bar shows numbers, any other a percentage.
    """
    with phased_progress(label, total, counted=counted, wanted=wanted) as show:
        yield lambda done, text: show(label, done, total, text)


@contextmanager
def byte_progress(label: str, total_bytes: int) -> Iterator[Callable[[int], None]]:
    """Show a progress bar for a transfer. Yield the function that advances it by a number of bytes."""
    done_bytes = 0
    with progress(label, total_bytes, counted=False) as show:

        def advance(size_bytes: int) -> None:
            nonlocal done_bytes
            done_bytes += size_bytes
            show(done_bytes, f"{size_text(done_bytes)} of {size_text(total_bytes)}")

        yield advance


@contextmanager
def phased_progress(label: str, total: int | None, *, counted: bool, wanted: bool) -> Iterator[ShowPhase]:
    """Like `progress`, for work in several phases. `label` and `total` apply until the first update."""
    if not wanted or not shows_progress():
        yield lambda label, done, total, text: None
        return
    from rich.console import Console, RenderableType
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TaskProgressColumn, TextColumn
    from rich.text import Text

    class VisibleCursorConsole(Console):
        """Never hides the cursor: a second Ctrl-C exits immediately, and would leave it hidden."""

        def show_cursor(self, show: bool = True) -> bool:
            return False

    class DetailedProgress(Progress):
        def get_renderables(self) -> Iterable[RenderableType]:
            yield from super().get_renderables()
            yield from (Text(task.fields["details"]) for task in self.tasks if task.fields["details"])

    columns = (
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        MofNCompleteColumn() if counted else TaskProgressColumn(),
        TextColumn("{task.fields[text]}", markup=False),
    )
    console = VisibleCursorConsole(stderr=True)
    bar = DetailedProgress(*columns, console=console, transient=True, redirect_stdout=False)  # notes go above the bar
    task = bar.add_task(label, total=total, text="", details="")

    def show(label: str, done: float, total: float | None, text: str) -> None:
        beside, _, below = text.partition("\n")
        bar.update(task, description=label, completed=done, total=total, text=beside, details=below)

    with bar:
        yield show
