"""Snapshot streaming: `Checkpoint` reads a directory of files as one byte stream, and `Receiver` writes it back.

Stream format (big-endian): magic 8s (the last byte is the version), manifest length u32, manifest crc32 u32, manifest,
then the files in manifest order. The manifest is a msgpack array: [index, term, timestamp_ms, membership, [[name, size,
crc32], …]]. Index, term, timestamp and membership are read from the checkpoint itself.

The receiver writes next to the live data, under names that start-up never mistakes for an engine. It verifies all
names, sizes and checksums in the stream before the snapshot can replace the engine.
"""

from __future__ import annotations

import asyncio
import re
import zlib
from dataclasses import dataclass
from typing import NamedTuple

import msgpack

from raftkv.raft.membership import Membership
from raftkv.storage.boot import Applied
from raftkv.storage.disk import SYNC_BYTES, Disk, DiskFile, join
from raftkv.storage.errors import SnapshotDamaged
from raftkv.storage.inspection import OnRead

MAGIC = b"RKVSNAP\x01"
_PREFIX_BYTES = len(MAGIC) + 8
MANIFEST_BYTES_MAX = 8 << 20
"""A snapshot with a longer manifest, the list of its files, is refused. This is enough for some 200,000 files."""
SNAPSHOT_ID_BYTES = 16
CHECKSUM_BYTES_PER_S = 256 << 20
"""How fast the files of a checkpoint are read for their checksums. The rate is limited because the log needs the disk,
too."""
PART_NAME = re.compile(r"^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$")
_LEFT_OUT = re.compile(r"^(LOG|LOCK$|LOG\.)")
"""Names of files that aren't sent with a snapshot: RocksDB's text logs and its lock, which are no part of the state."""


class Part(NamedTuple):
    name: str
    size_bytes: int
    crc: int


@dataclass(frozen=True, slots=True)
class Manifest:
    applied: Applied
    membership: Membership
    parts: tuple[Part, ...]

    def encode(self) -> bytes:
        """Return the bytes with which the snapshot's stream begins: all that comes before the first file."""
        applied = self.applied
        body: bytes = msgpack.packb(
            [applied.index, applied.term, applied.timestamp_ms, self.membership.encode(), self.parts]
        )
        return b"".join((MAGIC, len(body).to_bytes(4, "big"), zlib.crc32(body).to_bytes(4, "big"), body))

    @classmethod
    def decode(cls, body: bytes) -> Manifest:
        """Decode the msgpack array of a manifest, without the bytes in front of it. Raises SnapshotDamaged."""
        try:
            index, term, timestamp_ms, membership, parts = msgpack.unpackb(body)
            manifest = cls(
                Applied(int(index), int(term), int(timestamp_ms)),
                Membership.decode(membership),
                tuple(Part(str(name), int(size), int(crc)) for name, size, crc in parts),
            )
        except (ValueError, TypeError, msgpack.UnpackException) as error:
            raise SnapshotDamaged(f"its manifest can't be read: {error}") from error
        for part in manifest.parts:
            if not PART_NAME.match(part.name) or part.size_bytes < 0:
                raise SnapshotDamaged(f"its manifest lists an invalid file: {part.name!r} of {part.size_bytes} bytes")
        if len({part.name for part in manifest.parts}) != len(manifest.parts):
            raise SnapshotDamaged("its manifest lists a file twice")
        return manifest

    @property
    def files_bytes(self) -> int:
        return sum(part.size_bytes for part in self.parts)


class Checkpoint:
    """A snapshot of the engine's state. Its files are kept in a directory of its own until `release`."""

    def __init__(self, disk: Disk, directory: str, snapshot_id: bytes, manifest: Manifest) -> None:
        self.id = snapshot_id
        self.index = manifest.applied.index
        self.term = manifest.applied.term
        self.timestamp_ms = manifest.applied.timestamp_ms
        self.membership = manifest.membership
        self._disk = disk
        self.directory = directory
        self._head = manifest.encode()
        self.parts = manifest.parts
        self.total_bytes = len(self._head) + manifest.files_bytes
        self._open: tuple[str, DiskFile] | None = None
        self._reading = asyncio.Lock()
        self._released = False

    async def read(self, offset: int, length: int) -> bytes:
        """Return `length` bytes of the snapshot from `offset` on, or fewer at its end. Raises OSError.

        The offset counts in the stream in which the snapshot is sent: the manifest, then all files.
        """
        async with self._reading:
            assert not self._released, "the checkpoint was released"
            pieces = [self._head[offset : offset + length]]
            got = len(pieces[0])
            start = len(self._head)
            for part in self.parts:
                end = start + part.size_bytes
                if got < length and start <= offset + got < end:
                    file = await self._file(part.name)
                    at = offset + got
                    piece = await self._disk.read_async(file, at - start, min(length - got, end - at))
                    if not piece:
                        raise OSError(5, "a checkpoint file was truncated", file.path)
                    pieces.append(piece)
                    got += len(piece)
                start = end
            return b"".join(pieces)

    async def _file(self, name: str) -> DiskFile:
        if self._open is None or self._open[0] != name:
            file = await self._disk.run("open", join(self.directory, name))
            if self._open is not None:
                self._open[1].close()
            self._open = name, file
        return self._open[1]

    def release(self) -> None:
        """Remove the files: nobody needs this snapshot any more."""
        if self._released:
            return
        self._released = True
        if self._open is not None:
            self._open[1].close()
            self._open = None
        self._disk.discard([self.directory])


