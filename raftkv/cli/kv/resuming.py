"""Says how far a long command has come, and how to resume it, after Ctrl-C."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session


@contextmanager
def advice_when_cancelled(session: Session, text: Callable[[], str]) -> Iterator[None]:
    """Like `Session.on_interrupt`, but give no advice until the cancellation has reached the block.

    A script prints its message before it cancels its commands, and the shell may leave an Export suspended.
    """
    with session.on_interrupt() as advice:
        try:
            yield
        except asyncio.CancelledError:
            advice.text = text
            raise
