"""Callbacks through which the replica runtime delivers the result of a command or read."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

Deliver = Callable[[Any, Any], None]
"""Called as deliver(token, result). The result is an array or an error for a command; None or an error for a read."""
Waiter = tuple[Deliver, Any]


def deliver_to_all(waiters: list[Waiter], result: Any) -> None:
    """Give the same result to all waiting callers."""
    for deliver, token in waiters:
        deliver(token, result)
