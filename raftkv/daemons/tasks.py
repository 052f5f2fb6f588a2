"""A set of background tasks that keeps references to them and cancels them in start order.

Every background task of a daemon belongs to such a set. asyncio.TaskGroup is unsuitable because it cancels tasks in
memory address order, which varies between runs; the simulator needs a deterministic order.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any


class Tasks:
    """A set of background tasks. `on_crash` gets the name and the exception of a task that failed."""

    def __init__(self, on_crash: Callable[[str, BaseException], None], parent: Tasks | None = None) -> None:
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._on_crash = on_crash
        self._parent = parent
        self._is_cancelled = False

    def child(self) -> Tasks:
        """Return a subset that can be cancelled on its own. This set still reports and awaits its tasks."""
        return Tasks(lambda name, error: None, self)

    def start(self, coroutine: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        if self._parent is None:
            task = asyncio.get_running_loop().create_task(coroutine, name=name)
        else:
            task = self._parent.start(coroutine, name)
        self._tasks[task] = None
        task.add_done_callback(self._ended)
        if self._is_cancelled:
            task.cancel()
        return task

    def cancel(self) -> None:
        """Cancel every task, oldest first, without waiting. A task that a late callback starts will never run."""
        self._is_cancelled = True
        for task in self._tasks:
            task.cancel()

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_crash(task.get_name(), error)

    async def cancel_all(self) -> None:
        """Cancel every task, oldest first, and wait until all have ended."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        for task in tasks:
            try:
                await task
            except asyncio.CancelledError:
                current = asyncio.current_task()
                if current is not None and current.cancelling():
                    raise
            except Exception:
                continue  # reported by _ended
