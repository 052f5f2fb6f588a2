"""Builds the command for a single-key write from its arguments, for both the asyncio and the blocking client.

Each function validates its arguments, and raises TypeError, TooLarge or BadRequest. This module does no I/O.
"""

from __future__ import annotations

from datetime import timedelta
from typing import TypeVar

from raftkv.client.values import as_expiry, as_key, as_ttl_ms, as_value, check_keep_ttl, check_step, check_version
from raftkv.machines.commands.base import NO_SESSION
from raftkv.machines.commands.keys import (
    Append,
    AppendIf,
    Cas,
    Delete,
    DeleteIf,
    ExpireIf,
    Incr,
    IncrCapped,
    IncrExpiring,
    KeyWrite,
    Overwrite,
    Put,
    PutExpiring,
)

T = TypeVar("T")

Write = tuple[str, KeyWrite, type[T]]
"""The write's name in errors, its command, and the type of its result."""


def put(
    key: bytes | str,
    value: bytes | str,
    if_version: int | None,
    ttl_s: float | timedelta | None,
    expires_ms: int | None,
    keep_ttl: bool,
) -> Write[int]:
    key, value = as_key(key), as_value(value)
    if if_version is not None:
        check_version(if_version)
    if keep_ttl:
        check_keep_ttl(ttl_s, expires_ms)
        return "put", Overwrite(*NO_SESSION, key, value, if_version, None), int
    if ttl_s is None and expires_ms is None:
        return "put", Put(*NO_SESSION, key, value, if_version), int
    return "put", PutExpiring(*NO_SESSION, key, value, if_version, *as_expiry(ttl_s, expires_ms)), int


def append(key: bytes | str, suffix: bytes | str, if_version: int | None) -> Write[int]:
    key, suffix = as_key(key), as_value(suffix, "the suffix")
    if if_version is None:
        return "append", Append(*NO_SESSION, key, suffix), int
    check_version(if_version)
    return "append", AppendIf(*NO_SESSION, key, suffix, if_version), int


def expire(key: bytes | str, ttl_s: float | timedelta | None, if_version: int | None) -> Write[int]:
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


def cas(key: bytes | str, expected: bytes | str, new: bytes | str, keep_ttl: bool) -> Write[int]:
    key, expected, new = as_key(key), as_value(expected, "the expected value"), as_value(new, "the new value")
    if keep_ttl:
        return "cas", Overwrite(*NO_SESSION, key, new, None, expected), int
    return "cas", Cas(*NO_SESSION, key, expected, new), int


def incr(
    key: bytes | str, by: int, ttl_s: float | timedelta | None, max_ttl_s: float | timedelta | None = None
) -> Write[int]:
    check_step(by)
    if max_ttl_s is not None:
        return (
            "incr",
            IncrCapped(*NO_SESSION, as_key(key), by, as_ttl_ms(ttl_s), as_ttl_ms(max_ttl_s, "max_ttl_s")),
            int,
        )
    if ttl_s is not None:
        return "incr", IncrExpiring(*NO_SESSION, as_key(key), by, as_ttl_ms(ttl_s)), int
    return "incr", Incr(*NO_SESSION, as_key(key), by), int
