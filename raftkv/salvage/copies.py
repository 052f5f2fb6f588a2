"""The working copy of a data directory, which is opened and replayed by the same code as in a daemon.

Recovery rewrites the log and the engine's small files, so those are copied. The engine's tables are immutable, and are
only linked. The source is read with `Disk.read` alone, which works on a read-only mount.
"""

from __future__ import annotations

import asyncio
import errno
import os
import struct
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from raftkv.backup.errors import BackupError
from raftkv.daemons.replica.applying import STALL_RETRY_S, Applier
from raftkv.machines.leveled import UnknownCommand
from raftkv.machines.machine import Machine
from raftkv.machines.rows import DATA_END, DATA_PREFIX, UnknownRowFormat
from raftkv.protocol.messages import ROLES
from raftkv.salvage.sources import Source
from raftkv.storage.disk import Disk, join, name_of, parent_of
from raftkv.storage.engine import TABLE_SUFFIX, EngineFactory
from raftkv.storage.errors import (
    PASSING,
    Corruption,
    DirectoryDamaged,
    EngineFailed,
    EngineUnreadable,
    FormatTooNew,
    StateLost,
    WrittenLater,
)
from raftkv.storage.identity import Identity, check_identity
from raftkv.storage.store import Store
from raftkv.storage.wal import Wal
from raftkv.storage.wal_format import BLOCK_BYTES, Bad, decode_segment_header

_UNDECODABLE = (UnknownRowFormat, ValueError, TypeError, LookupError, AssertionError, struct.error)
"""What decoding raises for wrong bytes with a valid checksum. A later release's rows are not among those, because it
raises the cluster version in the identity file first."""
DAMAGE = (Corruption, DirectoryDamaged, EngineFailed, EngineUnreadable, StateLost, *_UNDECODABLE)
"""The errors that may be a fault of one directory; `Copy.explain` tells. Any other ends the salvage."""
_NOT_COPIED = (".", "LOG", "LOCK", "OPTIONS", "rocksdict-config")
"""The engine writes these files again when it opens, so damage in them need not matter."""


class Workspace(NamedTuple):
    """Where working copies are made. `open_engine` must not compact, or it would rewrite the linked tables here."""

    disk: Disk
    root: str
    open_engine: EngineFactory
    read_engine: EngineFactory


class Unusable(Exception):
    """Nothing can be taken from a directory. str() is the reason."""


def read_identity(source: Source) -> Identity:
    """Raise Unusable and OSError, or StorageError if a later release has written the directory."""
    path = join(source.path, "identity")
    encoded = _read(source.disk, path)
    if encoded is None:
        raise Unusable("its identity file is missing or unreadable")
    try:
        identity = Identity.decode(path, encoded)
        check_identity(source.path, identity, identity)
    except Corruption as error:
        raise Unusable(error.reason) from None
    except _UNDECODABLE:
        raise Unusable("its identity file can't be decoded") from None
    if identity.role not in ROLES or identity.role == "client":
        raise Unusable(f"its identity file names the unknown role {identity.role!r}")
    return identity


