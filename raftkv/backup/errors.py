"""Exceptions for a backup that can't be written, read or restored. Errors returned by daemons are RaftKVError."""


class BackupError(Exception):
    """str() is one line for people: what happened, where, what to do next."""


class RestoreInProgress(BackupError):
    """A restore is reading the directory, so nothing can be deleted from it for now."""
