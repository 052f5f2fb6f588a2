"""Lists the names one level below a prefix, for `ls`. `machines/key_ranges.py` defines names and subtrees.

Each group skips the subtrees. Several groups may return the same name, so a scan with a limit may have to continue.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import NamedTuple

from raftkv.client.ranges.scan import Scanner, check_limit
from raftkv.client.values import as_key
from raftkv.machines.key_ranges import KeyRange, subtree_of
from raftkv.protocol.errors import BadRequest
from raftkv.protocol.requests.reads import DELIMITER_BYTES_MAX

DELIMITERS = (b"/", b":")


class Name(NamedTuple):
    """A key, or if it `is_prefix` the common beginning of some keys, which ends with a delimiter."""

    name: bytes
    is_prefix: bool

    @classmethod
    def of(cls, key: bytes, prefix: bytes, delimiters: tuple[bytes, ...] = DELIMITERS) -> Name:
        subtree = subtree_of(key, prefix, delimiters)
        return cls(key, False) if subtree is None else cls(subtree.prefix, True)


def delimiters_of(delimiter: bytes | str | None) -> tuple[bytes, ...]:
    """Return the delimiters that the argument of `ls` selects. Raise BadRequest."""
    if delimiter is None:
        return DELIMITERS
    data = as_key(delimiter, "delimiter")
    if not 0 < len(data) <= DELIMITER_BYTES_MAX:
        raise BadRequest(f"a delimiter must have 1 to {DELIMITER_BYTES_MAX} bytes, not {len(data)}")
    return (data,)


async def name_batches(
    scanner: Scanner, delimiters: tuple[bytes, ...], after: bytes | None = None, limit: int | None = None
) -> AsyncGenerator[list[Name], None]:
    """Yield up to `limit` names above `after`, below the prefix of a scanner for keys only, in byte order."""
    check_limit(limit)
    prefix, scanner.delimiters = scanner.prefix, delimiters
    last: Name | None = None
    if after is not None and after >= prefix:
        if not after.startswith(prefix):
            return
        last = Name.of(after, prefix, delimiters)
    while limit != 0:
        if last is not None:
            low = KeyRange(last.name).end if last.is_prefix else last.name + b"\0"
            if low is None:
                return
            scanner.keys = KeyRange(prefix, low)
        keys_max, scanned = limit, 0
        async for batch in await scanner.begin(keys_max):
            scanned += len(batch)
            names = [name for name in {Name.of(key, prefix, delimiters): 0 for key, _ in batch} if name != last][:limit]
            if names:
                last, limit = names[-1], limit and limit - len(names)
                yield names
        if keys_max is None or scanned < keys_max:
            return
