"""DNS resolution in daemon threads that never delay shutdown.

A lookup can't be cancelled, and takes 10 s or more if no name server responds. Event loops resolve names in threads
that must finish before the loop or the process can exit. This module instead uses one thread per name, never joined.

A caller that times out and retries gets the result of the lookup that is in progress or has just finished, so even a
slow lookup eventually succeeds.
"""

from __future__ import annotations

import asyncio
import os
import socket
import threading
import time
from concurrent.futures import Future
from typing import Any

from raftkv.protocol.addresses import is_ip_address

KEPT_S = 1.0
"""How long an answer is kept for callers that gave up shortly before it came, and ask again."""

_under_way: dict[tuple[int, str], Future[list[str]]] = {}
"""The lookups under way, by process and host. A process that was made by fork has none of its parent's threads, so it
must not wait for its parent's lookups."""


async def look_up(host: str) -> list[str]:
    """Return the host's addresses as text, at least one, in the order in which to try them.

    Raise OSError if there is none, and UnicodeError if this can't be the name of a host.
    """
    simulated = getattr(asyncio.get_running_loop(), "look_up", None)
    if simulated is not None:
        addresses: list[str] = simulated(host)
        return addresses
    if is_ip_address(host):
        return [host]
    name = (os.getpid(), host)
    found = _under_way.get(name)
    if found is None:
        found = _under_way[name] = Future()
        found.set_running_or_notify_cancel()  # from here on whoever gives up can't cancel it for the others
        threading.Thread(target=_look_up, args=(name, found), name=f"lookup of {host}", daemon=True).start()
    return await asyncio.wrap_future(found)


def _look_up(name: tuple[int, str], found: Future[list[str]]) -> None:
    try:
        infos = socket.getaddrinfo(name[1], None, type=socket.SOCK_STREAM)
        addresses = list(dict.fromkeys(_as_text(info[4]) for info in infos))
    except Exception as error:
        _under_way.pop(name, None)
        found.set_exception(error)
    else:
        found.set_result(addresses)
        time.sleep(KEPT_S)
        _under_way.pop(name, None)


def _as_text(address: tuple[Any, ...]) -> str:
    """Return an address as text. An IPv6 address that is valid on one link only is followed by the link's number."""
    scope = address[3] if len(address) > 3 else 0
    return f"{address[0]}%{scope}" if scope else str(address[0])
