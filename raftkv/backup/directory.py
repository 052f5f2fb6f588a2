"""A directory of incremental backups of one cluster. The backups share unchanged files.

    backup-000007.json    a backup's manifest; it is written last, and the backup doesn't exist without it
    files/STORE/NAME      the checkpoint files of the groups (`GroupFiles.path_of`)
    writing.lock          held exclusively by the backup in progress
    reading.lock          shared by all restores; nothing is deleted while a restore holds it

Methods raise BackupError and OSError. They must never delete a file that a manifest references, or a foreign file.
"""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import re
import shutil
import stat
import zlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager, suppress
from os.path import realpath
from pathlib import Path

from raftkv.backup.catalog import Catalog, data_files, may_be_manifest, stores_of
from raftkv.backup.contents import Contents
from raftkv.backup.errors import BackupError, BackupInProgress, FileDamaged, RestoreInProgress
from raftkv.backup.manifest import FILES, MANIFEST_BYTES_MAX, Files, GroupFiles, Manifest, decode_manifest, mismatch
from raftkv.backup.scratch import scratch_directory
from raftkv.client.tasks import gather_ordered
from raftkv.storage.checkpoint import Part
from raftkv.storage.disk import FILL_BYTES, SYNC_BYTES, TEMPORARY_SUFFIX, OsDisk
from raftkv.storage.engine import StorageEngine
from raftkv.storage.errors import PASSING, EngineFailed, EngineUnreadable

GROUPS_AT_ONCE = 64
LOCK_POLL_S = 0.05
READING_LOCK = "reading.lock"
WRITING_LOCK = "writing.lock"
_STORE = re.compile(r"[0-9a-f]{32}")

Advance = Callable[[int], None]
"""A function that is told of each number of bytes that are done."""


