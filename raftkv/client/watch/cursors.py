"""A watcher's position in the history of each group, and its encoding as a token. This module does no I/O.

Each watched shard is in exactly one cursor, either followed or awaited. A cursor follows a shard up to the marker that
says where the shard went. The destination's cursor then awaits the shard, and follows it from its arrival on.
"""

from __future__ import annotations

import base64
import zlib
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgpack

from raftkv.protocol.errors import BadRequest
from raftkv.protocol.item_count import check_item_count
from raftkv.protocol.limits import GID_MAX, NUMBER_MAX, SHARDS_MAX
from raftkv.protocol.replies.watches import bitmap

PLAIN: Final = "w1."
COMPRESSED: Final = "wz1."
"""The formats of tokens. A token is a format, followed by a msgpack array and its CRC-32 in URL-safe base64."""
PLAIN_BYTES_MAX: Final = 256
DECOMPRESSED_BYTES_MAX: Final = 4 * 1024 * 1024


class Cursor(NamedTuple):
    """The watcher's position at one group. `WatchPoll` describes the fields; `shards` is a set of bits."""

    position: int = 0
    config_num: int = 0
    shards: int = 0
    offsets: Mapping[int, int] = {}
    awaited: Mapping[int, int] = {}

    @property
    def covered(self) -> int:
        """The shards that are followed or awaited."""
        return self.shards | sum(1 << shard for shard in self.awaited)

    def advanced(self, position: int, config_num: int) -> Cursor:
        """Return the cursor after a reply that has covered all records before `position`."""
        main, known_num, shards, offsets, awaited = self
        main = position if position > main else main
        if offsets:
            offsets = {shard: max(own, position) for shard, own in offsets.items() if max(own, position) != main}
        return tuple.__new__(Cursor, (main, max(known_num, config_num), shards, offsets, awaited))  # twice as fast

    def without(self, shard: int) -> Cursor:
        return self._replace(shards=self.shards & ~(1 << shard), offsets=_without(self.offsets, shard))

    def awaiting(self, shard: int, config_num: int) -> Cursor:
        return self._replace(awaited={**self.awaited, shard: config_num})

    def arrived(self, shard: int, position: int) -> Cursor:
        """Return the cursor that follows an awaited shard from `position` on."""
        cursor = self._replace(shards=self.shards | 1 << shard, awaited=_without(self.awaited, shard))
        if not self.shards:
            return cursor._replace(position=position)
        return cursor._replace(offsets={**self.offsets, shard: position})

    def to_wire(self) -> tuple[int, int, bytes, list[tuple[int, int]], list[tuple[int, int]]]:
        offsets, awaited = self.offsets, self.awaited
        return self.position, self.config_num, bitmap(self.shards), [*offsets.items()], [*awaited.items()]


Cursors = Mapping[int, Cursor]
"""The cursors of a watcher by gid. Empty while it lists pairs: it can't be resumed there without a reset."""


class Scope(NamedTuple):
    """What a token is valid for: a cluster, and a checksum of the watch's key or prefix."""

    cluster_id: bytes
    filter_crc: int


def encode_token(scope: Scope, cursors: Cursors) -> str:
    packed = msgpack.packb([*scope, [[gid, *cursors[gid].to_wire()] for gid in sorted(cursors)]])
    form, data = (PLAIN, packed) if len(packed) <= PLAIN_BYTES_MAX else (COMPRESSED, zlib.compress(packed))
    return form + _text(data)


def decode_token(token: str) -> tuple[Scope, dict[int, Cursor]]:
    """Decode a token, ignoring white space around it. Raise BadRequest if it is damaged."""
    if not isinstance(token, str):
        raise TypeError(f"`after` must be a watch token, which is a str, not {type(token).__name__}")
    token = token.strip()
    form = next((form for form in (PLAIN, COMPRESSED) if token.startswith(form)), None)
    if form is None:
        raise BadRequest("this is not a watch token of this release; use the token of an event, or watch without one")
    try:
        text = token[len(form) :]
        if "+" in text or "/" in text:  # Python 3.15 would warn
            raise ValueError
        data = base64.urlsafe_b64decode(text + "==")[:-4]
        if _text(data) != text:
            raise ValueError
        if form == COMPRESSED:
            data = zlib.decompressobj().decompress(data, DECOMPRESSED_BYTES_MAX)
        check_item_count(data)
        cluster_id, filter_crc, groups = msgpack.unpackb(data)
        if type(cluster_id) is not bytes or type(filter_crc) is not int:
            raise ValueError
        return Scope(cluster_id, filter_crc), {_number(gid, GID_MAX): _cursor(*fields) for gid, *fields in groups}
    except (ValueError, TypeError, BadRequest, zlib.error):
        raise BadRequest("the watch token is damaged or incomplete; watch without it to start again") from None


def covers_once(cursors: Cursors, shards: int) -> bool:
    """Whether each of the `shards`, and no other, is in exactly one cursor."""
    seen = 0
    for cursor in cursors.values():
        if not cursor.covered or seen & cursor.covered or any(cursor.shards >> shard & 1 for shard in cursor.awaited):
            return False
        seen |= cursor.covered
    return seen == shards


def _text(data: bytes) -> str:
    return base64.urlsafe_b64encode(data + zlib.crc32(data).to_bytes(4)).rstrip(b"=").decode()


def _cursor(position: Any, config_num: Any, shards: Any, offsets: Any, awaited: Any) -> Cursor:
    def by_shard(pairs: Any) -> dict[int, int]:
        return {_number(shard, SHARDS_MAX - 1): _number(number, NUMBER_MAX) for shard, number in pairs}

    if type(shards) is not bytes or len(shards) > SHARDS_MAX // 8:
        raise ValueError
    numbers = _number(position, NUMBER_MAX), _number(config_num, NUMBER_MAX), int.from_bytes(shards, "little")
    return Cursor(*numbers, by_shard(offsets), by_shard(awaited))


def _number(value: Any, most: int) -> int:
    if type(value) is not int or not 0 <= value <= most:
        raise ValueError
    return value


def _without(by_shard: Mapping[int, int], shard: int) -> dict[int, int]:
    rest = dict(by_shard)  # much faster than a comprehension, and one reply may move thousands of shards
    rest.pop(shard, None)
    return rest