async def describe(disk: Disk, directory: str, on_read: OnRead = lambda _: None) -> tuple[Part, ...]:
    """Return name, size and checksum of each file in a checkpoint's directory. Raises OSError.

    This reads all files, at the rate CHECKSUM_BYTES_PER_S.
    """
    parts = []
    for name in disk.list(directory):
        if not _LEFT_OUT.match(name):
            size_bytes, crc = await disk.run("checksum", join(directory, name))
            parts.append(Part(name, size_bytes, crc))
            on_read(size_bytes)
            await asyncio.sleep(size_bytes / CHECKSUM_BYTES_PER_S)
    return tuple(parts)


class Receiver:
    """Writes the files of a snapshot, which arrives in chunks, into `directory`.

    The next start-up removes that if the process crashes.
    """

    def __init__(self, disk: Disk, directory: str, snapshot_id: bytes, total_bytes: int) -> None:
        self.snapshot_id = snapshot_id
        self.directory = directory
        self.total_bytes = total_bytes
        self.next_offset = 0
        self.manifest: Manifest | None = None
        self._disk = disk
        self._head = bytearray()
        self._part = -1
        self._file: DiskFile | None = None
        self._written = 0
        self._crc = 0

    @property
    def complete(self) -> bool:
        return self.manifest is not None and self.next_offset == self.total_bytes

    async def feed(self, chunk: bytes) -> None:
        """Take in the next chunk of the snapshot, which begins at `next_offset`.

        After the last one everything is durable. Raises SnapshotDamaged, OSError. After an error the receiver can't be
        used any more.
        """
        if self.next_offset + len(chunk) > self.total_bytes:
            raise SnapshotDamaged("it is longer than its declared size")
        if self.next_offset == 0:
            await self._disk.run("make_directory", self.directory)
        offset = self.next_offset
        rest = chunk
        if self.manifest is None:
            rest = self._feed_head(chunk)
        while rest and self.manifest is not None:
            rest = await self._feed_files(self.manifest, rest)
        self.next_offset = offset + len(chunk)
        if self.complete:
            await self._finish()

    def _feed_head(self, chunk: bytes) -> bytes:
        """Take in the manifest, or a part of it. Return the bytes of the chunk that come after the manifest."""
        self._head += chunk
        if len(self._head) < _PREFIX_BYTES:
            return b""
        if self._head[: len(MAGIC)] != MAGIC:
            raise SnapshotDamaged("it is not in a snapshot format that this daemon supports")
        length = int.from_bytes(self._head[len(MAGIC) : len(MAGIC) + 4], "big")
        crc = int.from_bytes(self._head[len(MAGIC) + 4 : _PREFIX_BYTES], "big")
        if length > MANIFEST_BYTES_MAX:
            raise SnapshotDamaged(f"invalid manifest length of {length} bytes")
        end = _PREFIX_BYTES + length
        if len(self._head) < end:
            return b""
        body = bytes(self._head[_PREFIX_BYTES:end])
        if zlib.crc32(body) != crc:
            raise SnapshotDamaged("checksum mismatch in its manifest")
        self.manifest = Manifest.decode(body)
        if end + self.manifest.files_bytes != self.total_bytes:
            raise SnapshotDamaged("its file sizes do not match its declared size")
        rest = bytes(self._head[end:])
        self._head.clear()
        return rest

    async def _feed_files(self, manifest: Manifest, data: bytes) -> bytes:
        """Write the bytes that belong to the current file, and return the others, which belong to the next files."""
        while self._file is None or self._written == manifest.parts[self._part].size_bytes:
            await self._next_file(manifest)
        piece = data[: manifest.parts[self._part].size_bytes - self._written]
        await self._disk.write_async(self._file, self._written, piece)
        if self._written % SYNC_BYTES + len(piece) >= SYNC_BYTES:
            await self._disk.sync_async(self._file)
        self._written += len(piece)
        self._crc = zlib.crc32(piece, self._crc)
        return data[len(piece) :]

    async def _next_file(self, manifest: Manifest) -> None:
        await self._finish_file(manifest)
        self._part += 1
        self._written = self._crc = 0
        path = join(self.directory, manifest.parts[self._part].name)
        self._file = await self._disk.run("create", path, 0, b"")

    async def _finish_file(self, manifest: Manifest) -> None:
        if self._file is None:
            return
        part = manifest.parts[self._part]
        if self._crc != part.crc:
            raise SnapshotDamaged(f"checksum mismatch in its file {part.name}")
        await self._disk.sync_async(self._file)
        self._file.close()
        self._file = None
        await self._read_back(part)

    async def _read_back(self, part: Part) -> None:
        """A replica must not trade its state, or take an intact member's place, for files that its disk has garbled."""
        path = join(self.directory, part.name)
        if await self._disk.run("checksum", path) != (part.size_bytes, part.crc):
            raise SnapshotDamaged(f"{path} differs from what was written; check this replica's disk")

    async def _finish(self) -> None:
        """After the last chunk: make everything durable.

        Files at the end that are empty are made here, because no bytes come for them.
        """
        manifest = self.manifest
        assert manifest is not None
        while self._part + 1 < len(manifest.parts):
            await self._next_file(manifest)
        await self._finish_file(manifest)
        await self._disk.run("sync_tree", self.directory)

    def close(self) -> None:
        """Close the file that is being written, but leave all received files in the directory."""
        if self._file is not None:
            self._file.close()
            self._file = None
