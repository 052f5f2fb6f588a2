"""The working copy of a data directory, which is opened and replayed by the same code as in a daemon.

Recovery rewrites the log and the engine's small files, so those are copied. The engine's tables are immutable, and are
only linked. The source is only opened for reading, which works on a read-only mount.
"""

from __future__ import annotations

import asyncio
import errno
import os
import re
import struct
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, closing, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from raftkv.backup.errors import BackupError
from raftkv.daemons.replica.applying import STALL_RETRY_S, Applier
from raftkv.machines.machine import Machine
from raftkv.machines.rows import DATA_END, DATA_PREFIX, UnknownRowFormat
from raftkv.machines.versioned import UnknownCommand
from raftkv.protocol.messages import ROLES
from raftkv.raft.entry import Entry
from raftkv.salvage import logs, tables
from raftkv.salvage.holes import Holes
from raftkv.salvage.metadata import METADATA
from raftkv.salvage.sources import Source
from raftkv.storage.disk import Disk, join, name_of, parent_of
from raftkv.storage.engine import TABLE_SUFFIX, EngineFactory
from raftkv.storage.errors import (
    PASSING,
    UNREADABLE,
    Corruption,
    DirectoryDamaged,
    EngineFailed,
    EngineUnreadable,
    FormatTooNew,
    StateLost,
    WrittenLater,
)
from raftkv.storage.identity import Identity, check_identity
from raftkv.storage.rocks.manifest import read_tables
from raftkv.storage.store import APPLIED_KEY, ROW_VERSION, Store
from raftkv.storage.wal.format import BLOCK_BYTES, Bad, decode_segment_header
from raftkv.storage.wal.log import Wal, WalState
from raftkv.storage.wal.mark import MARK_FILE, read_mark

_UNDECODABLE = (UnknownRowFormat, ValueError, TypeError, LookupError, AssertionError, struct.error)
"""What decoding raises for wrong bytes with a valid checksum. A later release's rows are not among those, because it
raises the cluster version in the identity file first."""
DAMAGE = (Corruption, DirectoryDamaged, EngineFailed, EngineUnreadable, StateLost, *_UNDECODABLE)
"""The errors that may be a fault of one directory; `Copy.explain` tells. Any other ends the salvage."""
_NOT_COPIED = (".", "LOG", "LOCK", "OPTIONS", "rocksdict-config")
"""The engine writes these files again when it opens, so damage in them need not matter."""


_BLAME = re.compile(r" The file \S+ may be corrupted\.")
"""RocksDB blames the MANIFEST for any table that it can't open."""
_REST_LOST, _LOG_LOST = "; later entries are lost", "; only its engine is used"


