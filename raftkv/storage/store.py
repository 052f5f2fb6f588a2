"""The store: manages one data directory, and keeps it consistent across any crash.

    LOCK          held for the lifetime of the process
    identity      the directory's owner; written last at creation, to mark the directory as complete
    CURRENT       the name of the active engine directory; replacing this file swaps engines atomically
    DAMAGED       present if a check has found damage
    wal/          the log segments, and their mark
    engine/N/     the engine's files; start-up removes every N but the current one
    incoming/     a snapshot being received; start-up removes it
    checkpoints/  snapshots being sent, and the log that follows them (checkpoints/log); start-up removes all

Four engine rows describe the state that the engine contains. The applied row is written with every state machine batch.
The rows for the membership, the cluster version and the last write barrier are written with the entries that set them.
The log is compacted only up to the state that the engine has flushed.

The store must never let the log start beyond the engine's durable state, or use another replica's directory. Keys that
begin with a zero byte are reserved for the store.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from raftkv.protocol.cluster_versions import GROUND, MEMBERS_VERSION, PRESENT, Release
from raftkv.raft.actions import HardState
from raftkv.raft.cluster_version import ClusterVersion
from raftkv.raft.entry import Entry
from raftkv.raft.membership import FIRST_GIVEN, NOBODY, Membership
from raftkv.raft.write_barrier import WriteBarrier
from raftkv.storage.boot import Applied, reconcile
from raftkv.storage.checkpoint import CHECKSUM_BYTES_PER_S, SNAPSHOT_ID_BYTES, Checkpoint, Manifest, Receiver, describe
from raftkv.storage.disk import TEMPORARY_SUFFIX, Disk, join, name_of, parent_of
from raftkv.storage.engine import TABLE_SUFFIX, Changes, EngineFactory, StorageEngine
from raftkv.storage.errors import (
    UNREADABLE,
    CheckFailed,
    ClusterVersionTooHigh,
    Corruption,
    DirectoryDamaged,
    DiskFailed,
    EngineFailed,
    EngineUnreadable,
    FormatTooNew,
    NotADataDirectory,
    SnapshotDamaged,
    StorageError,
)
from raftkv.storage.identity import NODE_FILE, Identity, check_identity, mint
from raftkv.storage.inspection import Damage, OnRead
from raftkv.storage.integrity import DAMAGED_FILE, ENGINES, Integrity, LiveEngine
from raftkv.storage.wal.format import LogStart
from raftkv.storage.wal.kept_log import KeptLog
from raftkv.storage.wal.log import SEGMENT_BYTES, Wal, WalState
from raftkv.storage.wal.recovery import Replay, recover

APPLIED_KEY = b"\x00applied"
WRITE_BARRIER_KEY = b"\x00halt"
CLUSTER_VERSION_KEY = b"\x00level"
MEMBERSHIP_KEY = b"\x00membership"
ROW_VERSION = 1
_APPLIED_ROW = struct.Struct(">BQQQ")


class EngineCopy(NamedTuple):
    """A copy of the engine in `directory`, and what it says of its state."""

    directory: str
    applied: Applied
    membership: Membership
    write_barrier: WriteBarrier


class Store:
    """An open data directory. Make it with `open`, and call its methods in the loop's thread only."""

    def __init__(
        self,
        disk: Disk,
        directory: str,
        engine_factory: EngineFactory,
        identity: Identity,
        engine: StorageEngine,
        engine_number: int,
        wal: Wal,
        log: WalState,
        release: Release,
    ) -> None:
        self.identity = identity
        self.release = release
        self.engine = engine
        self.waits = engine.waits
        """Outlives the engine, whose successor is on the same disk."""
        self.wal = wal
        self.kept_log = KeptLog(disk, wal, join(directory, "checkpoints", "log"))
        self.hard_state: HardState = log.hard_state
        """The term and vote that the log held when the directory was opened. The Raft core starts from this,
        `start_index`, `start_term`, `membership` and `entries`."""
        self.start_index: int = log.start_index
        self.start_term: int = log.start_term
        self.membership: Membership | None = log.membership
        """The membership at the log's start; None if this replica doesn't know that the group was ever formed."""
        self.entries: list[Entry] = log.entries
        self.cluster_version = read_cluster_version(directory, engine)
        """The group's cluster version (which commands and formats it may use) in the state that the engine contains."""
        self.write_barrier = read_write_barrier(directory, engine)
        """The group's last write barrier, and whether it lasts, in the state that the engine contains."""
        self._disk = disk
        self._directory = directory
        self._engine_factory = engine_factory
        self._engine_number = engine_number
        self._receiver: Receiver | None = None
        self._receiving = asyncio.Lock()
        self._flushed = self.applied
        """The last entry whose effect is durable in the engine. At first that is all the engine contains, because an
        engine without a log of its own opens with durable data only."""
        self._checkpoints = 0
        self.integrity = Integrity(disk, directory, wal, self._live_engine)

    @classmethod
    def open(
        cls,
        disk: Disk,
        directory: str,
        engine_factory: EngineFactory,
        expected_identity: Identity,
        *,
        wal_segment_bytes: int = SEGMENT_BYTES,
        release: Release = PRESENT,
        open_read_only: EngineFactory | None = None,
    ) -> Store:
        """Lock, check and recover the directory, or make a new one. This blocks.

        RocksDB deletes the tables that a truncated MANIFEST has lost when it is opened for writing. `open_read_only`
        detects the loss before that, so that the tables remain for a salvage.

        Raises DirectoryInUse, NotADataDirectory, OtherReplica, PeersChanged, OtherCluster, ClusterVersionTooHigh,
        DirectoryDamaged, Corruption, FormatTooNew, WrittenLater, StateLost, EngineUnreadable, DiskFailed.
        """
        try:
            disk.make_directory(directory)
            disk.lock(join(directory, "LOCK"))
        except OSError as error:
            raise DiskFailed.of(error, directory) from error
        try:
            return cls._open_locked(
                disk, directory, engine_factory, expected_identity, wal_segment_bytes, release, open_read_only
            )
        except BaseException as problem:
            disk.unlock(join(directory, "LOCK"))
            if isinstance(problem, OSError) and not isinstance(problem, StorageError):
                raise DiskFailed.of(problem, directory) from problem
            raise

    @classmethod
    def _open_locked(
        cls,
        disk: Disk,
        directory: str,
        engine_factory: EngineFactory,
        expected: Identity,
        segment_bytes: int,
        release: Release,
        open_read_only: EngineFactory | None,
    ) -> Store:
        identity_path = join(directory, "identity")
        if disk.exists(identity_path):
            identity = Identity.decode(identity_path, disk.read(identity_path))
            check_identity(directory, identity, expected, release)
            if expected.cluster_id and not identity.cluster_id:
                identity = replace(identity, cluster_id=expected.cluster_id)
                disk.write_durably(identity_path, identity.encode())
            is_new = False
        else:
            _clear_unfinished(disk, directory, engine_factory)
            identity = mint(disk, expected)
            is_new = True
        engine_number = _current_engine(disk, directory, is_new)
        for name in ("incoming", "checkpoints"):
            disk.remove_tree(join(directory, name))
            disk.make_directory(join(directory, name))
        for name in disk.list(join(directory, "engine")):
            if name != str(engine_number):
                disk.remove_tree(join(directory, "engine", name))
        wal, log = Wal.open(disk, join(directory, "wal"), segment_bytes=segment_bytes, may_create=is_new)
        engine = None
        try:
            path = join(directory, "engine", str(engine_number))
            if open_read_only is not None and log.start_index:
                with closing(open_read_only(path)) as preview:
                    reconcile(directory, read_applied(directory, preview), None, log)
            engine = engine_factory(path)
            log = _agree(directory, engine, wal, log)
            if is_new:
                disk.sync_directory(join(directory, "engine"))  # the engine has made its own folder there
                _sync_name(disk, directory)
                disk.write_durably(identity_path, identity.encode())
            return cls(disk, directory, engine_factory, identity, engine, engine_number, wal, log, release)
        except BaseException:
            wal.close()
            if engine is not None:
                engine.close()
            raise

    # -- state --------------------------------------------------------------------------------

    @property
    def applied(self) -> Applied:
        """The last entry whose effect the engine contains, durable or not."""
        return read_applied(self._directory, self.engine)

    @property
    def flushed(self) -> Applied:
        """The last entry whose effect is known to be durable in the engine."""
        return self._flushed

    @property
    def is_fresh(self) -> bool:
        """Whether this replica has never known its group's membership, and has no data."""
        return self.membership is None and not self.entries and self._flushed.index == 0

    @property
    def engine_membership(self) -> Membership | None:
        """The membership in the state that the engine contains."""
        return read_membership(self._directory, self.engine)

    def free_bytes(self) -> int:
        """Return the free space of the directory's file system. Raises OSError."""
        return self._disk.free_bytes(self._directory)

    def try_lock_disk(self) -> AbstractContextManager[bool]:
        """Exclude the other replicas of this one's node, if any, which would count on the same free space."""
        return self._disk.try_lock(join(parent_of(self._directory), NODE_FILE))

    def set_cluster_id(self, cluster_id: bytes) -> None:
        """Write durably to which cluster the directory belongs.

        Raises OtherCluster if it belongs to another one already, and DiskFailed.
        """
        wanted = replace(self.identity, cluster_id=cluster_id)
        check_identity(self._directory, self.identity, wanted, self.release)
        self._set_identity(wanted)

    def expect_cluster_version(self, cluster_version: ClusterVersion) -> None:
        """Note durably that the directory may hold data of `cluster_version`, so that earlier releases refuse it.

        Call this before anything of that version is written. Raises ClusterVersionTooHigh if this release doesn't know
        the version itself, and DiskFailed.
        """
        if cluster_version.number > self.release.highest:
            raise ClusterVersionTooHigh(self._directory, cluster_version, self.release.name)
        if cluster_version.number > self.identity.cluster_version.number:
            self._set_identity(replace(self.identity, cluster_version=cluster_version))

    def admitted(self, number: int, cluster_version: ClusterVersion) -> None:
        """Note durably which number the group, at `cluster_version`, has given to this directory. Raises as above.

        A member that replays its log after a crash may name too low a version. But only groups from MEMBERS_VERSION on
        give numbers, and the identity has a place for one from there on.
        """
        if number >= FIRST_GIVEN and cluster_version.number < MEMBERS_VERSION:
            cluster_version = self.release.cluster_version(MEMBERS_VERSION)
        self.expect_cluster_version(cluster_version)
        self._set_identity(replace(self.identity, given=NOBODY if number == self.identity.replica else number))

    def require_key(self, is_required: bool) -> None:
        """Record durably whether this daemon's peers must prove the cluster key."""
        self._set_identity(replace(self.identity, requires_key=is_required))

    def entropy(self, size: int) -> bytes:
        return self._disk.entropy(size)

    def _set_identity(self, wanted: Identity) -> None:
        if wanted != self.identity:
            try:
                self._disk.write_durably(join(self._directory, "identity"), wanted.encode())
            except OSError as error:
                raise DiskFailed.of(error, self._directory) from error
            self.identity = wanted

    def meta_changes(
        self,
        changes: Changes,
        index: int,
        term: int,
        timestamp_ms: int,
        membership: Membership | None = None,
        cluster_version: ClusterVersion | None = None,
        write_barrier: WriteBarrier | None = None,
    ) -> None:
        """Add to `changes` the rows by which the engine will know that it contains the state after entry `index`.

        Give `membership`, `cluster_version` or `write_barrier` if the entry sets it.
        """
        changes[APPLIED_KEY] = _APPLIED_ROW.pack(ROW_VERSION, index, term, timestamp_ms)
        if membership is not None:
            changes[MEMBERSHIP_KEY] = membership.encode()
        if cluster_version is not None:
            changes[CLUSTER_VERSION_KEY] = cluster_version.encode()
        if write_barrier is not None:
            changes[WRITE_BARRIER_KEY] = write_barrier.encode()

    def form(self, membership: Membership, hard_state: HardState, done: Callable[[], None]) -> None:
        """Begin the group on this replica: store its first membership, and call `done` when the log has it durably.

        The directory must be one that `is_fresh`.
        """
        assert self.applied.index == 0 and self.wal.last_index == 0
        self.engine.write({MEMBERSHIP_KEY: membership.encode()})
        self.membership = membership
        self.wal.reset(hard_state, 0, 0, membership, done)

    def set_loading(self, is_loading: bool) -> None:
        """Tune the log and the engine for a bulk load, or for low latency again. A `flush` must follow."""
        self.wal.is_loading = is_loading
        self.engine.set_loading(is_loading)

    async def flush(self) -> int:
        """Make the engine's state durable, and return the applied index that is durable now. Raises EngineFailed."""
        applied, engine = self.applied, self.engine
        await engine.flush()
        if engine is self.engine and applied.index > self._flushed.index:
            self._flushed = applied
        return self._flushed.index

    def compact(self, index: int, term: int, membership: Membership) -> None:
        """Drop the entries up to `index` from the log on disk. The engine must have made their effects durable.

        `term` and `membership` are those at `index`.
        """
        assert index <= self._flushed.index, (index, self._flushed)
        self.wal.compact(index, term, membership)

    # -- integrity ----------------------------------------------------------------------------

    def _live_engine(self) -> LiveEngine:
        return LiveEngine(self.engine, join(ENGINES, str(self._engine_number)))

    async def scrub(self, bytes_per_s: float) -> None:
        """Check all files in use, and record the verdict. Raises CheckFailed, OSError."""
        integrity = self.integrity
        before = integrity.damage
        found = await integrity.scrub_engine(bytes_per_s) or await self.check_beside_engine(bytes_per_s)
        if integrity.damage == before:  # a finding from during the scrub may concern a newer file
            integrity.record(found)

    async def check_beside_engine(self, bytes_per_s: float) -> Damage | None:
        """Check the files that a copy of the engine doesn't cover. Raises OSError."""
        integrity = self.integrity
        found = await integrity.scrub_log(bytes_per_s) or await integrity.check_file("identity", self._is_own_identity)
        async with self._receiving:
            return found or await integrity.check_file("CURRENT", self._is_own_engine)

    def _is_own_identity(self, data: bytes) -> bool:
        return Identity.decode("identity", data).store_id == self.identity.store_id

    def _is_own_engine(self, data: bytes) -> bool:
        return data.strip() == b"%d" % self._engine_number

    def note_failure(self, error: BaseException) -> None:
        """Record the damage, if any, that an error of the engine or the log shows."""
        if isinstance(error, EngineFailed) and (error.is_for_good or error.is_bad_sector):
            folder = self._live_engine().folder
            self.integrity.record(Damage(join(folder, error.table) if error.table else folder, error.reason))
        elif isinstance(error, Corruption) and any(segment.path == error.path for segment in self.wal.sealed):
            self.integrity.record(self.integrity.damage or Damage(join("wal", name_of(error.path)), error.reason))

    # -- snapshots, sending -------------------------------------------------------------------

    async def make_checkpoint(self, on_read: OnRead | None = None) -> Checkpoint:
        """Make a verified snapshot of the present state, to be sent to another replica.

        Raises Damaged, CheckFailed, EngineFailed, DiskFailed, after removing what there is of it.
        """
        return await self.checkpoint_of(await self.copy_engine(), on_read)

    async def copy_engine(self) -> EngineCopy:
        """Copy the engine as it is at some moment of this call, and read from the copy which state it has. Raises as
        `make_checkpoint`."""
        self.integrity.require_intact_engine()
        self._checkpoints += 1
        directory = join(self._directory, "checkpoints", str(self._checkpoints))
        with self._removed_on_error(directory):
            self._disk.make_directory(parent_of(directory))  # an operator may have removed it to free space
            await self.flush()
            rows = await self.engine.checkpoint(directory, (APPLIED_KEY, MEMBERSHIP_KEY, WRITE_BARRIER_KEY))
            membership = _decode_membership(directory, rows[1])
            if membership is None:  # only the members of a group make copies
                raise EngineFailed(directory, "Corruption: the copy lacks the membership row")
            return EngineCopy(
                directory, _decode_applied(directory, rows[0]), membership, _decode_write_barrier(directory, rows[2])
            )

    async def checkpoint_of(self, copy: EngineCopy, on_read: OnRead | None = None) -> Checkpoint:
        """Make a snapshot of a copy of the engine, which this reads and verifies. Raises as `make_checkpoint`."""
        count = partial(self._count_read, on_read)
        with self._removed_on_error(copy.directory):
            try:
                parts = await describe(self._disk, copy.directory, count)
            except OSError as error:
                if error.errno in UNREADABLE:  # the copy shares its tables with the engine
                    await self.scrub(CHECKSUM_BYTES_PER_S)
                raise
            await self.integrity.check_copy(copy.directory, parts, count)
        manifest = Manifest(copy.applied, copy.membership, parts)
        return Checkpoint(self._disk, copy.directory, self._disk.entropy(SNAPSHOT_ID_BYTES), manifest)

    def _count_read(self, on_read: OnRead | None, size_bytes: int) -> None:
        self.integrity.read_bytes += size_bytes
        if on_read is not None:
            on_read(size_bytes)

    def remove_copy(self, copy: EngineCopy) -> None:
        """Remove a copy of the engine from which no snapshot was made."""
        self._disk.discard([copy.directory])

    @contextmanager
    def _removed_on_error(self, directory: str) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            self._disk.discard([directory, directory + TEMPORARY_SUFFIX])  # RocksDB makes it under that name
            self.note_failure(error)
            if isinstance(error, OSError) and not isinstance(error, StorageError):
                raise DiskFailed.of(error, directory) from error
            raise

    # -- snapshots, receiving -----------------------------------------------------------------

    async def receive_chunk(self, snapshot_id: bytes, total_bytes: int, offset: int, chunk: bytes) -> int:
        """Store a chunk of a snapshot, and return the offset of the next chunk that is needed.

        The first chunk of another snapshot drops the one before. A chunk out of order isn't stored. Raises
        SnapshotDamaged, also for a full disk: the sender must then begin again with another snapshot.
        """
        async with self._receiving:
            receiver = self._receiver
            is_this = receiver is not None and receiver.snapshot_id == snapshot_id
            if offset == 0 and not (is_this and receiver is not None and receiver.next_offset > 0):
                self._drop_incoming()
                free_bytes = self.free_bytes()
                if total_bytes > free_bytes:
                    raise SnapshotDamaged(f"it needs {total_bytes} bytes, but the disk has only {free_bytes} free")
                directory = join(self._directory, "incoming", snapshot_id.hex())
                self._receiver = receiver = Receiver(self._disk, directory, snapshot_id, total_bytes)
            elif receiver is None or not is_this:
                return 0
            elif offset != receiver.next_offset or receiver.complete:
                return receiver.next_offset
            try:
                await receiver.feed(chunk)
            except OSError as error:
                self._drop_incoming()
                raise SnapshotDamaged(f"{error.filename or receiver.directory}: {error.strerror}") from error
            except (SnapshotDamaged, CheckFailed):
                self._drop_incoming()
                raise
            return receiver.next_offset

    async def install(
        self, snapshot_id: bytes, index: int, term: int, membership: Membership, hard_state: HardState
    ) -> None:
        """Replace engine and log by the received snapshot. Nothing may be applied meanwhile.

        A crash leaves either the old state or the new one. The state changes when CURRENT is replaced. If the crash
        comes between that and the reset of the log, start-up resets the log by the rule in `boot`.

        Raises SnapshotDamaged if the snapshot can't be used; then nothing has changed. After any other error the
        process must end: after DiskFailed it isn't known which state the disk holds, and ClusterVersionTooHigh says
        that this release doesn't know the snapshot's cluster version.
        """
        async with self._receiving:
            await self._install(snapshot_id, index, term, membership, hard_state)

    async def _install(
        self, snapshot_id: bytes, index: int, term: int, membership: Membership, hard_state: HardState
    ) -> None:
        receiver = self._receiver
        if receiver is None or receiver.snapshot_id != snapshot_id or not receiver.complete:
            raise SnapshotDamaged("it is incomplete")
        manifest = receiver.manifest
        assert manifest is not None
        if (manifest.applied.index, manifest.applied.term, manifest.membership) != (index, term, membership):
            self._drop_incoming()
            raise SnapshotDamaged("its manifest does not match the announced index, term or membership")
        number = self._engine_number + 1
        directory = join(self._directory, "engine", str(number))
        try:
            await self._disk.run("remove_tree", directory)
            await self._disk.run("rename", receiver.directory, directory)
        except OSError as error:
            raise DiskFailed.of(error, directory) from error
        self._receiver = None
        engine = self._open_received(directory, manifest)
        try:
            cluster_version = read_cluster_version(directory, engine)
            self.expect_cluster_version(cluster_version)
        except BaseException:
            engine.close()
            raise
        try:
            await self._disk.run("write_durably", join(self._directory, "CURRENT"), b"%d\n" % number)
        except OSError as error:
            engine.close()
            raise DiskFailed.of(error, self._directory) from error
        old_engine, old_number = self.engine, self._engine_number
        self.engine, self._engine_number, self._flushed = engine, number, manifest.applied
        engine.waits = self.waits
        self.cluster_version, self.write_barrier = cluster_version, read_write_barrier(directory, engine)
        durable = asyncio.get_running_loop().create_future()

        def done() -> None:
            if not durable.done():
                durable.set_result(None)

        self.kept_log.release()
        self.wal.reset(hard_state, index, term, membership, done)
        await old_engine.abandon()
        self._disk.discard([join(self._directory, "engine", str(old_number))])
        await durable

    def _open_received(self, directory: str, manifest: Manifest) -> StorageEngine:
        """Open a received snapshot as an engine, and check that it holds the state that its manifest names.

        If it doesn't, remove it and raise SnapshotDamaged.
        """
        try:
            engine = self._engine_factory(directory)
            try:
                if read_applied(directory, engine) != manifest.applied:
                    raise SnapshotDamaged("its applied row does not match its manifest")
                if read_membership(directory, engine) != manifest.membership:
                    raise SnapshotDamaged("its membership row does not match its manifest")
            except BaseException:
                engine.close()
                raise
            return engine
        except StorageError as error:
            self._disk.discard([directory])
            if isinstance(error, SnapshotDamaged):
                raise
            reason = error.reason if isinstance(error, EngineUnreadable | EngineFailed) else str(error)
            raise SnapshotDamaged(reason) from error

    def _drop_incoming(self) -> None:
        if self._receiver is not None:
            self._receiver.close()
            self._disk.discard([self._receiver.directory])
            self._receiver = None

    def close(self) -> None:
        """Close engine and log, and unlock the directory. The log restores what the engine hasn't flushed."""
        if self._receiver is not None:
            self._receiver.close()
        self.wal.close()
        self.engine.close()
        self._disk.unlock(join(self._directory, "LOCK"))


