"""Validates the prefix and the bounds of a write, so that an unset variable never selects more keys than were meant.

Reads don't use this module: for them, an empty prefix means all keys.
"""

from __future__ import annotations

from typing import Final

from raftkv.client.ranges.scan import key_range
from raftkv.client.values import as_key
from raftkv.machines.key_ranges import KeyRange
from raftkv.protocol.errors import BadRequest


class _Omitted(bytes):
    """An empty prefix that can be told from one that the caller passed."""


OMITTED: Final[bytes] = _Omitted()
"""The default of an optional prefix. It isn't None, because that is what `os.environ.get` returns if unset."""


def prefix_to_change(method: str, prefix: bytes | str, all_keys: bool) -> bytes:
    """Return the prefix as bytes. Raise BadRequest unless it is empty exactly if the caller passed `all=True`."""
    if type(all_keys) is not bool:
        raise TypeError(f"all must be True or False, not {type(all_keys).__name__}")
    prefix = _literal(method, prefix)
    if all_keys and prefix:
        raise BadRequest(f"{method} takes a prefix or all=True, not both")
    if not all_keys and not prefix:
        raise BadRequest(f"{method} got an empty prefix, which selects all keys; pass all=True if you mean that")
    return prefix


def _literal(method: str, prefix: bytes | str) -> bytes:
    """Refuse a str that would silently match none of the keys that it is meant for. Bytes are always literal."""
    if isinstance(prefix, str) and prefix.endswith("*"):
        raise BadRequest(f"{method} takes a prefix, not a pattern; remove the *, or pass bytes if the keys contain it")
    if isinstance(prefix, str) and prefix.startswith(("\xffredis-db", "\\xffredis-db")):
        raise BadRequest(f'{method} needs bytes for the prefix of a Redis database, such as b"\\xffredis-db2:"')
    return as_key(prefix, "prefix")


def prefix_of_grant(method: str, prefix: bytes | str, all_keys: bool) -> bytes:
    """Like `prefix_to_change`, but an omitted prefix also means all keys."""
    return prefix_to_change(method, prefix, all_keys or prefix is OMITTED)


def range_to_delete(
    prefix: bytes | str, start: bytes | str | None, end: bytes | str | None, all_keys: bool
) -> KeyRange:
    """Return the keys that these arguments of `delete_prefix` select. Raise BadRequest if one of them is empty."""
    keys = key_range(_literal("delete_prefix", prefix), start, end)
    bounds = {name: bound for name, bound in (("start", start), ("end", end)) if bound is not None}
    for name, bound in bounds.items():
        if not bound:
            raise BadRequest(f"delete_prefix got an empty `{name}`; omit it for a range without that bound")
    if not bounds:
        prefix_to_change("delete_prefix", prefix, all_keys)
    elif all_keys:
        raise BadRequest("delete_prefix takes bounds or all=True, not both")
    elif len(bounds) == 1 and not prefix and prefix is not OMITTED:
        raise BadRequest("delete_prefix got an empty prefix; omit it to delete all keys on one side of the bound")
    return keys
