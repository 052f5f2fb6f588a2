"""Who holds a named lock: the records in the replies to HOLDER and LOCKS (`requests/inspection.py`).

Replies never contain any part of a key's value, not even the holder ID. This module must never do I/O.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, Any, Final, NamedTuple

from raftkv.protocol.limits import ID_BYTES
from raftkv.protocol.typed import decode

HOLDER_ID_BYTES: Final = 2 * ID_BYTES
HOLD_INTERVAL_S: Final = 2.0
SETTLE_S: Final = HOLD_INTERVAL_S + 0.25
"""LOCKS waits until the replica has led, and served its shards, for this long. The holders have sent HOLD by then."""
SEARCH_MS_MAX: Final = 600_000
TEXT_CHARS_MAX: Final = 100
"""The longest host, program or user name."""
LISTED_MAX: Final = 5_000
LISTED_BYTES_MAX: Final = 1024 * 1024
"""The most locks in a reply, and the most bytes of their keys."""


class Stop(IntEnum):
    """Why a listing has ended."""

    COMPLETE = 0
    UNSEARCHED = 1
    """The search of the expiring keys is incomplete, so locks that are not `is_claimed` may be missing."""
    FULL = 2
    """The reply has reached its limits."""


class Process(NamedTuple):
    """A holder's description of itself. Nothing verifies it."""

    host: str
    pid: Annotated[int, "any that the holder has sent"]
    program: str
    os_user: str


class Holder(NamedTuple):
    """A described holder. `user` and `address` are those of its connection; they are empty without a login, or if
    a daemon has relayed the request. `silent_ms` is the time since its last HOLD."""

    process: Process
    user: str
    address: str
    age_ms: int
    silent_ms: int


class HeldLock(NamedTuple):
    """A lock or election. Without a `holder`, `watchers` has the addresses of a few clients that watch the key and
    may write it, one of which may be the holder."""

    name: bytes
    is_election: bool
    ttl_ms: int
    waiters: int
    holder: Holder | None
    watchers: list[str]

    @property
    def is_claimed(self) -> bool:
        """Whether a client treats the key as a lock. Otherwise it may be an ordinary key, such as a cached hash."""
        return bool(self.holder or self.watchers or self.waiters)


def holder_id_of(value: bytes) -> str | None:
    """Return the ID with which a lock's value begins; None for any other value. An election's goes on after a space."""
    holder_id, _, _ = value[: HOLDER_ID_BYTES + 1].partition(b" ")
    is_id = len(holder_id) == HOLDER_ID_BYTES and not holder_id.strip(b"0123456789abcdef")
    return holder_id.decode() if is_id else None


def safe_text(text: str) -> str:
    """Truncate an untrusted text, and escape its control characters."""
    chars = [char if char.isprintable() else ascii(char)[1:-1] for char in text[:TEXT_CHARS_MAX]]
    return "".join(chars)[:TEXT_CHARS_MAX]


def safe_process(host: str, pid: int, program: str, os_user: str) -> Process:
    return Process(safe_text(host), int(pid), safe_text(program), safe_text(os_user))


def decode_lock(fields: Any) -> HeldLock:
    """Decode a lock, and make its texts safe to print. Raise Malformed."""
    lock = decode(HeldLock, fields)
    if (holder := lock.holder) is not None:
        user, address = safe_text(holder.user), safe_text(holder.address)
        holder = holder._replace(process=safe_process(*holder.process), user=user, address=address)
    return lock._replace(holder=holder, watchers=list(map(safe_text, lock.watchers)))