class Directory:
    """A directory of backups, which may not exist yet."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._disk = OsDisk()

    @property
    def free_bytes(self) -> int:
        return self._disk.free_bytes(str(self.path))

    def catalog(self, names: list[str] | None = None) -> Catalog:
        """Read the manifests among `names`, which is a listing of the directory.

        This avoids `Path.glob`, `exists`, `is_dir` and `is_symlink`, which hide I/O errors.
        """
        names = names_in(self.path) if names is None else names
        contents, problems, link_targets = {}, {}, set()
        for name in sorted(name for name in names if not name.startswith("._")):
            path = self.path / name
            try:
                if stat.S_ISLNK(path.lstat().st_mode):
                    target = path.readlink()
                    link_targets |= {target.name, Path(realpath(path)).name}
                    if target.name not in names and realpath(self.path / target.parent) == realpath(self.path):
                        continue  # its target was deleted from this directory; one elsewhere may just be unmounted
                if may_be_manifest(name) and stat.S_ISREG(path.stat().st_mode):
                    with path.open("rb") as file:
                        contents[name] = file.read(MANIFEST_BYTES_MAX)
            except OSError as error:
                problems[name] = f"{path} can't be read: {error.strerror}"
        return Catalog(str(self.path), contents, problems, link_targets)

    def manifests(self) -> dict[Path, Manifest]:
        """Return all manifests, the oldest first. Raise BackupError if one can't be read."""
        catalog = self.catalog()
        for problem in catalog.problems.values():
            raise BackupError(problem)
        return {self.path / name: manifest for name, manifest in catalog.manifests.items()}

    def latest(self, at_ms: int | None = None) -> Manifest:
        return self.catalog().latest(at_ms)

    def _catalog(self) -> Catalog:
        """Return the catalog of a directory that a backup is being written into."""
        names = names_in(self.path)
        if READING_LOCK not in names:  # an unmounted file system looks like an empty directory
            raise OSError(errno.ENOENT, "the directory or its lock file has disappeared", str(self.path))
        return self.catalog(names)

    def _files(self) -> list[str]:
        """Return the paths of all data files, relative to the directory."""
        stores = filter(_STORE.fullmatch, names_in(self.path / FILES))
        return data_files(f"{FILES}/{store}/{name}" for store in stores for name in names_in(self.path / FILES / store))

    # ---- making a backup

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Make the directory if it is missing, and keep other backups out of it during the block."""
        try:
            self._disk.make_directory(str(self.path))
            self._disk.sync_directory(str(self.path))  # fail before the cluster is asked for anything
        except OSError as error:
            if error.errno not in (errno.EEXIST, errno.ENOTDIR, errno.EINVAL, errno.ENOTSUP):
                raise
            reason = "not a directory" if error.errno == errno.EEXIST else error.strerror
            raise BackupError(
                f"{error.filename}: {reason}; choose another directory, or write a single file with `backup - > FILE`"
            ) from None
        with self._lock_file(WRITING_LOCK, os.O_RDWR) as lock, self._lock_file(READING_LOCK, os.O_RDWR):
            if not _try_lock(lock, fcntl.LOCK_EX):
                raise BackupInProgress(f"another backup is being written into {self.path}: wait for it to finish")
            yield

    def stores(self) -> list[str]:
        return stores_of({name: (self.path / name).stat().st_mtime_ns for name in self._files()})

    async def fetch(self, files: Files, advance: Advance) -> None:
        """Fetch the files that are missing or damaged. Those that failed backups have left make room first."""
        manifest = files.manifest
        with suppress(BackupError):
            self.prune(None, also_needed=manifest.files)

        async def fetch(group: GroupFiles) -> None:
            for part in group.parts:
                name = group.path_of(part)
                if await self._problem(name, part, lambda _: None) is None:
                    advance(part.size_bytes)
                else:
                    await self.store(name, files.chunks(name), advance)
            self._disk.sync_directory(str(self.path / FILES / group.store))

        await gather_ordered(map(fetch, manifest.groups), GROUPS_AT_ONCE)
        self._disk.sync_directory(str(self.path / FILES))  # a failed backup may have created a subdirectory unsynced

    def complete(self, manifest: Manifest) -> Path:
        """Write the manifest of a backup whose files are there, and return its path.

        It gets the next number, unless it is salvaged: retention never deletes a backup without a number.
        """
        number = 0 if manifest.salvage else self._catalog().last_number + 1
        while self._disk.exists(str(path := self.path / manifest._replace(number=number).file_name)):
            number += 1
        self._disk.write_durably(str(path), manifest._replace(number=number).encode())
        return path

    async def store(self, name: str, chunks: AsyncIterator[bytes], advance: Advance) -> None:
        """Write a file. It gets its name when all of its bytes are durable."""
        path = self.path / name
        temporary = path.with_name(path.name + TEMPORARY_SUFFIX)
        self._disk.make_directory(str(path.parent))
        try:
            with closing(self._disk.open_file(str(temporary), new=True)) as file:
                written = synced = 0
                async for chunk in chunks:
                    file.write(written, chunk)
                    written += len(chunk)
                    advance(len(chunk))
                    if written - synced >= SYNC_BYTES:
                        file.sync()
                        synced = written
                file.sync()
            temporary.replace(path)
        finally:
            temporary.unlink(missing_ok=True)

    def prune(self, keep: int | None, also_needed: Iterable[str] = ()) -> int:
        """Delete the backups that `Catalog.expired` names, and all unused files. Return the number of backups deleted.

        Delete nothing, and raise BackupError, if a restore is running or a manifest can't be read.
        """
        with self._lock_file(READING_LOCK, os.O_RDWR) as lock:
            if not _try_lock(lock, fcntl.LOCK_EX):
                raise RestoreInProgress(f"a restore is reading {self.path}")
            old, unused = self._catalog().garbage(keep, set(self._files()).difference(also_needed))
            for name in old:
                (self.path / name).unlink()
            self._disk.sync_directory(str(self.path))  # or a crash could bring a manifest back without its files
            for name in unused:
                (self.path / name).unlink()
                with suppress(OSError):  # succeeds after its last file
                    (self.path / name).parent.rmdir()
            return len(old)

    # ---- reading one

    @asynccontextmanager
    async def reading(self) -> AsyncIterator[None]:
        """Keep backups from removing anything during the block."""
        with ExitStack() as stack:
            with suppress(OSError):  # a copy without that file, on a medium that can't be written
                lock = stack.enter_context(self._lock_file(READING_LOCK, os.O_RDONLY))
                while not _try_lock(lock, fcntl.LOCK_SH):  # noqa: ASYNC110
                    await asyncio.sleep(LOCK_POLL_S)
            yield

    async def verify(self, manifest: Manifest, advance: Advance) -> None:
        """Read all files of a backup. Raise BackupError at the first one that isn't as the manifest says."""
        for name, part in manifest.files.items():
            problem = await self._problem(name, part, advance)
            if problem is not None:
                raise FileDamaged(str(self.path / name), problem)

    @contextmanager
    def contents(self, manifest: Manifest) -> Iterator[Contents]:
        """Open the copies of a backup whose files are as the manifest says."""
        with scratch_directory() as root, ExitStack() as stack:
            groups = {root / f"{group.role}-{group.gid}": group for group in manifest.groups}
            try:
                engines = [stack.enter_context(closing(self._engine(group, path))) for path, group in groups.items()]
                yield Contents(manifest, engines)
            except (EngineFailed, EngineUnreadable) as error:
                if any(os.strerror(number) in error.reason for number in PASSING):
                    raise BackupError(
                        f"the backup can't be read on this machine ({error.reason}): check {self.path} and $TMPDIR"
                    ) from None
                group = groups[Path(error.path)]
                raise BackupError(
                    f"the files of {group.role} {group.gid} received from replica {group.replica} are corrupt "
                    f"({error.reason.replace(f'{error.path}/', '')}): replace that replica, whose disk has damaged "
                    "them, and rely on earlier backups until then"
                ) from None

    def _engine(self, group: GroupFiles, directory: Path) -> StorageEngine:
        from raftkv.storage.rocks.engine import RocksEngine  # writing a stream must not need rocksdict

        directory.mkdir()
        for part in group.parts:
            source = (self.path / group.path_of(part)).absolute()
            if part.name.endswith(".sst"):
                (directory / part.name).symlink_to(source)
            else:  # the engine may write these small files, even if it only reads
                shutil.copyfile(source, directory / part.name)
        return RocksEngine(str(directory), cache_bytes=FILL_BYTES, read_only=True)

    async def _problem(self, name: str, part: Part, advance: Advance) -> str | None:
        """Return what is wrong with a file, or None."""
        size_bytes = crc = 0
        try:
            for chunk in _chunks_of(self.path / name):
                size_bytes, crc = size_bytes + len(chunk), zlib.crc32(chunk, crc)
                advance(len(chunk))
                await asyncio.sleep(0)
        except FileNotFoundError:
            return "is missing"
        return mismatch(part, size_bytes, crc)

    @contextmanager
    def _lock_file(self, name: str, mode: int) -> Iterator[int]:
        descriptor = os.open(self.path / name, mode | os.O_CREAT, 0o644)
        try:
            yield descriptor
        finally:
            os.close(descriptor)


def read_manifest(path: Path) -> Manifest:
    with path.open("rb") as file:
        return decode_manifest(file.read(MANIFEST_BYTES_MAX), str(path))


def names_in(directory: Path) -> list[str]:
    """List a directory that may not exist. Unlike `Path.glob`, raise any other error."""
    try:
        return os.listdir(directory)  # noqa: PTH208
    except FileNotFoundError:
        return []


def _chunks_of(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        while chunk := file.read(FILL_BYTES):
            yield chunk


def _try_lock(descriptor: int, kind: int) -> bool:
    try:
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