def read_applied(path: str, engine: StorageEngine) -> Applied:
    return _decode_applied(path, engine.get(APPLIED_KEY))


def read_membership(path: str, engine: StorageEngine) -> Membership | None:
    return _decode_membership(path, engine.get(MEMBERSHIP_KEY))


def read_cluster_version(path: str, engine: StorageEngine) -> ClusterVersion:
    row = engine.get(CLUSTER_VERSION_KEY)
    try:
        return ClusterVersion.decode(row) if row is not None else GROUND
    except ValueError as error:
        raise Corruption(path, 0, f"its cluster version row can't be read: {error}") from error


def read_write_barrier(path: str, engine: StorageEngine) -> WriteBarrier:
    return _decode_write_barrier(path, engine.get(WRITE_BARRIER_KEY))


def _decode_write_barrier(path: str, row: bytes | None) -> WriteBarrier:
    try:
        return WriteBarrier.decode(row) if row is not None else WriteBarrier()
    except ValueError as error:
        raise Corruption(path, 0, f"its write barrier row can't be read: {error}") from error


def _decode_applied(path: str, row: bytes | None) -> Applied:
    if row is None:
        return Applied()
    if row[:1] > bytes([ROW_VERSION]):
        raise FormatTooNew(path, row[0], ROW_VERSION)
    try:
        return Applied(*_APPLIED_ROW.unpack(row)[1:])
    except struct.error as error:
        raise Corruption(path, 0, f"its applied row can't be read: {error}") from error


