"""Searches the index block of a RocksDB table in place. Each cold scan does so for every shard and level."""

from __future__ import annotations

from bisect import bisect_right
from typing import Final, final

from raftkv.storage.rocks.manifest import KEY_TRAILER_BYTES

_TRAILER_BYTES: Final = 5
_OFFSET_BYTES: Final = 4


@final
class Handle:
    """The position of a block in its file. `size` excludes the trailer, and `end` follows it."""

    def __init__(self, offset: int, size: int) -> None:
        self.offset = offset
        self.size = size
        self.end = offset + size + _TRAILER_BYTES


@final
class BlockIndex:
    """A table's index block, which has an entry for each data block. Every entry is a restart point.

    Its keys have trailers if the versions of any key span two blocks. A malformed block causes an IndexError.
    """

    def __init__(self, block: bytes, has_trailers: bool) -> None:
        self._block = block
        self._trailer_bytes: int = KEY_TRAILER_BYTES if has_trailers else 0
        self._count = int.from_bytes(block[-_OFFSET_BYTES:], "little")

    def __len__(self) -> int:
        return self._count

    def last_key(self, number: int) -> bytes:
        """Return a key that is at least the block's last one. The next block's first is greater, or that same key."""
        start, end = self._key_span(number)
        return self._block[start : end - self._trailer_bytes]

    def find(self, key: bytes, first: int, last: int) -> int:
        """Return the block at which a seek for `key` begins, or the nearest among those from `first` to `last`."""
        while first < last:
            middle = (first + last) >> 1
            if self.last_key(middle) < key:
                first = middle + 1
            else:
                last = middle
        return first

    def handle(self, number: int) -> Handle:
        _, at = self._key_span(number)
        offset, at = self._varint(at)
        size, _ = self._varint(at)
        return Handle(offset, size)

    def block_at(self, offset: int) -> Handle:
        """Return the data block that contains this offset in the file."""
        return self.handle(bisect_right(range(self._count), offset, key=lambda number: self.handle(number).offset) - 1)

    def _key_span(self, number: int) -> tuple[int, int]:
        block, at = self._block, len(self._block) - _OFFSET_BYTES * (self._count + 1 - number)
        entry = block[at] | block[at + 1] << 8 | block[at + 2] << 16 | block[at + 3] << 24
        size, start = self._varint(entry + 1)  # after the shared length, which is 0
        return start, start + size

    def _varint(self, at: int) -> tuple[int, int]:
        """Return the number at this position, and the position after it."""
        value = shift = 0
        while (byte := self._block[at]) >= 0x80:
            value |= (byte & 0x7F) << shift
            at, shift = at + 1, shift + 7
        return value | byte << shift, at + 1
