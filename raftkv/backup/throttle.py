"""A rate limiter, in bytes per second, that several tasks can share."""

from __future__ import annotations

import asyncio

CREDIT_S = 0.1
"""After a pause, the bytes of so much time may pass at once."""


class Throttle:
    """Lets `bytes_per_s` pass, or any number if that is 0."""

    def __init__(self, bytes_per_s: int = 0) -> None:
        self._bytes_per_s = bytes_per_s
        self._free_s = float("-inf")

    def step_bytes(self, bytes_max: int) -> int:
        """Return how many bytes to send at a time: at most `bytes_max`, and at most those of one second."""
        return min(bytes_max, self._bytes_per_s or bytes_max)

    async def wait(self, size_bytes: int) -> None:
        """Wait until so many more bytes may pass."""
        if self._bytes_per_s:
            now_s = asyncio.get_running_loop().time()
            self._free_s = max(self._free_s, now_s - CREDIT_S) + size_bytes / self._bytes_per_s
            await asyncio.sleep(self._free_s - now_s)