class Workspace(NamedTuple):
    """Where working copies are made. `open_engine` must not compact, or it would rewrite the linked tables here.

    `allows_older` accepts values that unreadable data may have superseded.
    """

    disk: Disk
    root: str
    open_engine: EngineFactory
    read_engine: EngineFactory
    allows_older: bool = False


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
    """A working copy of `source` in `directory`. `damage` lists what had to be left out of it.

    - `is_suspect` is set once the engine has failed. From then on, opening the copy checks and repairs its tables.
    - `holes` has the rows that may be lost.
    - `is_unordered` says that the engine was rebuilt without its MANIFEST.
    """

    def __init__(self, workspace: Workspace, directory: str, source: Source, identity: Identity) -> None:
        self.engine_directory = join(directory, "engine", "1")
        self.damage: list[str] = []
        self.is_suspect = self.is_unordered = self._is_rebuilt = False
        self.holes = Holes()
        self._failures: dict[str, Exception | None] = {}
        self._workspace = workspace
        self._disk = workspace.disk
        self._directory = directory
        self._wal = join(directory, "wal")
        self._source = source
        self._source_engine = join(source.path, "engine")
        self._identity = identity

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[Store]:
        """Make the copy and open it. Only its engine remains after the block. Raise Unusable and BackupError."""
        self.remove()
        self.damage, self.holes = [], Holes()
        self._disk.make_directory(self.engine_directory)
        self._disk.write_durably(join(self._directory, "identity"), self._identity.encode())
        self._disk.write_durably(join(self._directory, "CURRENT"), b"1\n")
        self.damage += self._copy_log()
        self._copy_engine()
        try:
            with closing(await self._open()) as store:
                if self.damage and (tail := self.extend(store)):
                    self.damage = [each.removesuffix(_REST_LOST).removesuffix(_LOG_LOST) for each in self.damage]
                    self.damage.append(f"entries {tail[0].index} to {tail[-1].index} were read after the damage")
                yield store
        except DAMAGE as error:
            raise Unusable(self.explain(error)) from None
        except (FormatTooNew, WrittenLater) as error:
            raise BackupError(str(error).replace(self._directory, self._source.path)) from None
        self._disk.remove_tree(self._wal)

    @property
    def needs_repair(self) -> bool:
        return self.is_suspect and not self._is_rebuilt

    def remove(self) -> None:
        self._disk.remove_tree(self._directory)

    def last_entries(self) -> list[Entry]:
        """Return the last readable entries in the source's segments, including compacted ones."""
        return logs.last_entries(data for _, data in self._segments())

    def extend(self, store: Store) -> Sequence[Entry]:
        """Append the readable entries of this source that continue the log of `store`, and return them."""
        tail = logs.continuation(position_of(store), self.last_entries())
        store.entries += tail
        return tail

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
        _, last_index = position_of(store)
        try:
            while applier.index < last_index:
                applier.apply_some()
                await asyncio.sleep(STALL_RETRY_S if applier.is_stalled else 0)
        except (EngineFailed, *_UNDECODABLE) as error:
            self.damage.append(f"{self.explain(error)}; the log is used up to entry {applier.index}")
        except UnknownCommand as command:
            raise BackupError(f"{self._source.path}: {command}: run the release that wrote it") from None
        await store.flush()
        for start, end in ((b"", DATA_PREFIX), (DATA_END, b"\xff")):  # no shard is usable without these rows
            await tables.read_through(store.engine, start, end)
        return applier.index >= last_index

    def explain(self, error: Exception) -> str:
        """Describe damage in terms of the source, and update `is_suspect`. Raise BackupError for a local fault."""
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
        self.is_suspect |= not isinstance(error, DirectoryDamaged) and bool(self._table_names())
        return self._in_source(error.reason)

    def _in_source(self, text: str) -> str:
        engine = self._source_engine.removeprefix(self._source.path).lstrip("/")
        return text.replace(self.engine_directory, engine).replace(f"{self._directory}/", "")

    # ---- copying

    def _segments(self) -> Iterator[tuple[str, bytes]]:
        disk, directory = self._source.disk, join(self._source.path, "wal")
        for name in disk.list(directory) if disk.is_directory(directory) else ():
            if name.endswith(".wal") and name.removesuffix(".wal").isdecimal():
                yield name, _read(disk, join(directory, name)) or b""  # an unreadable one fails as an empty one does

    def _table_names(self) -> set[str]:
        disk, directory = self._source.disk, self._source_engine
        return {
            name
            for name in (disk.list(directory) if disk.is_directory(directory) else ())
            if name.endswith(TABLE_SUFFIX)
        }

    def _copy_log(self) -> list[str]:
        """Return the damage that recovery would take for a torn write. Segments are created at their full size."""
        damage = []
        self._disk.make_directory(self._wal)
        for name, data in self._segments():
            self._disk.write_durably(join(self._wal, name), data)
            with suppress(Bad):
                if len(data) < decode_segment_header(data[:BLOCK_BYTES]).size_bytes:
                    damage.append(f"wal/{name} is truncated at byte {len(data)}")
        if self._source.disk.exists(mark := join(self._source.path, "wal", MARK_FILE)):
            self._disk.write_durably(join(self._wal, MARK_FILE), _read(self._source.disk, mark) or b"")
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
        names = [name for name in self._disk.list(self.engine_directory) if name.startswith("MANIFEST-")]
        if names:
            manifest = tables.choose_manifest(Path(self.engine_directory), names)
            self._disk.write_durably(join(self.engine_directory, "CURRENT"), os.fsencode(f"{manifest}\n"))

    # ---- opening

    async def _open(self) -> Store:
        """Open the copy, after repairing or leaving out what is damaged in the log, and then in the engine."""
        log = self._recover_log()
        is_log_whole = not self.damage
        if is_log_whole and read_mark(self._disk, self._wal).is_doubtful:
            self.damage.append("the last write to its log may be lost")
        try:
            if not self.is_suspect:
                return self._open_store()
        except (EngineUnreadable, EngineFailed, *_UNDECODABLE) as error:
            self.damage.append(f"its engine can't be opened ({self.explain(error)})")
            if not self.is_suspect:  # the log may begin at entry 1
                self._clear_engine()
                if log.start_index:
                    raise Unusable("; ".join(self.damage)) from None
        except (StateLost, DirectoryDamaged):
            self.is_suspect = bool(self._table_names())  # the MANIFEST may be truncated
        if self.is_suspect:
            await self._rebuild_engine(log, is_log_whole)
        try:
            return self._open_store()
        except (StateLost, DirectoryDamaged) as error:
            self._drop_log(self.explain(error))
            return self._open_store()

    def _open_store(self) -> Store:
        return Store.open(self._disk, self._directory, self._workspace.open_engine, self._identity)

    def _clear_engine(self) -> None:
        self._disk.remove_tree(self.engine_directory)
        self._disk.make_directory(self.engine_directory)

    async def _rebuild_engine(self, log: WalState, is_log_whole: bool) -> None:
        self._is_rebuilt = True
        self._clear_engine()
        self._copy_engine()  # a failed attempt to open it may have changed it
        source, directory = Path(self._source_engine), Path(self.engine_directory)
        try:
            live = tables.oldest_first(read_tables(self.engine_directory))
        except Corruption as error:
            return await self._do_without_manifest(self.explain(error), log)
        for table in live:
            if table.name not in self._failures:
                self._failures[table.name] = await tables.check(source, table, directory)
        damaged = {name: _BLAME.sub("", self.explain(error)) for name, error in self._failures.items() if error}
        self.damage += [f"table {name} can't be read ({reason})" for name, reason in damaged.items()]
        self.holes = await tables.repair(source, live, set(damaged), directory, self._workspace.allows_older)
        applied = tables.applied_index(directory)
        unlisted = self._table_names() - self._failures.keys()
        if APPLIED_KEY in self.holes:  # that explains an old index; pins keep obsolete tables, which have low numbers
            unlisted &= {max(self._table_names() | self._failures.keys(), key=tables.by_number)}
        if applied < log.start_index and unlisted:
            return await self._do_without_manifest("its MANIFEST lacks the newest tables", log)
        if self.holes and is_log_whole and applied <= log.start_index + len(log.entries):
            # The tables before one at level 0 are an earlier state of the engine, from which the log may continue.
            first = next(at for at, table in enumerate(live) if table.name in damaged)
            earlier, probe = [] if live[first].level else live[:first], Path(self._directory, "probe")
            tables.link(source, earlier, probe)
            if tables.applied_index(probe) >= log.start_index:
                tables.link(source, earlier, directory)
                self.holes = Holes()
        if damaged and not self.holes:
            self.damage.append("all rows were recovered")
        if applied < log.start_index and self.holes.within(*METADATA):
            with closing(self._workspace.open_engine(self.engine_directory)) as engine:
                # The log is not executed then, but it still shows which keys have changed.
                engine.write({APPLIED_KEY: struct.pack(">BQQQ", ROW_VERSION, log.start_index, log.start_term, 0)})
                await engine.flush()
        return None

    async def _do_without_manifest(self, reason: str, log: WalState) -> None:
        self.damage.append(f"its engine can't be opened ({reason})")
        self.holes = Holes()
        self._clear_engine()
        if log.start_index or not log.entries:
            if not self._workspace.allows_older:
                raise Unusable(f"{reason}, so its current tables are unknown; --allow-older uses all that are there")
            paths = [Path(self._source_engine, name) for name in sorted(self._table_names())]
            self.holes = await tables.merge(paths, Path(self.engine_directory))
            self.is_unordered = True

    def _recover_log(self) -> WalState:
        cuts: set[tuple[str, int]] = set()
        while True:
            try:
                wal, log = Wal.open(self._disk, self._wal, may_create=False)
            except (Corruption, DirectoryDamaged) as error:
                reason = self.explain(error)
                if isinstance(error, Corruption) and (after := self._segment_after_gap()):
                    self.damage.append(f"the segment before wal/{after} is missing{_REST_LOST}")
                    self._truncate_log(join(self._wal, after), 0)
                elif (cut := self._cut_of(error)) and cut not in cuts:
                    self.damage += [] if cuts else [reason + _REST_LOST]
                    cuts.add(cut)
                    self._truncate_log(*cut)
                else:
                    self._drop_log(reason)
            else:
                wal.close()
                return log

    def _drop_log(self, reason: str) -> None:
        self.damage = [*(each for each in self.damage if not each.startswith(reason)), reason + _LOG_LOST]
        self._disk.remove_tree(self._wal)
        Wal.open(self._disk, self._wal, segment_bytes=4 * BLOCK_BYTES)[0].close()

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
            if name >= name_of(path) or name == MARK_FILE:
                self._disk.remove(join(self._wal, name))
        if kept:
            self._disk.write_durably(path, kept)


def position_of(store: Store) -> tuple[int, int]:
    """Return the term and the index of the last entry."""
    return (store.entries[-1].term, store.entries[-1].index) if store.entries else (store.start_term, store.start_index)


def _read(disk: Disk, path: str) -> bytes | None:
    """Return None if the file is missing, or the device fails. Other errors, such as a lack of permission, pass."""
    with suppress(FileNotFoundError, IsADirectoryError):
        try:
            return disk.read(path)
        except OSError as error:
            if error.errno not in UNREADABLE:
                raise
    return None


def _ignore(*_: Any) -> None:
    pass