def _decode_membership(path: str, row: bytes | None) -> Membership | None:
    try:
        return Membership.decode(row) if row is not None else None
    except ValueError as error:
        raise Corruption(path, 0, f"its membership row can't be read: {error}") from error


def _clear_unfinished(disk: Disk, directory: str, engine_factory: EngineFactory) -> None:
    """Empty a directory that has no identity, because it is new, or a crash came while it was made.

    Raises NotADataDirectory if it has the files of another program, and DirectoryDamaged if it holds data, so that it
    must have lost its identity.
    """
    names = set(disk.list(directory)) - {"LOCK", "lost+found"}
    own = {"CURRENT", DAMAGED_FILE, "checkpoints", "engine", "identity", "incoming", "wal"}
    strange = sorted(name for name in names if name.removesuffix(TEMPORARY_SUFFIX) not in own)
    if strange:
        raise NotADataDirectory(directory, strange[0])
    if _holds_data(disk, directory, engine_factory):
        raise DirectoryDamaged(directory, "it contains data but its identity file is missing")
    for name in sorted(names):
        disk.remove_tree(join(directory, name))
    disk.sync_directory(directory)


def _holds_data(disk: Disk, directory: str, engine_factory: EngineFactory) -> bool:
    wal = join(directory, "wal")
    if disk.is_directory(wal):
        try:
            found = recover(disk, wal)
        except Corruption:
            return True
        if found is not None:
            found.file.close()
            if found.replay != Replay(HardState(), LogStart()):
                return True
    engines = join(directory, "engine")
    for name in disk.list(engines) if disk.is_directory(engines) else []:
        try:
            engine = engine_factory(join(engines, name))
        except EngineUnreadable as error:
            if not error.is_for_good:
                raise  # it may hold anything
            if any(file.endswith(TABLE_SUFFIX) for file in disk.list(join(engines, name))):
                return True
            continue  # half made
        has_rows = engine.get(APPLIED_KEY) is not None or engine.get(MEMBERSHIP_KEY) is not None
        engine.close()
        if has_rows:
            return True
    return False


