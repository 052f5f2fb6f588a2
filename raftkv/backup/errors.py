"""The error of a backup that can't be written, read or restored, for another reason than a daemon's answer."""


class BackupError(Exception):
    """str() is one line for people: what happened, where, what to do next."""


class RestoreInProgress(BackupError):
    """A restore is reading the directory, so nothing can be deleted from it for now."""
