"""Builds the command for a single-key write from its arguments, for both the asyncio and the blocking client.

Each function validates its arguments, and raises TypeError, TooLarge or BadRequest. This module does no I/O.
"""

from __future__ import annotations

from typing import TypeVar

from raftkv.client.values import as_expiry, as_key, as_ttl_ms, as_value, check_step, check_version
from raftkv.machines.commands.base import NO_SESSION
from raftkv.machines.commands.keys import (
    Append,
    AppendIf,
    Cas,
    Delete,
    DeleteIf,
    ExpireIf,
    Incr,
    KeyWrite,
    Put,
    PutExpiring,
)

T = TypeVar("T")

Write = tuple[str, KeyWrite, type[T]]
"""The write's name in errors, its command, and the type of its result."""


def put(
    key: bytes | str, value: bytes | str, if_version: int | None, ttl_s: float | None, expires_ms: int | None
) -> Write[int]:
    key, value = as_key(key), as_value(value)
    if if_version is not None:
        check_version(if_version)
    if ttl_s is None and expires_ms is None:
        return "put", Put(*NO_SESSION, key, value, if_version), int
    return "put", PutExpiring(*NO_SESSION, key, value, if_version, *as_expiry(ttl_s, expires_ms)), int


def append(key: bytes | str, suffix: bytes | str, if_version: int | None) -> Write[int]:
    key, suffix = as_key(key), as_value(suffix, "the suffix")
    if if_version is None:
        return "append", Append(*NO_SESSION, key, suffix), int
    check_version(if_version)
    return "append", AppendIf(*NO_SESSION, key, suffix, if_version), int


def expire(key: bytes | str, ttl_s: float | None, if_version: int | None) -> Write[int]:
    key = as_key(key)
    if if_version is not None:
        check_version(if_version)
    return "expire", ExpireIf(*NO_SESSION, key, if_version, as_ttl_ms(ttl_s)), int


def delete(key: bytes | str, if_version: int | None) -> Write[bool]:
    key = as_key(key)
    if if_version is None:
        return "delete", Delete(*NO_SESSION, key), bool
    check_version(if_version)
    return "delete", DeleteIf(*NO_SESSION, key, if_version), bool


def cas(key: bytes | str, expected: bytes | str, new: bytes | str) -> Write[int]:
    key, expected, new = as_key(key), as_value(expected, "the expected value"), as_value(new, "the new value")
    return "cas", Cas(*NO_SESSION, key, expected, new), int


def incr(key: bytes | str, by: int) -> Write[int]:
    check_step(by)
    return "incr", Incr(*NO_SESSION, as_key(key), by), int
