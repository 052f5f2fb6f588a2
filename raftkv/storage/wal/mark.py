"""The file `wal/MARK`: what recovery needs to know about the end of the log, and can't learn from the log itself.

Format (big-endian): crc32 of the rest u32, offset u64, last index u64, doubtful u8. Further bytes are ignored. The file
is replaced atomically. It may lag behind the log, or be missing in the data of an early release.
"""

from __future__ import annotations

import struct
import zlib
from typing import NamedTuple

from raftkv.storage.disk import Disk, join

MARK_FILE = "MARK"
_BODY = struct.Struct(">QQ?")


class Mark(NamedTuple):
    """The log was durable up to the global `offset`, and then ended with entry `last_index` (0 if unknown).

    `is_doubtful` means that recovery has truncated a batch that this replica may have acknowledged.
    """

    offset: int = 0
    last_index: int = 0
    is_doubtful: bool = False

    def encode(self) -> bytes:
        body = _BODY.pack(*self)
        return zlib.crc32(body).to_bytes(4, "big") + body

    @classmethod
    def decode(cls, data: bytes) -> Mark:
        """A damaged mark is doubtful, because its flag may have been set."""
        crc, body = data[:4], data[4:]
        if len(body) < _BODY.size or zlib.crc32(body) != int.from_bytes(crc, "big"):
            return cls(is_doubtful=True)
        return cls(*_BODY.unpack_from(body))


def read_mark(disk: Disk, directory: str) -> Mark:
    """Return the mark of the log in `directory`."""
    path = join(directory, MARK_FILE)
    return Mark.decode(disk.read(path)) if disk.exists(path) else Mark()
