"""Fork safety: resets clients in the child process, discarding the state inherited from the parent.

The child inherits the parent's connections, epoll instance, client ID and sequence numbers, so servers would treat its
writes as retries of the parent's. Every object registered here is therefore reset in the child: at the fork, or on
first use, because some servers fork without notifying Python (uWSGI).

The reset must never affect the parent. A descriptor is replaced, never closed by its owner, because the owner would
shut down the shared connection or remove it from the shared epoll instance.
"""

from __future__ import annotations

import os
import weakref
from contextlib import AbstractContextManager
from typing import Protocol

from raftkv.protocol.runtime.unpatched import thread


class Forked(Protocol):
    """An object that belongs to the process in which it was made, for instance because it has connections."""

    def reset_after_fork(self) -> None:
        """Forget what was copied from the parent process. Do nothing in the process in which the object was made."""


_watched: weakref.WeakSet[Forked] = weakref.WeakSet()
_locks: dict[int, AbstractContextManager[object]] = {}


def watch(made: Forked) -> None:
    """Have `made.reset_after_fork()` called in the child of each fork."""
    _watched.add(made)


def resetting() -> AbstractContextManager[object]:
    """Return this process's lock for resets: several threads may be the first to use a client.

    A reset records the process ID last, because other threads compare it without the lock.
    """
    return _locks.setdefault(os.getpid(), thread.RLock())


def let_go(descriptor: int) -> None:
    """Close this process's copy of a descriptor. The number stays taken until the object that owns it closes it too."""
    nothing = os.open(os.devnull, os.O_RDWR)
    os.dup2(nothing, descriptor, inheritable=False)
    os.close(nothing)


def _after_fork() -> None:
    for made in list(_watched):
        made.reset_after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
