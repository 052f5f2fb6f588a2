"""Formats a daemon's one-line fatal error, and determines whether a restart could help."""

from __future__ import annotations

from raftkv.protocol.replies.nodes import Fault
from raftkv.raft.errors import SafetyViolation
from raftkv.storage.errors import DAMAGE_ERRORS, StorageError


class ForGood(str):
    """The last words of a daemon that would end in the same way after a restart, until somebody has changed something.

    By its exit status such a daemon tells the service manager not to restart it.
    """

    __slots__ = ()
    fault = Fault.MISCONFIGURED


class DataDamaged(ForGood):
    __slots__ = ()
    fault = Fault.DAMAGED


class Rejected(ForGood):
    __slots__ = ()
    fault = Fault.REJECTED


class Contradicted(ForGood):
    __slots__ = ()
    fault = Fault.CONTRADICTED


class Unsafe(ForGood):
    __slots__ = ()
    fault = Fault.UNSAFE


def fault_of(text: str) -> Fault:
    """Return the kind of failure that a daemon's last words stand for. A node rebuilds only for some kinds."""
    return text.fault if isinstance(text, ForGood) else Fault.CRASHED


def last_words(who: str, error: StorageError | SafetyViolation) -> str:
    """Return the line with which the daemon called `who` ends because of its own or its group's data."""
    if isinstance(error, SafetyViolation):
        return Contradicted(
            f"{who}: the group contradicts this replica's log ({error}); another replica's disk probably lost data or "
            "was rolled back; keep this data directory, which may hold the only copy of acknowledged writes, and see "
            "`raftkv manual integrity`"
        )
    text = f"{who}: {error}"
    if not error.is_for_good:
        return text
    return DataDamaged(text) if isinstance(error, DAMAGE_ERRORS) else ForGood(text)
