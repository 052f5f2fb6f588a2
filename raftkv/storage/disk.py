"""The file system abstraction: `Disk` is the interface for all file access, and `OsDisk` implements it for real files.

The simulator implements `Disk` with memory and virtual time, so a disk job is *data* (an operation name and arguments),
never a closure. Subclasses supply the primitives. Multi-step operations that a crash may interrupt (`write_durably`,
`create`, `rename`, …) are composed from them here, so that crash tests run the same steps as production.

Blocking calls are for start-up and rare events. Asynchronous calls run in an I/O queue (`lane`), whose jobs run in
order. The WAL has its own queue, so it never waits for bulk work, and it uses no thread where the kernel allows that
(`direct_writes.py`). The result is delivered to the event loop that made the call, or dropped if that loop has closed.

This module must never retry a failed sync, report a write as complete before it is, or access a file from the event
loop while an I/O queue may be using it (so `close` is queued as well).
"""

# Paths are plain strings, and this is the one module that touches files.
# ruff: noqa: PTH108, PTH103, PTH104, PTH106, PTH116, PTH119, PTH120, PTH208

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import shutil
import stat
import sys
import threading
import zlib
from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from queue import SimpleQueue
from typing import Any, NamedTuple

from raftkv.storage.direct_writes import DirectWrites
from raftkv.storage.errors import DirectoryInUse

WAL_LANE = 0
BULK_LANE = 1

FILL_BYTES = 1 << 20
"""Files are filled with zeros, and read for their checksums, in pieces of this size. That bounds the memory and the
time that one system call takes."""
ZEROS = bytes(FILL_BYTES)
FILL_REST_S = 0.05
"""The pause between the pieces of a file that isn't urgent, in which the log has the device to itself."""
SYNC_BYTES = 4 << 20
"""A large file is synced after every so many bytes. One sync at its end would stall every log on the same device."""
TEMPORARY_SUFFIX = ".tmp"
"""The end of the name of a file that isn't whole yet. A file of such a name may be removed at start-up."""

_sync_data: Callable[[int], None] = getattr(os, "fdatasync", os.fsync)
"""The system call that makes a file's data durable: fdatasync(2), or fsync(2) on macOS, which has no fdatasync."""
_FULL_SYNC: int | None = getattr(fcntl, "F_FULLFSYNC", None)
"""The command of fcntl(2) that syncs a file on macOS, where fsync(2) leaves data in the device's own cache. Other
systems have none."""

Done = Callable[[Any, Exception | None], None]
"""The type of the function that gets a job's outcome: (result, None) or (None, error)."""


class DiskFile:
    """An open file. All methods block and raise OSError."""

    path: str

    @abstractmethod
    def read(self, offset: int, length: int) -> bytes:
        """Return `length` bytes from `offset` on, or fewer at the end of the file."""

    @abstractmethod
    def write(self, offset: int, data: bytes) -> None:
        """Write all of `data`, or raise."""

    @abstractmethod
    def sync(self) -> None:
        """Make durable all that was written to the file, with the metadata that is needed to read it back."""

    def allocate(self, size_bytes: int) -> bool:
        """Durably extend a new file with zeros, without writing them. Return False if the file system can't."""
        return False

    @abstractmethod
    def drop_cache(self) -> None:
        """Ask the system to forget its cache of the file, so that the next read shows what is on the device.

        Only synced data can leave the cache. macOS has no such call, and there a read may return bytes that a failed
        sync has never written.
        """

    @abstractmethod
    def close(self) -> None:
        """Close the file once all jobs that were submitted so far have ended."""


class Job(NamedTuple):
    """An operation of `Disk` that is to run in the background, in one of the lanes: its name and its arguments."""

    operation: str
    arguments: tuple[Any, ...]


