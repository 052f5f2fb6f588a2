"""Exceptions for a backup that can't be written, read or restored. Errors returned by daemons are RaftKVError."""

OTHER_STORES = (
    "Google Cloud Storage, Azure Blob Storage and Backblaze B2 lack S3's conditional writes: for such a store, back up "
    "to a directory, and copy that with rclone (`raftkv manual backup`)"
)


class BackupError(Exception):
    """str() is one line for people: what happened, where, what to do next."""


class BackupInProgress(BackupError):
    """Another backup is being written into the directory."""


class RestoreInProgress(BackupError):
    """A restore is reading the directory or bucket, so nothing can be deleted from it for now."""


class FileDamaged(BackupError):
    """A file of a backup is missing, or not as the manifest says."""

    def __init__(self, where: str, problem: str) -> None:
        super().__init__(f"{where} {problem}: recover that file, or use another backup")


class StoreRefused(BackupError):
    """An object store has refused a request, and would refuse it again."""


class LeaseLost(BackupError):
    """Another backup is the writer of the bucket now."""


class LedgerDamaged(BackupError):
    """A bucket's ledger can't be decoded."""


class IncrementDamaged(BackupError):
    """An increment of a continuous backup is missing, or not as it was written."""

    def __init__(
        self, where: str, problem: str, remedy: str = "specify a manifest, to restore a full backup without increments"
    ) -> None:
        super().__init__(f"{where} {problem}: recover that file, or {remedy}")
        self.where = where
        self.problem = problem


class NewerRelease(BackupError):
    """A file has a format or a cluster version that this release doesn't know."""

    def __init__(self, where: str, release: str, own_release: str) -> None:
        super().__init__(
            f"{where} was written by release {release}, and release {own_release} can't read it: use that release or "
            "a later one"
        )


class FollowerStopped(BackupError):
    """A follower must not go on. It retries after all other errors of the place."""
