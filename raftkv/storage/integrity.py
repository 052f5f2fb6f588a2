"""Finds damage in an open data directory, remembers it across restarts, and keeps it out of snapshots and backups.

The file DAMAGED holds the latest finding as one line of text, `FILE: REASON`.

Only evidence from a file that is still in use may condemn a replica. A check that can't run, for example on a full
disk, raises CheckFailed instead.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from raftkv.storage.checkpoint import Part
from raftkv.storage.disk import Disk, join, name_of
from raftkv.storage.engine import StorageEngine
from raftkv.storage.errors import UNREADABLE, Corruption, Damaged
from raftkv.storage.inspection import Damage, OnRead
from raftkv.storage.wal.format import BLOCK_BYTES
from raftkv.storage.wal.kept_log import read_segment
from raftkv.storage.wal.log import Wal
from raftkv.storage.wal.recovery import Segment

log = logging.getLogger("raftkv.storage.integrity")

DAMAGED_FILE = "DAMAGED"
ENGINES = "engine"
BATCH_BYTES = 16 << 20
BATCH_TABLES_MAX = 64
"""Small tables are checked in batches, because each check needs a scratch directory and may start a process."""


class LiveEngine(NamedTuple):
    """The engine in use, and its `folder` relative to the data directory. Installing a snapshot replaces both."""

    engine: StorageEngine
    folder: str


class Integrity:
    """The checks of one data directory. They raise CheckFailed or OSError if they can't reach a verdict."""

    def __init__(self, disk: Disk, directory: str, wal: Wal, live: Callable[[], LiveEngine]) -> None:
        self._disk = disk
        self._directory = directory
        self._wal = wal
        self._live = live
        self._verified: set[Part] = set()
        """The files of the last intact copy. A table that has the same checksum in the next copy is intact too."""
        self._checks = 0
        self.on_change: Callable[[], None] = lambda: None
        self.read_bytes = 0
        """How much the checks have read since the process started."""
        self.damage: Damage | None = None
        if disk.exists(path := join(directory, DAMAGED_FILE)):
            file, _, reason = disk.read(path).decode(errors="replace").strip().partition(": ")
            is_legible = bool(reason) and (file + reason).isprintable()
            self.damage = Damage(file, reason) if is_legible else Damage(DAMAGED_FILE, "it is unreadable")

    def record(self, damage: Damage | None) -> None:
        """Set or clear the finding. This blocks, because the process may be about to exit."""
        if damage == self.damage:
            return
        self.damage = damage
        path = join(self._directory, DAMAGED_FILE)
        try:
            if damage is None:
                self._disk.remove_tree(path)
            else:
                self._disk.write_durably(path, f"{damage.file}: {damage.reason}\n".encode(errors="replace"))
        except OSError as error:
            log.warning("%s can't be written: %s; check the disk", path, error)
        self.on_change()

    # -- copies -------------------------------------------------------------------------------

    def require_intact_engine(self) -> None:
        """Raise Damaged if a copy is bound to fail. Damage to other files doesn't prevent rescuing the data."""
        if self.damage is not None and self.damage.file.startswith(ENGINES):
            raise Damaged(join(self._directory, self.damage.file), self.damage.reason)

    async def check_copy(self, directory: str, parts: Sequence[Part], on_read: OnRead) -> None:
        """Raise Damaged unless a copy of the engine is intact. This vouches for the checksums in `parts`."""
        inspector = self._live().engine.inspector
        tables = [part for part in parts if inspector.is_table(part.name)]
        if damage := _unlisted(await inspector.listed_tables(directory), [part.name for part in tables]):
            self._reject(directory, damage, await self.check_metadata())
        unverified = {part.name: part.size_bytes for part in tables if part not in self._verified}
        for batch in _batches(unverified):
            if found := await self._check_tables(directory, list(batch)):
                self._reject(directory, found[0], await self._check_live([each.file for each in found]))
            on_read(sum(batch.values()))
        self._verified = set(parts)

    def _reject(self, directory: str, in_copy: Damage, in_original: Damage | None) -> None:
        if in_original is not None:
            self.record(in_original)
            self.require_intact_engine()
        raise Damaged(join(directory, in_copy.file), in_copy.reason)

    # -- the files in use ---------------------------------------------------------------------

    async def scrub_engine(self, bytes_per_s: float) -> Damage | None:
        """Check the engine's metadata, and the tables that it has now."""
        if damage := await self.check_metadata():
            return damage
        for batch in _batches(self._live().engine.tables()):
            if damage := await self._check_live(list(batch)):
                return damage
            await self._pace(sum(batch.values()), bytes_per_s)
        return None

    async def scrub_log(self, bytes_per_s: float) -> Damage | None:
        """Check the durable part of the log."""
        wal = self._wal
        for segment in (*wal.sealed, wal.active):
            durable = replace(segment, end=min(segment.end, wal.durable_offset - segment.header.base))
            if durable.end > BLOCK_BYTES:
                reason = await self._check_segment(durable)
                if reason is not None and segment in (*wal.sealed, wal.active):
                    return Damage(join(name_of(wal.directory), name_of(segment.path)), reason)
                await self._pace(durable.end, bytes_per_s)
        return None

    async def check_file(self, name: str, is_valid: Callable[[bytes], bool]) -> Damage | None:
        """Check a small file. `is_valid` may also raise Corruption."""
        path = join(self._directory, name)
        try:
            await self._disk.run("drop_cache", path)
            return None if is_valid(await self._disk.run("read", path)) else Damage(name, "unexpected contents")
        except (Corruption, OSError) as error:
            return Damage(name, _reason_of(error))

    async def _check_segment(self, segment: Segment) -> str | None:
        try:
            await self._disk.run("drop_cache", segment.path)
            await read_segment(self._disk, segment)
            await self._disk.run("drop_cache", segment.path)  # direct writes would have to evict the read-ahead
        except (Corruption, OSError) as error:
            return _reason_of(error)
        return None

    async def check_metadata(self) -> Damage | None:
        live = self._live()
        before = live.engine.tables()
        listed = await live.engine.inspector.listed_tables(join(self._directory, live.folder))
        if live != self._live():
            return None
        damage = _unlisted(listed, before.keys() & live.engine.tables().keys())
        return damage and Damage(join(live.folder, damage.file), damage.reason)

    async def _check_live(self, names: Sequence[str]) -> Damage | None:
        """Check tables of the engine, ignoring those that a compaction deletes before or during the check."""
        live = self._live()
        found = await self._check_tables(join(self._directory, live.folder), names)
        in_use = live.engine.tables() if found and live == self._live() else {}
        return next((Damage(join(live.folder, name), reason) for name, reason in found if name in in_use), None)

    async def _check_tables(self, directory: str, names: Sequence[str]) -> list[Damage]:
        self._checks += 1
        scratch = join(self._directory, "checkpoints", f"check-{self._checks}")
        try:
            return await self._live().engine.inspector.check_tables(directory, names, scratch)
        finally:
            self._disk.discard([scratch])

    async def _pace(self, size_bytes: int, bytes_per_s: float) -> None:
        self.read_bytes += size_bytes
        await asyncio.sleep(size_bytes / bytes_per_s)


def _reason_of(error: Corruption | OSError) -> str:
    """Describe the damage that an error shows. Raise the error if it shows none."""
    if isinstance(error, Corruption):
        return f"{error.reason} at byte {error.offset}"
    if error.errno not in UNREADABLE:
        raise error
    return str(error.strerror)


def _unlisted(listed: set[str] | Damage, expected: Iterable[str]) -> Damage | None:
    """A truncated MANIFEST has valid checksums, but lacks the newest tables."""
    if isinstance(listed, Damage):
        return listed
    missing = set(expected) - listed
    return Damage("MANIFEST", f"it does not list the table {min(missing)}") if missing else None


def _batches(sizes: Mapping[str, int]) -> Iterator[dict[str, int]]:
    batch: dict[str, int] = {}
    for name, size_bytes in sorted(sizes.items()):
        batch[name] = size_bytes
        if sum(batch.values()) >= BATCH_BYTES or len(batch) == BATCH_TABLES_MAX:
            yield batch
            batch = {}
    if batch:
        yield batch
