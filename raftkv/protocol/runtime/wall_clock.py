"""The wall clock, for code that also runs in the simulator. Use it for times that users see, and never for safety."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable


def wall_clock() -> Callable[[], float]:
    """Return the running loop's source of Unix time, in seconds. Only a simulated loop has one of its own."""
    return getattr(asyncio.get_running_loop(), "unix_time", time.time)