class Disk:
    """A file system, whose operations can also run in the background, while the event loop goes on.

    Background jobs run in two lanes, one for the log and one for bulk work, each in order. Paths are strings with `/`,
    and errors are OSError.
    """

    # -- primitives ---------------------------------------------------------------------------

    @abstractmethod
    def read(self, path: str) -> bytes: ...

    @abstractmethod
    def exists(self, path: str) -> bool: ...

    @abstractmethod
    def is_directory(self, path: str) -> bool: ...

    def is_symlink(self, path: str) -> bool:
        return False

    @abstractmethod
    def list(self, path: str) -> list[str]:
        """The names in a directory, ascending."""

    @abstractmethod
    def size(self, path: str) -> int: ...

    @abstractmethod
    def make_one_directory(self, path: str) -> None: ...

    @abstractmethod
    def sync_directory(self, path: str) -> None:
        """Make durable which names have been made, renamed and removed in the directory `path`."""

    @abstractmethod
    def remove(self, path: str) -> None:
        """Delete a file, or one of its names if `link` has given it a second; durable after `sync_directory`."""

    @abstractmethod
    def remove_directory(self, path: str) -> None:
        """Remove an empty directory."""

    @abstractmethod
    def move(self, source: str, target: str) -> None:
        """Rename atomically, also over an existing file; durable after `sync_directory`."""

    @abstractmethod
    def link(self, source: str, target: str) -> None:
        """Give a file a second name; durable after `sync_directory`."""

    @abstractmethod
    def open_file(self, path: str, *, new: bool) -> DiskFile:
        """Open a file. With `new` it is made, or emptied; otherwise it must exist."""

    @abstractmethod
    def lock(self, path: str) -> None:
        """Lock the file `path` until `unlock`, or the end of the process. Raises DirectoryInUse if another has it."""

    @abstractmethod
    def unlock(self, path: str) -> None: ...

    @contextmanager
    def try_lock(self, path: str) -> Iterator[bool]:
        """Hold an advisory lock on a file, without changing it. Yield False if another process has the lock."""
        yield True

    @abstractmethod
    def free_bytes(self, path: str) -> int: ...

    @abstractmethod
    def entropy(self, count: int) -> bytes: ...

    @abstractmethod
    def submit(self, lane: int, job: Job, done: Done) -> None:
        """Run a job in the background, after all earlier ones of its lane.

        Then call `done` with its outcome, in the loop that is running now.
        """

    @abstractmethod
    def close(self) -> None:
        """Finish the jobs that were submitted. No more may be submitted afterwards."""

    # -- composed, blocking -------------------------------------------------------------------

    def make_directory(self, path: str) -> None:
        """Make a directory with its parents, durably. Do nothing if it exists."""
        if path in ("", ".", "/") or self.is_directory(path):
            return
        parent = parent_of(path)
        self.make_directory(parent)
        self.make_one_directory(path)
        self.sync_directory(parent)

    def write_durably(self, path: str, data: bytes) -> None:
        """Make or replace a file durably. A crash during the call leaves all of the old file, or all of the new one."""
        self.create(path, len(data), data).close()

    def create(self, path: str, size_bytes: int, head: bytes, is_filled: bool = True) -> DiskFile:
        """Make a file that holds `head` and then zeros. It gets its name once all of it is durable.

        Unless `is_filled`, the zeros may be only allocated. Each later sync must then write metadata as well.
        """
        temporary = path + TEMPORARY_SUFFIX
        file = self.open_file(temporary, new=True)
        try:
            if head:
                file.write(0, head)
            filled_bytes = size_bytes if is_filled or not file.allocate(size_bytes) else 0
            for offset in range(len(head), filled_bytes, FILL_BYTES):
                if offset > len(head):
                    file.sync()  # one sync of all pieces would hold up everybody else's on this device
                    self._rest()
                file.write(offset, ZEROS[: min(FILL_BYTES, size_bytes - offset)])
            file.sync()
            self.move(temporary, path)
            self.sync_directory(parent_of(path))
        except OSError:
            file.close()
            self._remove_failed(temporary)
            raise
        file.path = path
        return file

    def set_urgent(self, is_urgent: bool) -> None:
        """Set whether zero-filling runs without pauses. Submitting any bulk job sets it."""

    def _rest(self) -> None:
        """Pause between two pieces of a file, unless it is urgent."""

    def _remove_failed(self, path: str) -> None:
        """Remove an unfinished file, to free its space. If that fails, it stays until the next start-up."""
        try:
            self.remove(path)
        except OSError:
            pass

    def open(self, path: str, *, create_bytes: int | None = None) -> DiskFile:
        """Open an existing file, or make one of `create_bytes` zeros."""
        if create_bytes is None:
            return self.open_file(path, new=False)
        return self.create(path, create_bytes, b"")

    def rename(self, source: str, target: str) -> None:
        """Rename atomically and durably."""
        self.move(source, target)
        self.sync_directory(parent_of(target))
        if parent_of(source) != parent_of(target):
            self.sync_directory(parent_of(source))

    def remove_tree(self, path: str) -> None:
        """Remove a directory, or a file, with all that is in it. Does nothing if it isn't there.

        Symlinks are not followed. The removal is not durable: after a crash a part may be back.
        """
        if not self.exists(path):
            return
        if self.is_symlink(path) or not self.is_directory(path):
            self.remove(path)
            return
        for name in self.list(path):
            self.remove_tree(join(path, name))
        self.remove_directory(path)

    def tree_bytes(self, path: str) -> int:
        """Return the size of all files in and below `path`, without those that disappear meanwhile."""
        try:
            if not self.is_directory(path):
                return self.size(path)
            return sum([self.tree_bytes(join(path, name)) for name in self.list(path)])
        except FileNotFoundError:
            return 0

    def sync_tree(self, path: str) -> None:
        """Make the names in `path` and in all directories below it durable, but not the files' contents."""
        for name in self.list(path):
            if self.is_directory(join(path, name)):
                self.sync_tree(join(path, name))
        self.sync_directory(path)

    def checksum(self, path: str) -> tuple[int, int]:
        """Read a file from the device, and return its size in bytes and its crc32."""
        size = crc = 0
        file = self._open_for_reading(path)
        try:
            file.drop_cache()
            while piece := file.read(size, FILL_BYTES):
                crc = zlib.crc32(piece, crc)
                size += len(piece)
        finally:
            file.close()
        return size, crc

    def drop_cache(self, path: str) -> None:
        """Make the next read of a file come from the device."""
        file = self._open_for_reading(path)
        try:
            file.drop_cache()
        finally:
            file.close()

    def _open_for_reading(self, path: str) -> DiskFile:
        return self.open_file(path, new=False)

    # -- the operations of a job --------------------------------------------------------------

    def perform(self, job: Job) -> Any:
        """Run a job at once, and return its result."""
        return getattr(self, job.operation)(*job.arguments)

    def write_all_and_sync(self, file: DiskFile, writes: Sequence[tuple[int, bytes]]) -> None:
        for offset, data in writes:
            file.write(offset, data)
        file.sync()

    def file_read(self, file: DiskFile, offset: int, length: int) -> bytes:
        return file.read(offset, length)

    def file_write(self, file: DiskFile, offset: int, data: bytes) -> None:
        file.write(offset, data)

    def file_sync(self, file: DiskFile) -> None:
        file.sync()

    def move_all(self, paths: Sequence[str], directory: str) -> None:
        """Move files into `directory`, which is made if it isn't there.

        Not durable by itself: after a crash some may be back.
        """
        self.make_directory(directory)
        for path in paths:
            self.move(path, join(directory, name_of(path)))

    def discard_all(self, paths: Sequence[str]) -> None:
        for path in paths:
            self.remove_tree(path)

    # -- asynchronous -------------------------------------------------------------------------

    def write_and_sync(self, file: DiskFile, writes: Sequence[tuple[int, bytes]], done: Done) -> None:
        """Write to a file of the log and sync it, in the background, and then call `done`.

        `writes` are pairs of an offset and the bytes to write there.
        """
        self.submit(WAL_LANE, Job("write_all_and_sync", (file, writes)), done)

    def create_in_background(self, path: str, size_bytes: int, head: bytes, done: Done, is_filled: bool = True) -> None:
        """Make a file as `create` does, but in the background, where no write to the log has to wait for it.

        `done` gets the open file.
        """
        self.submit(BULK_LANE, Job("create", (path, size_bytes, head, is_filled)), done)

    def discard(self, paths: Sequence[str]) -> None:
        """Remove files and directories in the background, in order. After a failure the rest stays until start-up."""
        if paths:
            self.submit(BULK_LANE, Job("discard_all", (tuple(paths),)), _ignore)

    async def read_async(self, file: DiskFile, offset: int, length: int) -> bytes:
        data: bytes = await self.run("file_read", file, offset, length)
        return data

    async def write_async(self, file: DiskFile, offset: int, data: bytes) -> None:
        await self.run("file_write", file, offset, data)

    async def sync_async(self, file: DiskFile) -> None:
        await self.run("file_sync", file)

    def run(self, operation: str, *arguments: Any) -> asyncio.Future[Any]:
        """Run a blocking operation of this class, given by its name, in the background.

        It runs in the lane for bulk work, so no write to the log waits for it.
        """
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

        def done(result: Any, error: Exception | None) -> None:
            settle(future, result, error)

        self.submit(BULK_LANE, Job(operation, arguments), done)
        return future


