"""Users and their permissions.

A user's `grants` map prefixes to permission bits. Cluster-wide permissions are granted under the empty prefix. This
module must never do I/O.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from enum import IntEnum
from typing import Any, Final, NamedTuple

from raftkv.protocol.errors import BadRequest
from raftkv.protocol.limits import USER_NAME_BYTES_MAX

READ: Final = 1
WRITE: Final = 2
CHANNEL: Final = 4
SCRIPT: Final = 8
MONITOR: Final = 16
BACKUP: Final = 32
ADMIN: Final = 64
"""The permissions that can be granted. They are stored, so the numbers never change."""
USER: Final = 128
"""Every user has this permission."""
NODE: Final = 256
"""Only holders of the cluster key have this permission."""
ANYONE: Final = 0
"""Stands for the permission of a request that needs no login."""

BY_PREFIX: Final = READ | WRITE | CHANNEL
CLUSTER_WIDE: Final = SCRIPT | MONITOR | BACKUP | ADMIN
BY_NAME: Final = {
    "read": READ,
    "write": WRITE,
    "channel": CHANNEL,
    "script": SCRIPT,
    "monitor": MONITOR,
    "backup": BACKUP,
    "admin": ADMIN,
}

CERTIFICATE: Final = b""
"""Among a user's credentials, this stands for a client certificate whose common name is the user's name."""
SECRET_HASH_BYTES: Final = 32

_SURROGATE: Final = re.compile(r"[\ud800-\udfff]")
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f-\x9f]")


class Mode(IntEnum):
    """How the cluster treats a request that lacks a permission. The numbers are stored."""

    OFF = 0
    TRIAL = 1
    """The request is audited and executed."""
    ON = 2


class User(NamedTuple):
    """One row of the user table.

    `credentials` are SHA-256 hashes of secrets, or CERTIFICATE, the newest last. `grants` has the permission bits by
    prefix. `num` is the number of the table that last changed the row.
    """

    credentials: tuple[bytes, ...]
    grants: Mapping[bytes, int]
    num: int = 0


class Outcome(NamedTuple):
    """The result of a change: the table's number after it, whether it changed anything, and whether it revoked."""

    num: int
    has_changed: bool = False
    has_revoked: bool = False

    def pack(self) -> int:
        """Return the outcome as one integer, which is what a session can store for a retry."""
        return self.num * 4 + self.has_revoked * 2 + self.has_changed

    @staticmethod
    def unpack(packed: int) -> Outcome:
        return Outcome(packed // 4, packed & 1 != 0, packed & 2 != 0)


class Permissions:
    """The permissions that some grants give, including the implied ones.

    `read`, `write` and `channel` are tuples of prefixes, so that one `startswith` checks a key.
    """

    __slots__ = ("channel", "cluster_wide", "read", "write")

    def __init__(self, grants: Mapping[bytes, int], implicit: int = USER) -> None:
        implied = {prefix: with_implied(bits) for prefix, bits in grants.items()}
        self.read = _outermost([prefix for prefix, bits in implied.items() if bits & READ])
        self.write = _outermost([prefix for prefix, bits in implied.items() if bits & WRITE])
        self.channel = _outermost([prefix for prefix, bits in implied.items() if bits & CHANNEL])
        self.cluster_wide = implied.get(b"", 0) & CLUSTER_WIDE | implicit

    def allows(self, permission: int, subject: bytes = b"") -> bool:
        """Whether one permission is held. `subject` is a key, a channel, or a prefix that stands for all under it."""
        if permission == READ:
            return subject.startswith(self.read)
        if permission == WRITE:
            return subject.startswith(self.write)
        if permission == CHANNEL:
            return subject.startswith(self.channel)
        return self.cluster_wide & permission != 0

    def includes(self, other: Permissions) -> bool:
        """Whether these permissions allow everything that `other` allows."""
        return (
            other.cluster_wide & ~self.cluster_wide == 0
            and all(prefix.startswith(self.read) for prefix in other.read)
            and all(prefix.startswith(self.write) for prefix in other.write)
            and all(prefix.startswith(self.channel) for prefix in other.channel)
        )


def with_implied(bits: int) -> int:
    """Add the permissions that `bits` imply. Write implies read, because CAS and INCR reveal values."""
    if bits & ADMIN:
        return BY_PREFIX | CLUSTER_WIDE
    return bits | (READ if bits & WRITE else 0) | (MONITOR if bits & BACKUP else 0)


def _outermost(prefixes: list[bytes]) -> tuple[bytes, ...]:
    kept: list[bytes] = []
    for prefix in sorted(prefixes):
        if not kept or not prefix.startswith(kept[-1]):
            kept.append(prefix)
    return tuple(kept)


NOTHING: Final = Permissions({}, 0)
EVERYTHING: Final = Permissions({b"": ADMIN}, USER | NODE)


def names_of(bits: int) -> list[str]:
    return [name for name, bit in BY_NAME.items() if bits & bit]


def bits_of(names: Iterable[str]) -> int:
    """Return the bits of the named permissions, in any case. Raise BadRequest for an unknown name."""
    bits = 0
    for name in names:
        if name.lower() not in BY_NAME:
            raise BadRequest(f"unknown permission {name[:32]!r}; the permissions are {', '.join(BY_NAME)}")
        bits |= BY_NAME[name.lower()]
    return bits


def name_problem(name: Any) -> str | None:
    """Return why `name` can't be a user's name, or None. The text doesn't quote it: it may be a misplaced secret.

    Replicas must agree on the result, so it doesn't depend on Python's Unicode tables.
    """
    if type(name) is not str or not name:
        return "a user name must be a non-empty string"
    if _SURROGATE.search(name):
        return "a user name must be valid UTF-8"
    if len(name.encode()) > USER_NAME_BYTES_MAX:
        return f"a user name is limited to {USER_NAME_BYTES_MAX} bytes of UTF-8"
    if _CONTROL.search(name):
        return "a user name must not contain control characters"
    return None
