"""Builds the command for a single-key write from its arguments, for both the asyncio and the blocking client.

Each function validates its arguments, and raises TypeError, TooLarge or BadRequest. This module does no I/O.
"""

from __future__ import annotations

from typing import Any, TypeVar

from raftkv.client.values import as_key, as_ttl_ms, as_value, check_step, check_version, expiring
from raftkv.machines.commands import APPEND, APPEND_IF, CAS, DELETE, DELETE_IF, EXPIRE_IF, INCR, PUT, PUT_EXPIRING

T = TypeVar("T")

Write = tuple[str, int, bytes, list[Any], type[T]]
"""The write's name in errors, the command's number, the key, the fields after the key, and the type of the result."""


def put(
    key: bytes | str, value: bytes | str, if_version: int | None, ttl_s: float | None, expires_ms: int | None
) -> Write[int]:
    key, value = as_key(key), as_value(value)
    if if_version is not None:
        check_version(if_version)
    item = expiring(value, ttl_s, expires_ms)
    if type(item) is list:
        return "put", PUT_EXPIRING, key, [value, if_version, *item[1:]], int
    return "put", PUT, key, [value, if_version], int


def append(key: bytes | str, suffix: bytes | str, if_version: int | None) -> Write[int]:
    key, suffix = as_key(key), as_value(suffix, "the suffix")
    if if_version is None:
        return "append", APPEND, key, [suffix], int
    check_version(if_version)
    return "append", APPEND_IF, key, [suffix, if_version], int


def expire(key: bytes | str, ttl_s: float | None, if_version: int | None) -> Write[int]:
    key = as_key(key)
    if if_version is not None:
        check_version(if_version)
    return "expire", EXPIRE_IF, key, [if_version, as_ttl_ms(ttl_s)], int


def delete(key: bytes | str, if_version: int | None) -> Write[bool]:
    key = as_key(key)
    if if_version is None:
        return "delete", DELETE, key, [], bool
    check_version(if_version)
    return "delete", DELETE_IF, key, [if_version], bool


def cas(key: bytes | str, expected: bytes | str, new: bytes | str) -> Write[int]:
    return "cas", CAS, as_key(key), [as_value(expected, "the expected value"), as_value(new, "the new value")], int


def incr(key: bytes | str, by: int) -> Write[int]:
    check_step(by)
    return "incr", INCR, as_key(key), [by], int
