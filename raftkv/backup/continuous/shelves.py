"""Stores increments as `changes/CHAIN/NUMBER` in a directory of backups, or below their prefix in a bucket.

An increment is created once and never changed, so no ledger is needed. Methods raise BackupError and OSError. They
ignore files with other names, and must never delete one.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, Protocol

from raftkv.backup.directory import names_in
from raftkv.backup.errors import BackupError
from raftkv.storage.disk import TEMPORARY_SUFFIX, OsDisk

if TYPE_CHECKING:
    from raftkv.backup.s3 import Objects

CHANGES: Final = "changes"
DIGITS: Final = 12
CREATING_LOCK: Final = "following.lock"
_CHAIN: Final = re.compile(r"[0-9a-f]{32}")


class Shelf(Protocol):
    """The increments at one `place`, which is a path or a URL."""

    place: str

    async def chains(self) -> list[bytes]:
        """Return the IDs of the chains, oldest first."""

    async def numbers(self, chain: bytes) -> range:
        """Return the numbers from the chain's lowest increment to its highest."""

    async def read(self, chain: bytes, number: int, start: int, length: int) -> bytes | None:
        """Return a part of an increment, which is shorter at its end; None if the increment doesn't exist."""

    async def create(self, chain: bytes, number: int, content: bytes) -> bool:
        """Store an increment durably, unless it exists. After False, it may still be the one of this call."""

    async def delete(self, chain: bytes, numbers: Sequence[int]) -> None:
        """Delete those of the increments that exist."""


def name_of(chain: bytes, number: int) -> str:
    return f"{_folder_of(chain)}/{number:0{DIGITS}}"


def _folder_of(chain: bytes) -> str:
    return f"{CHANGES}/{chain.hex()}"


def _chains_among(names: Sequence[str]) -> list[bytes]:
    return sorted(map(bytes.fromhex, filter(_CHAIN.fullmatch, names)))


def _numbered(names: Sequence[str]) -> list[str]:
    return [name for name in names if len(name) == DIGITS and name.isascii() and name.isdigit()]


class DirectoryShelf:
    """A `Shelf` in a directory. Slow calls run in threads, so that the follower's requests aren't delayed."""

    def __init__(self, path: Path) -> None:
        self.place = str(path)
        self._path = path
        self._disk = OsDisk()

    async def chains(self) -> list[bytes]:
        return _chains_among(names_in(self._path / CHANGES))

    async def numbers(self, chain: bytes) -> range:
        names = _numbered(await asyncio.to_thread(names_in, self._path / _folder_of(chain)))
        return range(int(min(names)), int(max(names)) + 1) if names else range(0)

    async def read(self, chain: bytes, number: int, start: int, length: int) -> bytes | None:
        try:
            with (self._path / name_of(chain, number)).open("rb", buffering=0) as file:
                return os.pread(file.fileno(), max(0, min(length, os.fstat(file.fileno()).st_size - start)), start)
        except FileNotFoundError:
            return None

    async def create(self, chain: bytes, number: int, content: bytes) -> bool:
        return await asyncio.to_thread(self._create, self._path / name_of(chain, number), content, number == 1)

    def _create(self, path: Path, content: bytes, is_first: bool) -> bool:
        if not is_first and not self._disk.is_directory(str(path.parent)):  # it may be on an unmounted file system
            raise BackupError(f"{path.parent} has disappeared: mount it, or restart the follower to begin a new chain")
        with (self._path / CREATING_LOCK).open("ab") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            self._disk.make_directory(str(path.parent))
            if self._disk.exists(str(path)):
                return False
            self._disk.write_durably(str(path), content)
            return True

    async def delete(self, chain: bytes, numbers: Sequence[int]) -> None:
        await asyncio.to_thread(self._delete, chain, numbers)

    def _delete(self, chain: bytes, numbers: Sequence[int]) -> None:
        for number in numbers:
            (self._path / name_of(chain, number)).unlink(missing_ok=True)
        folder = self._path / _folder_of(chain)
        if not self._disk.exists(str(following := self._path / name_of(chain, numbers[-1] + 1))):
            with suppress(OSError):  # it succeeds after the chain's last increment, unless there are foreign files
                following.with_name(following.name + TEMPORARY_SUFFIX).unlink(missing_ok=True)
                folder.rmdir()


class BucketShelf:
    """A `Shelf` in a bucket. It never lists a whole chain, which may have a million objects."""

    def __init__(self, objects: Objects) -> None:
        self.place = objects.url
        self._objects = objects

    async def chains(self) -> list[bytes]:
        return _chains_among(await self._objects.list_folders(CHANGES))

    async def numbers(self, chain: bytes) -> range:
        """Search for the highest number: double the distance until nothing follows, and then halve it."""
        if not (found := await self._listed(chain, 0)):
            return range(0)
        first, last, beyond = found[0], found[-1], 0
        while not beyond or last + 1 < beyond:  # a number from `beyond` on was created during the search
            probe = (last + beyond) // 2 if beyond else 2 * last - first + 1
            if found := await self._listed(chain, probe):
                last = found[-1]
            else:
                beyond = probe
        return range(first, last + 1)

    async def _listed(self, chain: bytes, start: int) -> list[int]:
        """Return the first few numbers from `start` on."""
        after = f"{start - 1:0{DIGITS}}" if start else ""
        while names := await self._objects.list_after(_folder_of(chain), after):
            if numbered := _numbered(names):
                return list(map(int, numbered))
            after = names[-1]
        return []

    async def read(self, chain: bytes, number: int, start: int, length: int) -> bytes | None:
        return await self._objects.read_range(name_of(chain, number), start, length)

    async def create(self, chain: bytes, number: int, content: bytes) -> bool:
        return await self._objects.put_if(name_of(chain, number), content, None)

    async def delete(self, chain: bytes, numbers: Sequence[int]) -> None:
        await self._objects.delete([name_of(chain, number) for number in numbers])
