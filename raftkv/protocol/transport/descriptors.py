"""The file descriptor limit, and the reserve of descriptors that connections may not use.

A daemon with no free descriptor can't create its next log file, and exits. It therefore refuses new connections before
it runs out: first from clients, then also from peers and health probes.
"""

from __future__ import annotations

import asyncio

WANTED = 32_768
"""The limit of open files that a daemon sets for itself, if permitted: enough for all connections that it accepts from
native and from Redis clients, and for the reserve."""
RESERVE_SHARE = 4
"""The reserve is the limit of open files, divided by this. Half of the reserve is for new connections of peers and
probes, the other half for files and for connections that the daemon dials."""
BACKLOG_MAX = 1024


def raise_limit() -> None:
    """Raise this process's soft limit of open files to WANTED, or to the hard limit if that is lower."""
    try:
        import resource
    except ImportError:
        return  # Windows has no such limit
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = WANTED if hard == resource.RLIM_INFINITY else min(WANTED, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except (OSError, ValueError):
            pass  # macOS may allow less than it reports


def limit() -> int | None:
    """How many files this process may have open; None if there is no limit."""
    try:
        import resource
    except ImportError:
        return None
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return None if soft == resource.RLIM_INFINITY else soft


def backlog() -> int:
    """Return the backlog for a listening socket.

    The loop may accept the whole backlog in one iteration, before any connection can be refused. So it must fit into
    the reserve of file descriptors.
    """
    most = limit()
    return BACKLOG_MAX if most is None else max(1, min(BACKLOG_MAX, most // RESERVE_SHARE // 4))


def is_reserved(descriptor: int) -> bool:
    most = limit()
    return most is not None and descriptor >= most - most // RESERVE_SHARE


def shortage(transport: asyncio.BaseTransport | None, *, is_client: bool) -> str | None:
    """Return the reason to refuse a newly accepted connection, or None if there are enough descriptors.

    The system gives a new connection the lowest free descriptor. So its number tells how many are in use.
    """
    sock = None if transport is None else transport.get_extra_info("socket")
    most = limit()
    if sock is None or most is None:
        return None
    reserve = most // RESERVE_SHARE
    if sock.fileno() < most - (reserve if is_client else reserve // 2):
        return None
    return f"its limit of {most} open files (ulimit -n) allows no more connections"