class Copy:
    """A working copy of `source` in `directory`. `damage` lists what had to be left out of it."""

    def __init__(self, workspace: Workspace, directory: str, source: Source, identity: Identity) -> None:
        self.engine_directory = join(directory, "engine", "1")
        self.damage: list[str] = []
        self._workspace = workspace
        self._disk = workspace.disk
        self._directory = directory
        self._wal = join(directory, "wal")
        self._source = source
        self._source_engine = join(source.path, "engine")
        self._identity = identity

    @contextmanager
    def opened(self) -> Iterator[Store]:
        """Make the copy and open it. Only its engine remains after the block. Raise Unusable and BackupError."""
        self.remove()
        self.damage = []
        self._disk.make_directory(self.engine_directory)
        self._disk.write_durably(join(self._directory, "identity"), self._identity.encode())
        self._disk.write_durably(join(self._directory, "CURRENT"), b"1\n")
        self.damage += self._copy_log()
        self._copy_engine()
        try:
            with closing(self._open()) as store:
                yield store
        except DAMAGE as error:
            raise Unusable(self.explain(error)) from None
        except (FormatTooNew, WrittenLater) as error:
            raise BackupError(str(error).replace(self._directory, self._source.path)) from None
        self._disk.remove_tree(self._wal)

    def remove(self) -> None:
        self._disk.remove_tree(self._directory)

    async def replay(self, store: Store, machine: Machine) -> bool:
        """Apply the whole log, committed or not. Return False if damage in the engine has stopped that early."""
        applier = Applier(
            self._source.path,
            store,
            machine,
            answer=_ignore,
            ranges_deleted=_ignore,
            membership_applied=_ignore,
            applied=_ignore,
            go_on=_ignore,
            fatal=_ignore,
        )
        applier.add(store.entries)
        try:
            while applier.index < store.wal.last_index:
                applier.apply_some()
                await asyncio.sleep(STALL_RETRY_S if applier.is_stalled else 0)
        except (EngineFailed, *_UNDECODABLE) as error:
            self.damage.append(f"{self.explain(error)}; the log is used up to entry {applier.index}")
        except UnknownCommand as command:
            raise BackupError(f"{self._source.path}: {command}: run the release that wrote it") from None
        await store.flush()
        for start, end in ((b"", DATA_PREFIX), (DATA_END, b"\xff")):  # no shard is usable without these rows
            for _ in store.engine.scan(start, end):
                pass
        return applier.index >= store.wal.last_index

    def explain(self, error: Exception) -> str:
        """Describe damage in terms of the source. Raise BackupError if this machine is at fault instead."""
        if isinstance(error, Corruption):
            return self._in_source(f"{error.path} is corrupt at byte {error.offset} ({error.reason})")
        if isinstance(error, StateLost):
            return "entries are missing between its engine and its log"
        if not isinstance(error, DirectoryDamaged | EngineFailed | EngineUnreadable):
            return f"its data can't be decoded ({type(error).__name__}: {error})"
        if any(os.strerror(number) in error.reason for number in PASSING if number != errno.EIO):
            raise BackupError(
                f"{self._source.path} can't be read on this machine ({error.reason}): check its permissions, and the "
                "free space in $TMPDIR"
            )
        return self._in_source(error.reason)

    def _in_source(self, text: str) -> str:
        engine = self._source_engine.removeprefix(self._source.path).lstrip("/")
        return text.replace(self.engine_directory, engine).replace(f"{self._directory}/", "")

    # ---- copying

    def _copy_log(self) -> list[str]:
        """Return the damage that recovery would take for a torn write. Segments are created at their full size."""
        disk, directory = self._source.disk, join(self._source.path, "wal")
        damage = []
        self._disk.make_directory(self._wal)
        for name in disk.list(directory) if disk.is_directory(directory) else ():
            if name.endswith(".wal") and name.removesuffix(".wal").isdecimal():
                data = _read(disk, join(directory, name)) or b""  # an unreadable one fails as an empty one does
                self._disk.write_durably(join(self._wal, name), data)
                with suppress(Bad):
                    if len(data) < decode_segment_header(data[:BLOCK_BYTES]).size_bytes:
                        damage.append(f"wal/{name} is truncated at byte {len(data)}")
        return damage

    def _copy_engine(self) -> None:
        disk, engines = self._source.disk, join(self._source.path, "engine")
        numbers = [name for name in disk.list(engines) if name.isdecimal()] if disk.is_directory(engines) else []
        current = (_read(disk, join(self._source.path, "CURRENT")) or b"").strip().decode("ascii", "replace")
        if current not in numbers and len(numbers) != 1:
            self.damage.append("its engine directory can't be found")
            return
        self._source_engine = directory = join(engines, current if current in numbers else numbers[0])
        for name in disk.list(directory):
            source, target = join(directory, name), join(self.engine_directory, name)
            if name.endswith(TABLE_SUFFIX):
                Path(target).symlink_to(Path(source).absolute())
            elif not name.startswith(_NOT_COPIED) and not disk.is_directory(source):
                self._disk.write_durably(target, _read(disk, source) or b"")
        manifests = [name for name in self._disk.list(self.engine_directory) if name.startswith("MANIFEST-")]
        if len(manifests) == 1:  # the engine's CURRENT can only have named that one
            self._disk.write_durably(join(self.engine_directory, "CURRENT"), os.fsencode(f"{manifests[0]}\n"))

    # ---- opening

    def _open(self) -> Store:
        """Open the copy, after leaving out what is damaged: the rest of the log, all of it, or the engine."""
        cuts: set[tuple[str, int]] = set()
        has_log = has_engine = True
        while True:
            try:
                return Store.open(self._disk, self._directory, self._workspace.open_engine, self._identity)
            except DAMAGE as error:
                reason = self.explain(error)
                if not has_log or (not has_engine and not isinstance(error, Corruption)):
                    raise Unusable("; ".join(dict.fromkeys([*self.damage, reason]))) from None
                if isinstance(error, (EngineUnreadable, EngineFailed, *_UNDECODABLE)):  # the log may begin at entry 1
                    self.damage.append(f"its engine can't be opened ({reason})")
                    self._disk.remove_tree(self.engine_directory)
                    self._disk.make_directory(self.engine_directory)
                    has_engine = False
                elif isinstance(error, Corruption) and (after := self._segment_after_gap()):
                    self.damage.append(f"the segment before wal/{after} is missing; later entries are lost")
                    self._truncate_log(join(self._wal, after), 0)
                elif (cut := self._cut_of(error)) and cut not in cuts:
                    self.damage += [] if cuts else [f"{reason}; later entries are lost"]
                    cuts.add(cut)
                    self._truncate_log(*cut)
                else:
                    self.damage = [each for each in self.damage if not each.startswith(reason)]
                    self.damage.append(f"{reason}; only its engine is used")
                    self._disk.remove_tree(self._wal)
                    Wal.open(self._disk, self._wal, segment_bytes=4 * BLOCK_BYTES)[0].close()
                    has_log = False

    def _segment_after_gap(self) -> str | None:
        names = [name for name in self._disk.list(self._wal) if name.endswith(".wal")]
        return next((later for name, later in pairwise(names) if int(later[:-4]) > int(name[:-4]) + 1), None)

    def _cut_of(self, error: Exception) -> tuple[str, int] | None:
        is_in_log = isinstance(error, Corruption) and parent_of(error.path) == self._wal
        return (error.path, error.offset) if isinstance(error, Corruption) and is_in_log else None

    def _truncate_log(self, path: str, offset: int) -> None:
        """Make the log end at `offset` of the segment `path`, as after a torn write."""
        kept = self._disk.read(path)[:offset]
        for name in self._disk.list(self._wal):
            if name >= name_of(path):
                self._disk.remove(join(self._wal, name))
        if kept:
            self._disk.write_durably(path, kept)


def _read(disk: Disk, path: str) -> bytes | None:
    """Return None if the file is missing, or the device fails. Other errors, such as a lack of permission, pass."""
    with suppress(FileNotFoundError, IsADirectoryError):
        try:
            return disk.read(path)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
    return None


def _ignore(*_: Any) -> None:
    pass
