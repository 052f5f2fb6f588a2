"""A full backup as a stream. It is a tar archive, so `tar x` turns it into a backup directory.

The first member is a copy of the manifest, so a restore can refuse or close the cluster before the files arrive. The
files follow in manifest order, and the manifest itself comes last: a stream without it is truncated.

Pipes are read and written in a thread, since the other end may wait for a password. Raises BackupError and OSError.
"""

from __future__ import annotations

import os
import stat
import tarfile
import zlib
from collections.abc import AsyncIterator
from pathlib import Path

from raftkv.backup.directory import Advance, Directory
from raftkv.backup.errors import BackupError
from raftkv.backup.manifest import MANIFEST_BYTES_MAX, Files, Manifest, decode_manifest
from raftkv.storage.checkpoint import Part
from raftkv.storage.disk import FILL_BYTES, Worker

ANNOUNCEMENT = "raftkv-backup"
_END = bytes(2 * tarfile.BLOCKSIZE)
_WRAPPERS = {
    b"\x28\xb5\x2f\xfd": "zstd -dc",
    b"\x1f\x8b": "gzip -dc",
    b"\xfd7zXZ": "xz -dc",
    b"BZh": "bzip2 -dc",
    b"age-encryption": "age -d",
}
"""How the output of programs begins that people put behind a backup, and what undoes each."""
_worker = Worker("backup-stream")


async def write_stream(files: Files, descriptor: int, advance: Advance) -> None:
    """Write all files of a backup, and then its manifest. If `descriptor` is a file's, sync that."""
    manifest = files.manifest
    encoded = manifest.encode()

    async def write(*pieces: bytes) -> None:
        await _worker.run(_write_all, descriptor, b"".join(pieces))

    def header(name: str, size_bytes: int) -> bytes:
        member = tarfile.TarInfo(name)
        member.size, member.mode, member.mtime = size_bytes, 0o600, manifest.made_ms // 1000
        return member.tobuf(tarfile.USTAR_FORMAT)

    await write(header(ANNOUNCEMENT, len(encoded)), encoded, _padding(len(encoded)))
    for name, part in manifest.files.items():
        await write(header(name, part.size_bytes))
        async for chunk in files.chunks(name):
            await write(chunk)
            advance(len(chunk))
        await write(_padding(part.size_bytes))
    await write(header(manifest.file_name, len(encoded)), encoded, _padding(len(encoded)), _END)
    if stat.S_ISREG(os.fstat(descriptor).st_mode):
        await _worker.run(os.fsync, descriptor)


async def open_stream(path: Path) -> int:
    """Open a file for reading, and return its descriptor. A named pipe waits for its writer in that."""
    descriptor: int = await _worker.run(os.open, path, os.O_RDONLY)
    return descriptor


class StreamReader:
    """Reads what `write_stream` has written: first by `announced`, then by `unpack`. Errors call the stream `where`."""

    def __init__(self, descriptor: int, where: str) -> None:
        self._descriptor = descriptor
        self._where = where
        self._offset = 0

    async def announced(self) -> Manifest:
        """Return the manifest with which the stream is going to end."""
        block: bytes = await _worker.run(_read_up_to, self._descriptor, tarfile.BLOCKSIZE)
        self._offset = len(block)
        if not block:
            raise BackupError(f"{self._where} is empty: the program that should have written the backup has failed")
        for magic, command in _WRAPPERS.items():
            if block.startswith(magic):
                raise BackupError(
                    f"{self._where} is compressed or encrypted: use `{command} FILE | raftkv-ctl restore -`"
                )
        if not block.startswith(ANNOUNCEMENT.encode() + b"\0"):
            raise BackupError(f"{self._where} is not a backup stream written by `raftkv-ctl backup -`")
        return await self._manifest(block + await self._read(tarfile.BLOCKSIZE - len(block)), ANNOUNCEMENT)

    async def unpack(self, manifest: Manifest, directory: Directory, advance: Advance) -> None:
        """Write the files into `directory`, and check them and the end of the stream."""
        for name, part in manifest.files.items():
            self._size_in(await self._read(tarfile.BLOCKSIZE), name)
            await directory.store(name, self._chunks(part), advance)
        last = await self._manifest(await self._read(tarfile.BLOCKSIZE), manifest.file_name)
        if last != manifest or await self._read(len(_END)) != _END:
            raise self._damaged()
        while rest := await _worker.run(_read_up_to, self._descriptor, FILL_BYTES):
            if rest.strip(b"\0"):  # tapes add zeros
                raise BackupError(
                    f"{self._where} has trailing data after the backup, at byte {self._offset}: restore one backup at "
                    "a time"
                )

    async def _chunks(self, part: Part) -> AsyncIterator[bytes]:
        crc = 0
        for start in range(0, part.size_bytes, FILL_BYTES):
            chunk = await self._read(min(FILL_BYTES, part.size_bytes - start))
            crc = zlib.crc32(chunk, crc)
            yield chunk
        if crc != part.crc:
            raise self._damaged()
        await self._read(len(_padding(part.size_bytes)))

    async def _manifest(self, header: bytes, name: str) -> Manifest:
        size_bytes = self._size_in(header, name)
        if not 0 < size_bytes <= MANIFEST_BYTES_MAX:
            raise self._damaged()
        padded = await self._read(size_bytes + len(_padding(size_bytes)))
        return decode_manifest(padded[:size_bytes], f"the manifest in {self._where}")

    def _size_in(self, header: bytes, name: str) -> int:
        """Return the size of the member that begins with `header`, which has to be called `name`."""
        try:
            member = tarfile.TarInfo.frombuf(header, "ascii", "replace")
        except tarfile.HeaderError:
            raise self._damaged() from None
        if member.name != name:
            raise self._damaged()
        return member.size

    async def _read(self, length: int) -> bytes:
        data: bytes = await _worker.run(_read_up_to, self._descriptor, length)
        self._offset += len(data)
        if len(data) < length:
            raise BackupError(
                f"{self._where} is truncated: it ends after {self._offset} bytes, in the middle of the backup"
            )
        return data

    def _damaged(self) -> BackupError:
        return BackupError(
            f"{self._where} is corrupt before byte {self._offset}; passing it through a terminal, as with `docker "
            "exec -t` or `ssh -t`, can cause this"
        )


def _padding(size_bytes: int) -> bytes:
    return bytes(-size_bytes % tarfile.BLOCKSIZE)


def _write_all(descriptor: int, data: bytes) -> None:
    rest = memoryview(data)
    while rest:
        rest = rest[os.write(descriptor, rest) :]


def _read_up_to(descriptor: int, length: int) -> bytes:
    data = bytearray()
    while len(data) < length and (piece := os.read(descriptor, length - len(data))):
        data += piece
    return bytes(data)
