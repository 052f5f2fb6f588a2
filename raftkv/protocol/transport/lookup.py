"""DNS resolution in daemon threads that never delay shutdown.

A lookup can't be cancelled, and takes 10 s or more if no name server responds. Event loops resolve names in threads
that must finish before the loop or the process can exit. This module instead uses one thread per name, and joins it
only after the lookup has ended.

A caller that times out and retries gets the result of the lookup that is in progress or has just finished, so even a
slow lookup eventually succeeds.
"""

from __future__ import annotations

import _socket
import asyncio
import contextlib
import math
import os
import socket
import time
from functools import partial
from typing import Any

from raftkv.protocol.addresses import is_ip_address
from raftkv.protocol.runtime import unpatched
from raftkv.protocol.runtime.native_thread import NativeThread

KEPT_S = 1.0
"""How long a result is cached, for callers that timed out shortly before it arrived and then retry."""

_latest: dict[tuple[int, str], _Lookup] = {}
"""The latest lookup, by process and host. A forked child must not wait for the threads of its parent."""


async def look_up(host: str) -> list[str]:
    """Return the host's addresses as text, at least one, in the order in which to try them.

    Raise OSError if there is none, and UnicodeError if the host name is invalid.
    """
    simulated = getattr(asyncio.get_running_loop(), "look_up", None)
    if simulated is not None:
        addresses: list[str] = simulated(host)
        return addresses
    if is_ip_address(host):
        return [host]
    name = (os.getpid(), host)
    lookup = _latest.get(name)
    if lookup is None or time.monotonic() >= lookup.expires_s:
        lookup = _Lookup()
        try:
            lookup.thread = NativeThread(partial(lookup.run, host))
        except RuntimeError:  # too many threads, or the interpreter is exiting
            lookup.run(host)
        _latest[name] = lookup
    return await lookup.result()


class _Lookup:
    """One getaddrinfo call, shared by tasks of several loops. It uses no lock, because gevent may patch locks."""

    def __init__(self) -> None:
        self.expires_s = math.inf
        self.thread: NativeThread | None = None
        self._outcome: list[str] | Exception | None = None
        self._waiters: dict[asyncio.Event, asyncio.AbstractEventLoop] = {}

    async def result(self) -> list[str]:
        done = asyncio.Event()
        self._waiters[done] = asyncio.get_running_loop()
        try:
            while self._outcome is None:
                await done.wait()
        finally:
            del self._waiters[done]
        thread, self.thread = self.thread, None
        if thread is not None:
            thread.join()
        if isinstance(self._outcome, Exception):
            raise self._outcome
        return self._outcome

    def run(self, host: str) -> None:
        resolver = _socket if unpatched.green_library() else socket
        try:
            infos = resolver.getaddrinfo(host, None, type=socket.SOCK_STREAM)
            self._outcome = list(dict.fromkeys(_as_text(*address) for *_, address in infos))
            self.expires_s = time.monotonic() + KEPT_S
        except Exception as error:
            self.expires_s, self._outcome = -math.inf, error
        for done, loop in self._waiters.copy().items():
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(done.set)


def _as_text(host: Any, port: Any, flow: int = 0, scope: int = 0) -> str:
    """Return the host of a socket address as text. A link-local IPv6 address is followed by its scope ID."""
    return f"{host}%{scope}" if scope else str(host)
