"""The errors of storage. The `str()` of each one is one line for a human: what, where, what to do.

The tree:

    StorageError
    ├── DirectoryInUse        another process holds the data directory
    ├── DirectoryDamaged      the data directory lacks a part, or its parts contradict each other
    ├── NotADataDirectory     the directory holds the files of another program
    ├── IdentityMismatch      the data directory is not that of this daemon
    │   ├── OtherReplica        another role, gid or replica id
    │   ├── PeersChanged        another set of peers
    │   └── OtherCluster        another cluster id
    ├── FormatTooNew          written by a later version
    ├── LevelTooHigh          the group is at a level that this release doesn't know
    ├── WrittenLater          the log has a record with a right checksum that only a later version can read
    ├── Corruption            a file has lost bytes that were durable, at a known offset
    ├── StateLost             entries between the engine's state and the log's start are missing
    ├── EngineUnreadable      the engine can't be opened
    ├── EngineFailed          the engine failed while in use
    ├── DiskFailed (OSError)  a system call failed, a full disk included
    ├── SnapshotDamaged       a received snapshot can't be used: ask for another
    └── WriteStall            the engine is behind and refuses writes for now

Nothing here is retried inside storage, and `DiskFailed` from the WAL ends the process: after a failed
fsync nobody knows what is on the disk.
"""

from __future__ import annotations

import errno
import os

from raftkv.raft.level import Level


class StorageError(Exception):
    """The base class of all errors of storage."""

    is_for_good = True
    """Whether a restart would fail in the same way, until somebody changes the daemon's options, release or data."""


class DirectoryInUse(StorageError):
    is_for_good = False

    def __init__(self, path: str, holder: str = "") -> None:
        self.path = path
        by = f" by process {holder}" if holder else ""
        super().__init__(f"data directory {path} is in use{by}: stop that daemon or choose another --data-dir")


class DirectoryDamaged(StorageError):
    def __init__(self, path: str, reason: str) -> None:
        self.path = path
        self.reason = reason
        super().__init__(f"data directory {path}: {reason}; it can't be used, and the replica must be replaced")


class NotADataDirectory(StorageError):
    def __init__(self, path: str, name: str) -> None:
        self.path = path
        super().__init__(f"directory {path} holds {name!r} and is not a data directory: choose an empty --data-dir")


class IdentityMismatch(StorageError):
    """The directory belongs to another daemon: its identity says `found`, and this daemon's is `expected`."""

    def __init__(self, path: str, what: str, found: object, expected: object, advice: str) -> None:
        self.path = path
        self.found = found
        self.expected = expected
        super().__init__(f"data directory {path} belongs to {what} {found}, not {expected}: {advice}")


class OtherReplica(IdentityMismatch):
    def __init__(self, path: str, what: str, found: object, expected: object) -> None:
        super().__init__(path, what, found, expected, "check --data-dir, --id and --gid")


class PeersChanged(IdentityMismatch):
    def __init__(self, path: str, found: object, expected: object) -> None:
        super().__init__(path, "a group with replicas", found, expected, "start it with the --peers it was made with")


class OtherCluster(IdentityMismatch):
    def __init__(self, path: str, found: bytes, expected: bytes) -> None:
        super().__init__(
            path, "cluster", found.hex(), expected.hex(), "check --data-dir and the controllers' addresses"
        )


class FormatTooNew(StorageError):
    def __init__(self, path: str, found: int, supported: int) -> None:
        self.path = path
        super().__init__(
            f"{path} has format {found}, this version reads up to {supported}: start the version that wrote it"
        )


class LevelTooHigh(StorageError):
    def __init__(self, path: str, level: Level, release: str) -> None:
        self.path = path
        self.level = level
        super().__init__(
            f"data directory {path} is at {level}, which this release, {release}, doesn't know: "
            f"start release {level.release} or a later one"
        )


class WrittenLater(StorageError):
    def __init__(self, path: str, offset: int, reason: str) -> None:
        self.path = path
        super().__init__(
            f"{path} has a record at byte {offset} that this release can't read, though its checksum is right "
            f"({reason}): start the release that wrote it"
        )


class Corruption(StorageError):
    """Data that is known to have been durable can't be read, or reads differently."""

    def __init__(self, path: str, offset: int, reason: str) -> None:
        self.path = path
        self.offset = offset
        self.reason = reason
        super().__init__(f"{path} is corrupt at byte {offset}: {reason}; the replica must be replaced")


class StateLost(StorageError):
    def __init__(self, path: str, start_index: int, applied_index: int) -> None:
        self.path = path
        super().__init__(
            f"data directory {path} lost state: the log starts after entry {start_index},"
            f" the engine ends at {applied_index}; the replica must be replaced"
        )


PASSING = (
    errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE, errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOMEM,
    errno.EAGAIN, errno.EIO, errno.ESTALE, errno.ETIMEDOUT,
)  # fmt: skip
"""Errors of system calls that may go away, and don't mean that a file is damaged."""


class EngineUnreadable(StorageError):
    def __init__(self, path: str, reason: str) -> None:
        self.path = path
        self.reason = reason
        self.is_for_good = not any(os.strerror(number) in reason for number in PASSING)
        advice = "the replica must be replaced" if self.is_for_good else "put that right, then start the daemon again"
        super().__init__(f"engine {path} can't be opened: {reason}; {advice}")


class EngineFailed(StorageError):
    is_for_good = False

    def __init__(self, path: str, reason: str) -> None:
        self.path = path
        self.reason = reason
        advice = "free some space" if "No space left" in reason else "check the disk"
        super().__init__(f"engine {path} failed: {reason}; {advice}, then start the daemon again")


class DiskFailed(StorageError, OSError):
    """A disk operation failed. `errno` is the number of the system's error."""

    is_for_good = False

    def __init__(self, path: str, number: int, reason: str = "") -> None:
        self.path = path
        self.reason = reason or os.strerror(number)
        full = number in (errno.ENOSPC, errno.EDQUOT)
        advice = "free some space" if full else "check the disk and its permissions"
        super().__init__(
            number, f"disk operation on {path} failed: {self.reason}; {advice}, then start the daemon again"
        )

    def __str__(self) -> str:
        return str(self.args[1])

    @classmethod
    def of(cls, error: OSError, path: str) -> DiskFailed:
        """Return `error` as a DiskFailed, which says what to do. `path` is named if the error names no file."""
        if isinstance(error, cls):
            return error
        failed = cls(str(error.filename or path), error.errno or errno.EIO, error.strerror or str(error))
        failed.__cause__ = error
        return failed


class SnapshotDamaged(StorageError):
    is_for_good = False

    def __init__(self, reason: str) -> None:
        self.reason = reason
        super().__init__(f"received snapshot can't be used: {reason}")


class WriteStall(StorageError):
    is_for_good = False

    def __init__(self, path: str) -> None:
        super().__init__(f"engine {path} is behind with its background work and takes no writes for now")