def _sync_name(disk: Disk, directory: str) -> None:
    """Make sure that a crash can't lose the new `directory` itself, by syncing the one above it.

    Do nothing if this process may not open that one.
    """
    try:
        disk.sync_directory(parent_of(directory))
    except PermissionError:
        pass  # the folder above is somebody else's, who made the directory for this daemon


def _current_engine(disk: Disk, directory: str, is_new: bool) -> int:
    path = join(directory, "CURRENT")
    if is_new:
        disk.make_directory(join(directory, "engine"))
        disk.write_durably(path, b"1\n")
        return 1
    if not disk.exists(path):
        raise DirectoryDamaged(directory, "CURRENT is missing")
    try:
        number = int(disk.read(path))
    except ValueError:
        raise Corruption(path, 0, "it does not contain a number") from None
    if not disk.is_directory(join(directory, "engine", str(number))):
        raise DirectoryDamaged(directory, f"engine/{number} is missing")
    return number


def _agree(directory: str, engine: StorageEngine, wal: Wal, log: WalState) -> WalState:
    """At start-up, make log and engine fit together after a crash, and return the log's new state.

    If the log doesn't fit, by the rule in `boot`, it is emptied. If the engine has lost the group's first membership,
    it gets that from the log.
    """
    applied, membership = read_applied(directory, engine), read_membership(directory, engine)
    restart = reconcile(directory, applied, membership, log)
    if restart is not None:
        if restart.membership is None:
            raise DirectoryDamaged(directory, "the engine has data but no membership")
        wal.reset_now(restart.hard_state, restart.index, restart.term, restart.membership)
        return WalState(restart.hard_state, restart.index, restart.term, restart.membership, [])
    if membership is None and log.membership is not None:
        # The group was formed, but a crash has lost the engine's first row, which the log still has.
        engine.write({MEMBERSHIP_KEY: log.membership.encode()})
    return log
