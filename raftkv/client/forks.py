"""Has clients begin anew in the child of a fork, without what the fork has copied of them.

The child has the parent's connections, epoll instance, client id and numbers of writes. Whatever it sent would go out
in the parent's name, and servers would take it for a repetition. So everything that is registered here begins anew in
the child: at the fork, or at its first use there, since some servers fork without telling Python (uWSGI).

Nothing here may reach the parent: a descriptor is replaced, never closed by its owner, who would say farewell on the
connection, or remove it from the epoll instance that both have.
"""

from __future__ import annotations

import os
import selectors
import sys
import weakref
from typing import Protocol


class Forked(Protocol):
    """An object that belongs to the process in which it was made, for instance because it has connections."""

    def begin_anew(self) -> None:
        """Forget what was copied from the parent process. Do nothing in the process in which the object was made."""


_watched: weakref.WeakSet[Forked] = weakref.WeakSet()


def watch(made: Forked) -> None:
    """Have `made.begin_anew()` called in the child of each fork."""
    _watched.add(made)


def let_go(descriptor: int) -> None:
    """Close this process's copy of a descriptor. The number stays taken until the object that owns it closes it too."""
    nothing = os.open(os.devnull, os.O_RDWR)
    os.dup2(nothing, descriptor, inheritable=False)
    os.close(nothing)


def new_selector() -> selectors.BaseSelector:
    """Return a selector whose event loop can be closed in the child of a fork, after `detach_selector`.

    The default on macOS can't: a child does not inherit a kqueue. poll(2) keeps no state in the kernel.
    """
    return selectors.PollSelector() if sys.platform == "darwin" else selectors.DefaultSelector()


def detach_selector(selector: selectors.BaseSelector) -> None:
    """Replace this process's copy of an epoll instance by an empty one, so that changes do not affect the parent."""
    if sys.platform == "linux" and isinstance(selector, selectors.EpollSelector):
        with selectors.EpollSelector() as empty:
            os.dup2(empty.fileno(), selector.fileno(), inheritable=False)


def _after_fork() -> None:
    for made in list(_watched):
        made.begin_anew()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