def parent_of(path: str) -> str:
    return os.path.dirname(path) or "."


def name_of(path: str) -> str:
    return os.path.basename(path)


def join(directory: str, *names: str) -> str:
    return "/".join((directory, *names))


def settle(future: asyncio.Future[Any], result: Any, error: Exception | None) -> None:
    if future.done():
        return  # cancelled while the job ran
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)


def _sync(descriptor: int, sync: Callable[[int], None]) -> None:
    if _FULL_SYNC is None:
        sync(descriptor)
        return
    try:
        fcntl.fcntl(descriptor, _FULL_SYNC)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOTTY):
            raise
        sync(descriptor)  # not every file system knows it


def _ignore(result: Any, error: Exception | None) -> None:
    """Drop the outcome of a job whose failure costs nothing but space."""


class Worker:
    """One thread that runs calls in order. The loop that has submitted a call gets its outcome."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._queue: SimpleQueue[tuple[Any, Callable[..., Any], tuple[Any, ...], Done] | None] = SimpleQueue()
        self._runner: threading.Thread | None = None

    def submit(self, call: Callable[..., Any], arguments: tuple[Any, ...], done: Done) -> None:
        if self._runner is None:
            self._runner = threading.Thread(target=self._work, name=self._name, daemon=True)
            self._runner.start()
        self._queue.put((asyncio.get_running_loop(), call, arguments, done))

    def run(self, call: Callable[..., Any], *arguments: Any) -> asyncio.Future[Any]:
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

        def done(result: Any, error: Exception | None) -> None:
            settle(future, result, error)

        self.submit(call, arguments, done)
        return future

    def put(self, call: Callable[..., Any], *arguments: Any) -> bool:
        """Run a call after all submitted ones, and drop its outcome.

        Return False, without running it, if the thread hasn't begun yet.
        """
        if self._runner is None:
            return False
        self._queue.put((None, call, arguments, _ignore))
        return True

    def close(self) -> None:
        if self._runner is not None:
            self._queue.put(None)
            self._runner.join()
            self._runner = None

    def _work(self) -> None:
        while (item := self._queue.get()) is not None:
            loop, call, arguments, done = item
            result, failure = None, None
            try:
                result = call(*arguments)
            except Exception as error:  # every failure is the caller's to see
                failure = error
            if loop is not None:
                try:
                    loop.call_soon_threadsafe(done, result, failure)
                except RuntimeError:
                    pass  # the loop is closed: nobody waits any more
            del item, loop, call, arguments, done, result, failure


class OsFile(DiskFile):
    def __init__(self, disk: OsDisk, path: str, descriptor: int) -> None:
        self.path = path
        self._disk = disk
        self._descriptor = descriptor
        self._direct_descriptor: int | None = None

    def read(self, offset: int, length: int) -> bytes:
        data = os.pread(self._descriptor, length, offset)
        while len(data) < length:
            more = os.pread(self._descriptor, length - len(data), offset + len(data))
            if not more:
                break
            data += more
        return data

    def write(self, offset: int, data: bytes) -> None:
        written = os.pwrite(self._descriptor, data, offset)
        while written < len(data):  # a short write: the next call tells why (a full disk)
            count = os.pwrite(self._descriptor, data[written:], offset + written)
            if count == 0:
                raise OSError(errno.ENOSPC, "short write", self.path)
            written += count

    def sync(self) -> None:
        _sync(self._descriptor, _sync_data)

    def allocate(self, size_bytes: int) -> bool:
        if sys.platform == "linux":
            try:
                os.posix_fallocate(self._descriptor, 0, size_bytes)
            except OSError as error:
                if error.errno not in (errno.EINVAL, errno.ENOTSUP):
                    raise
            else:
                _sync(self._descriptor, os.fsync)
                self._direct_descriptor = -1  # on ext4, io_submit(2) waits for a write to part of an unwritten block
                return True
        return False

    def drop_cache(self) -> None:
        if sys.platform == "linux":
            os.posix_fadvise(self._descriptor, 0, 0, os.POSIX_FADV_DONTNEED)

    def close(self) -> None:
        self._disk.close_descriptor(self)

    def close_now(self) -> None:
        descriptors = (self._descriptor, self._direct_descriptor)
        self._descriptor = self._direct_descriptor = -1
        for descriptor in descriptors:
            if descriptor is not None and descriptor >= 0:
                os.close(descriptor)

    @property
    def direct_descriptor(self) -> int:
        """A second descriptor of the file, by which `DirectWrites` writes to it past the system's cache.

        -1 if the file can't be opened like that, or is closed.
        """
        if self._direct_descriptor is None:
            self._direct_descriptor = -1
            if sys.platform == "linux":
                flags = os.O_WRONLY | os.O_CLOEXEC | os.O_DIRECT | os.O_DSYNC  # gVisor looks at this only
                with suppress(OSError):
                    self._direct_descriptor = os.open(f"/proc/self/fd/{self._descriptor}", flags)
        return self._direct_descriptor


def _lock_directory(path: str) -> int:
    """Lock the directory itself, because its lock file may be deleted while a process holds that.

    Return the descriptor that holds the lock, or -1 if the file system has no such locks. Raises BlockingIOError if
    another process has the lock.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(descriptor)
        if isinstance(error, BlockingIOError):
            raise
        return -1
    return descriptor


