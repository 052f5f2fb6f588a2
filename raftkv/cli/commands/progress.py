"""A progress bar on standard error, shown only if that is a terminal."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

Show = Callable[[int, str], None]
"""The function that moves a progress bar on: it gets how much is done, and the text beside the bar."""


def progress(
    what: str, total: int | None, *, counted: bool = True, wanted: bool = True
) -> AbstractContextManager[Show]:
    """Return a progress bar for `what`, as a context. Without a terminal, or if it isn't `wanted`, it shows nothing.

    `total` is None if nobody knows how much there is to do. A `counted` bar shows numbers, any other a percentage.
    """
    if not wanted or sys.stderr is None or not sys.stderr.isatty():
        return nullcontext(lambda done, text: None)
    return _Bar(what, total, counted)


class _Bar(AbstractContextManager[Show]):
    """The progress bar on a terminal. It disappears at the end of its context."""

    def __init__(self, what: str, total: int | None, counted: bool) -> None:
        from rich.console import Console
        from rich.progress import BarColumn, MofNCompleteColumn, Progress, TaskProgressColumn, TextColumn

        class Steady(Console):
            """Never hides the cursor: a second Ctrl-C ends the program at once, and nobody would show it again."""

            def show_cursor(self, show: bool = True) -> bool:
                return False

        columns = (
            TextColumn("{task.description}", markup=False),
            BarColumn(),
            MofNCompleteColumn() if counted else TaskProgressColumn(),
            TextColumn("{task.fields[text]}", markup=False),
        )
        self._progress = Progress(
            *columns, console=Steady(stderr=True), transient=True, redirect_stdout=False, redirect_stderr=False
        )
        self._task = self._progress.add_task(what, total=total, text="")

    def __enter__(self) -> Show:
        self._progress.start()
        return self._show

    def __exit__(self, *_: object) -> None:
        self._progress.stop()

    def _show(self, done: int, text: str) -> None:
        self._progress.update(self._task, completed=done, text=text)
