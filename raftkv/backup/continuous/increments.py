"""The format of an increment, and how the changes of successive ones add up. This module does no I/O.

    MAGIC | u32 size of the header | u32 CRC-32 of the header | `Header` | `Body`

The header and the body are msgpack. Every later release must be able to read them. A header omits the fields that have
their defaults, so those can never change.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable, Sequence
from typing import Final

import msgspec
from msgspec import Struct

from raftkv import __version__
from raftkv.backup.errors import IncrementDamaged, NewerRelease
from raftkv.machines.shardkv.keys.keyspace import generation_in
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.limits import ID_BYTES
from raftkv.protocol.replies.trails import Changes, is_within

MAGIC: Final = b"RKVINCR\n"
FORMAT: Final = 1
WEIGHT_MAX: Final = 16 << 20
"""An increment, and a step of a restore, ends once it has this `weight_of`."""
ROW_WEIGHT: Final = 100
_PREAMBLE: Final = struct.Struct(">8sII")

Wanted = Callable[[bytes], bool]
"""Selects keys."""


class _Origin(Struct):
    """The fields of a header that no format may change."""

    format: int
    release: str
    cluster_version: int


class Header(_Origin, kw_only=True, omit_defaults=True):
    """Increment `number` of `chain`, which has the changes of each shard's trail from `starts` to `positions`.

    - `last_cut` is the number of the latest cut so far, which may be this increment; 0 if there is none.
    - The other fields describe the snapshot. `taken_ms` is its Unix time by the daemons' clocks. `made_ms` is the same,
      except that it always increases. `clocks_ms` has the clock of each shard that has changes, or in a cut of all.
    - `users_at` is the number of the increment that has the user table `users_num`; 0 if there never was a user.
    - `rules` has (prefix, `keep_ms`) of the retention rules.
    - `keep_ms` is the period that the follower keeps restorable; 0 if it deletes no backup.
    """

    chain: bytes
    number: int
    starts: list[int]
    positions: list[int]
    last_cut: int = 0
    made_ms: int = 0
    taken_ms: int = 0
    cluster_time_ms: int = 0
    clocks_ms: list[int] = []
    users_num: int = 0
    users_at: int = 0
    rules: list[tuple[bytes, int]] = []
    body_bytes: int = 0
    body_crc: int = 0
    keep_ms: int = 0

    @property
    def is_cut(self) -> bool:
        return self.last_cut == self.number


class Body(Struct, array_like=True):
    """The changes by shard, and the user table as an encoded `UpdateUsers` if it has changed."""

    changes: dict[int, Changes]
    users: bytes = b""


def encode(header: Header, body: Body) -> bytes:
    packed = msgspec.msgpack.encode(body)
    head = msgspec.msgpack.encode(msgspec.structs.replace(header, body_bytes=len(packed), body_crc=zlib.crc32(packed)))
    return b"".join([_PREAMBLE.pack(MAGIC, len(head), zlib.crc32(head)), head, packed])


def body_offset(content: bytes, where: str) -> int:
    """Return where the header ends, given the beginning of an increment. Raise IncrementDamaged."""
    if not MAGIC.startswith(content[: len(MAGIC)]):
        raise IncrementDamaged(where, "is not an increment, or has been changed")
    if len(content) < _PREAMBLE.size:
        raise IncrementDamaged(where, "is truncated")
    _, header_bytes, _ = _PREAMBLE.unpack_from(content)
    return _PREAMBLE.size + int(header_bytes)


def decode_header(content: bytes, where: str) -> Header:
    """Return the header, given the beginning of an increment up to `body_offset`. Raise BackupError."""
    end = body_offset(content, where)
    _, _, crc = _PREAMBLE.unpack_from(content)
    head = _checked(content, _PREAMBLE.size, end, crc, where)
    try:
        origin = msgspec.msgpack.decode(head, type=_Origin)
        if origin.format > FORMAT or origin.cluster_version > PRESENT.highest:
            raise NewerRelease(where, origin.release, __version__)
        header = msgspec.msgpack.decode(head, type=Header)
    except msgspec.DecodeError:
        raise IncrementDamaged(where, "has an invalid header") from None
    if not len(header.starts) == len(header.positions) == len(header.clocks_ms) or header.last_cut > header.number:
        raise IncrementDamaged(where, "has an invalid header")
    return header


def checked_body(header: Header, content: bytes, where: str) -> memoryview:
    """Return the encoded body of a whole increment. Raise IncrementDamaged."""
    start = body_offset(content, where)
    if len(content) > start + header.body_bytes:
        raise IncrementDamaged(where, "has been changed (it is too long)")
    return _checked(content, start, start + header.body_bytes, header.body_crc, where)


def decode_body(encoded: memoryview, where: str) -> Body:
    try:
        return msgspec.msgpack.decode(encoded, type=Body)
    except msgspec.DecodeError:
        raise IncrementDamaged(where, "has invalid contents") from None


def _checked(content: bytes, start: int, end: int, crc: int, where: str) -> memoryview:
    if len(content) < end:
        raise IncrementDamaged(where, "is truncated")
    part = memoryview(content)[start:end]
    if zlib.crc32(part) != crc:
        raise IncrementDamaged(where, "has been changed (checksum mismatch)")
    return part


def has_reached(positions: Sequence[int], others: Sequence[int]) -> bool:
    """Whether every shard's position is at least the other one."""
    return len(positions) == len(others) and all(map(int.__ge__, positions, others))


def weight_of(changes: Changes, encoded_bytes: int = 0) -> int:
    """Estimate the memory of decoded changes."""
    pages = sum(len(each.rows) for each in changes.pages.values())
    return encoded_bytes + ROW_WEIGHT * (len(changes.cleared) + len(changes.values) + pages + len(changes.receipts))


def add_changes(total: Changes, later: Changes) -> None:
    """Make `total` have the effect of both. It takes over parts of `later`."""
    for span in later.cleared:
        total.values = {key: row for key, row in total.values.items() if not is_within(key, span)}
        total.pages = {key: pages for key, pages in total.pages.items() if not is_within(key, span)}
        if span not in total.cleared:
            total.cleared.append(span)
    for key in total.pages.keys() & later.values.keys() if total.pages else ():
        if generation_in(later.values[key]) != total.pages[key].generation:
            del total.pages[key]  # a generation never returns
    total.values.update(later.values)
    total.receipts.update(later.receipts)
    for key, pages in later.pages.items():
        if key in total.pages and total.pages[key].generation == pages.generation:
            total.pages[key].rows.update(pages.rows)
        else:
            total.pages[key] = pages


def select(changes: Changes, is_wanted: Wanted | None) -> Changes:
    """Return the changes of the wanted keys; of all if that is None."""
    if is_wanted is None:
        return changes
    return Changes(
        changes.cleared,
        {key: row for key, row in changes.values.items() if is_wanted(key)},
        {key: pages for key, pages in changes.pages.items() if is_wanted(key)},
        {name: row for name, row in changes.receipts.items() if is_wanted(name[ID_BYTES:])},
    )
