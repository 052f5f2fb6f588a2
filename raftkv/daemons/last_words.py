"""Formats a daemon's one-line fatal error, and determines whether a restart could help."""

from __future__ import annotations

from raftkv.storage.errors import StorageError


class ForGood(str):
    """The last words of a daemon that would end in the same way after a restart, until somebody has changed something.

    By its exit status such a daemon tells the service manager not to restart it.
    """

    __slots__ = ()


def last_words(who: str, error: StorageError) -> str:
    """Return the line with which the daemon called `who` ends because of a storage error."""
    text = f"{who}: {error}"
    return ForGood(text) if error.is_for_good else text
