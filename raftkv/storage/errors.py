"""Storage errors. The `str()` of each is one human-readable line: what happened, where, and what to do.

The hierarchy:

    StorageError
    ├── DirectoryInUse        another process has locked the data directory
    ├── DirectoryDamaged      the data directory is incomplete or inconsistent
    ├── NotADataDirectory     the directory contains another program's files
    ├── IdentityMismatch      the data directory belongs to another daemon
    │   ├── OtherReplica        different role, gid or replica ID
    │   ├── PeersChanged        different set of peers
    │   └── OtherCluster        different cluster ID
    ├── FormatTooNew          written by a later release
    ├── ClusterVersionTooHigh          this release doesn't support the group's cluster version
    ├── WrittenLater          a log record has a valid checksum, but only a later release can read it
    ├── Corruption            a file has lost durable bytes at a known offset
    ├── Damaged               a check has found a damaged file in the engine or in a copy of it
    ├── CheckFailed           a check could not reach a verdict
    ├── StateLost             entries are missing between the engine's state and the start of the log
    ├── EngineUnreadable      the engine can't be opened
    ├── EngineFailed          the engine failed while in use
    ├── DiskFailed (OSError)  a system call failed, for example because the disk is full
    ├── SnapshotDamaged       a received snapshot can't be used; request another
    └── WriteStall            the engine is behind, and temporarily refuses writes

The storage layer never retries after these errors. `DiskFailed` from the WAL terminates the process, because the
contents of the disk are unknown after a failed fsync.
"""

from __future__ import annotations

import errno
import os
import re

from raftkv.raft.cluster_version import ClusterVersion


class StorageError(Exception):
    """The base class of all errors of storage."""

    is_for_good = True
    """Whether a restart would fail in the same way until an operator changes the daemon's options, release or data."""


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
        super().__init__(f"directory {path} contains {name!r} and is not a data directory: choose an empty --data-dir")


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
        super().__init__(path, "a group with replicas", found, expected, "start the daemon with its original --peers")


class OtherCluster(IdentityMismatch):
    def __init__(self, path: str, found: bytes, expected: bytes) -> None:
        super().__init__(
            path, "cluster", found.hex(), expected.hex(), "check --data-dir and the controllers' addresses"
        )


class FormatTooNew(StorageError):
    def __init__(self, path: str, found: int, supported: int) -> None:
        self.path = path
        super().__init__(
            f"{path} has format {found}, but this release supports formats up to {supported}: run the release that "
            "wrote it"
        )


class ClusterVersionTooHigh(StorageError):
    def __init__(self, path: str, cluster_version: ClusterVersion, release: str) -> None:
        self.path = path
        self.cluster_version = cluster_version
        super().__init__(
            f"data directory {path} is at cluster version {cluster_version.number}, which this release, "
            f"{release}, doesn't "
            f"support: run release {cluster_version.release} or a later one"
        )


class WrittenLater(StorageError):
    def __init__(self, path: str, offset: int, reason: str) -> None:
        self.path = path
        super().__init__(
            f"{path} has a record at byte {offset} that this release can't read, although its checksum is valid "
            f"({reason}): run the release that wrote it"
        )


class Corruption(StorageError):
    """Data that is known to have been durable can't be read, or reads differently."""

    def __init__(self, path: str, offset: int, reason: str) -> None:
        self.path = path
        self.offset = offset
        self.reason = reason
        super().__init__(f"{path} is corrupt at byte {offset}: {reason}; the replica must be replaced")


class Damaged(StorageError):
    def __init__(self, path: str, reason: str) -> None:
        super().__init__(f"{path} is damaged: {reason}")


class CheckFailed(StorageError):
    is_for_good = False

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(f"{path} can't be checked: {reason}")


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
UNREADABLE = (errno.ENOENT, errno.EIO, errno.EBADMSG)
"""The errors that a check counts as damage: a missing file, a bad sector, and a checksum error of the file system."""


class EngineUnreadable(StorageError):
    def __init__(self, path: str, reason: str) -> None:
        self.path = path
        self.reason = reason
        self.is_for_good = not any(os.strerror(number) in reason for number in PASSING)
        advice = "the replica must be replaced" if self.is_for_good else "fix the cause, then restart the daemon"
        super().__init__(f"engine {path} can't be opened: {reason}; {advice}")


class EngineFailed(StorageError):
    """Permanent only if a file is corrupt or missing. Other causes, such as a full disk, say nothing about the data."""

    def __init__(self, path: str, reason: str) -> None:
        self.path = path
        self.reason = reason
        self.is_for_good = "Corruption:" in reason or os.strerror(errno.ENOENT) in reason
        self.is_bad_sector = "pread" in reason and any(os.strerror(number) in reason for number in UNREADABLE)
        """Whether the device failed to read a file. That may be transient, for example on a network volume."""
        table = re.search(r"/(\d+\.sst)\b", reason)
        self.table = table[1] if table else None
        remedy = "free some disk space" if "No space left" in reason else "check the disk"
        advice = "the replica must be replaced" if self.is_for_good else f"{remedy}, then restart the daemon"
        super().__init__(f"engine {path} failed: {reason}; {advice}")


class DiskFailed(StorageError, OSError):
    """A disk operation failed. `errno` is the number of the system's error."""

    is_for_good = False

    def __init__(self, path: str, number: int, reason: str = "") -> None:
        self.path = path
        self.reason = reason or os.strerror(number)
        full = number in (errno.ENOSPC, errno.EDQUOT)
        advice = "free some disk space" if full else "check the disk and its permissions"
        super().__init__(number, f"disk operation on {path} failed: {self.reason}; {advice}, then restart the daemon")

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
        super().__init__(
            f"write stall: engine {path} is behind with its background work and temporarily refuses writes"
        )


DAMAGE_ERRORS = (DirectoryDamaged, Corruption, Damaged, StateLost, EngineUnreadable, EngineFailed)
"""If such an error `is_for_good`, the replica's data is damaged, and only another replica can restore it."""