class OsDisk(Disk):
    """The `Disk` of real files.

    Its lanes are two threads, one for the log and one for bulk work, which start when they are first needed.
    """

    def __init__(self) -> None:
        self._lanes = (Worker("wal"), Worker("bulk-io"))
        self._direct: DirectWrites | None = None
        self._direct_loop: Any = None
        """The loop that calls `DirectWrites.finish`; None before the first write.

        Its type is Any, because compiled code would insist on the bool that asyncio's `remove_reader` returns, and that
        of uvloop returns no bool.
        """
        self._log_lock = threading.Lock()
        """Held during each write of the log. The kernel lets a direct write fail if a buffered one of the same page is
        under way."""
        self._by_thread = 0
        """How many writes to the log were given to its thread, and aren't reported as ended. Until they are, no direct
        write may begin."""
        self._locks: dict[str, tuple[int, ...]] = {}
        self._urgent = threading.Event()
        self._urgent.set()

    def set_urgent(self, is_urgent: bool) -> None:
        if not is_urgent:
            self._urgent.clear()
        elif not self._urgent.is_set():
            self._urgent.set()

    def _rest(self) -> None:
        self._urgent.wait(FILL_REST_S)

    def read(self, path: str) -> bytes:
        with open(path, "rb") as file:
            return file.read()

    def exists(self, path: str) -> bool:
        try:
            os.lstat(path)  # os.path.lexists would report an I/O error as a missing file
        except (FileNotFoundError, NotADirectoryError):
            return False
        return True

    def is_directory(self, path: str) -> bool:
        try:
            return stat.S_ISDIR(os.stat(path).st_mode)
        except FileNotFoundError:
            return False

    def list(self, path: str) -> list[str]:
        return sorted(os.listdir(path))

    def size(self, path: str) -> int:
        return os.stat(path).st_size

    def make_one_directory(self, path: str) -> None:
        os.makedirs(path, mode=0o700, exist_ok=True)  # what clients store is for nobody else on the machine

    def sync_directory(self, path: str) -> None:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            _sync(descriptor, os.fsync)
        except OSError as error:
            is_unsupported = error.errno in (errno.EINVAL, errno.ENOTSUP)
            reason = "the file system does not support fsync on directories" if is_unsupported else error.strerror
            raise OSError(error.errno, reason, path) from None
        finally:
            os.close(descriptor)

    def remove(self, path: str) -> None:
        os.unlink(path)

    def remove_directory(self, path: str) -> None:
        os.rmdir(path)

    def is_symlink(self, path: str) -> bool:
        return stat.S_ISLNK(os.lstat(path).st_mode)

    def move(self, source: str, target: str) -> None:
        os.rename(source, target)

    def link(self, source: str, target: str) -> None:
        os.link(source, target)

    def open_file(self, path: str, *, new: bool) -> OsFile:
        flags = os.O_RDWR | os.O_CLOEXEC | ((os.O_CREAT | os.O_TRUNC) if new else 0)
        return OsFile(self, path, os.open(path, flags, 0o644))

    def _open_for_reading(self, path: str) -> OsFile:
        return OsFile(self, path, os.open(path, os.O_RDONLY | os.O_CLOEXEC))

    def lock(self, path: str) -> None:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        directory = -1
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            directory = _lock_directory(parent_of(path))
        except BlockingIOError:
            holder = os.pread(descriptor, 32, 0).decode("ascii", "replace").strip()
            os.close(descriptor)
            raise DirectoryInUse(parent_of(path), holder) from None
        except OSError:
            os.close(descriptor)
            raise
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, b"%d\n" % os.getpid(), 0)
        self._locks[path] = (descriptor, directory)

    def unlock(self, path: str) -> None:
        for descriptor in self._locks.pop(path, ()):
            if descriptor >= 0:
                os.close(descriptor)

    @contextmanager
    def try_lock(self, path: str) -> Iterator[bool]:
        with ExitStack() as stack:
            is_free = True
            try:
                descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
                stack.callback(os.close, descriptor)
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError as error:  # if the file is missing, or can't be locked, no process has the lock
                is_free = not isinstance(error, BlockingIOError)
            yield is_free

    def free_bytes(self, path: str) -> int:
        return shutil.disk_usage(path).free

    def entropy(self, count: int) -> bytes:
        return os.urandom(count)

    def submit(self, lane: int, job: Job, done: Done) -> None:
        if lane == BULK_LANE:
            self.set_urgent(True)
        self._lanes[lane].submit(getattr(self, job.operation), job.arguments, done)

    def write_and_sync(self, file: DiskFile, writes: Sequence[tuple[int, bytes]], done: Done) -> None:
        if not self._write_directly(file, writes, done):
            self._write_by_thread(file, writes, done)

    def _write_by_thread(self, file: DiskFile, writes: Sequence[tuple[int, bytes]], done: Done) -> None:
        self._by_thread += 1
        super().write_and_sync(file, writes, partial(self._written_by_thread, done))

    def _written_by_thread(self, done: Done, result: Any, error: Exception | None) -> None:
        self._by_thread -= 1
        done(result, error)

    def write_all_and_sync(self, file: DiskFile, writes: Sequence[tuple[int, bytes]]) -> None:
        """Write and sync in the thread of a lane, once the direct write under way has ended.

        The loop must not call this: it would wait for a direct write that only the loop itself can end.
        """
        with self._log_lock:
            super().write_all_and_sync(file, writes)

    def _write_directly(self, file: DiskFile, writes: Sequence[tuple[int, bytes]], done: Done) -> bool:
        """Begin a direct write, one that needs no thread, if that is possible now.

        Return False if the thread has to write.
        """
        loop = asyncio.get_running_loop()
        if loop is not self._direct_loop:
            self._close_direct()
            self._by_thread = 0  # the answers went to the loop before
            self._direct, self._direct_loop = DirectWrites.open(), loop
            if self._direct is not None:
                loop.add_reader(self._direct.eventfd, self._direct.finish)
        direct = self._direct
        if direct is None or self._by_thread or len(writes) != 1 or not isinstance(file, OsFile):
            return False
        descriptor, (offset, data) = file.direct_descriptor, writes[0]
        if descriptor < 0 or not self._log_lock.acquire(blocking=False):
            return False
        if direct.start(descriptor, offset, data, partial(self._written_directly, file, writes, done)):
            return True
        self._log_lock.release()
        return False

    def _written_directly(
        self, file: DiskFile, writes: Sequence[tuple[int, bytes]], done: Done, error: OSError | None
    ) -> None:
        self._log_lock.release()
        if error is not None and error.errno == errno.EINVAL:  # a device of larger blocks, for one
            self._close_direct()
            self._write_by_thread(file, writes, done)
        else:
            done(None, error)

    def _close_direct(self) -> None:
        """End direct writes, which need no thread: wait for the one under way.

        All further writes in this loop are done by the thread.
        """
        direct, self._direct = self._direct, None
        if direct is not None:
            if self._direct_loop is not None and not self._direct_loop.is_closed():
                self._direct_loop.remove_reader(direct.eventfd)
            if direct.close():
                self._log_lock.release()

    def close_descriptor(self, file: OsFile) -> None:
        """Close a file after all jobs in both lanes, so that none of them can write to a reused descriptor."""
        if not self._lanes[WAL_LANE].put(self._close_after_bulk, file):
            self._close_after_bulk(file)

    def _close_after_bulk(self, file: OsFile) -> None:
        if not self._lanes[BULK_LANE].put(file.close_now):
            file.close_now()

    def close(self) -> None:
        self._close_direct()
        self.set_urgent(True)
        for lane in self._lanes:
            lane.close()
        for path in list(self._locks):
            self.unlock(path)
