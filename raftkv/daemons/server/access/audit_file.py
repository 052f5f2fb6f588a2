"""The file of `--audit-log`: opens it for appending, and reopens it after it has been rotated.

Rotation needs no signal. The path is checked before each write, in the thread of the `LogWriter`.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
from pathlib import Path

log = logging.getLogger("raftkv.daemons.audit_file")

FLAGS = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOCTTY | os.O_NONBLOCK
"""With O_NONBLOCK, opening a FIFO without a reader fails instead of hanging."""
MODE = 0o600


class AuditFile:
    """The file that `path` currently names. The constructor raises OSError; see `problem`."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._descriptor = os.open(path, FLAGS, MODE)
        self._has_warned = False

    def descriptor(self) -> int:
        """Return the descriptor to write to. Raise OSError if the file was deleted and can't be created again."""
        opened = os.fstat(self._descriptor)
        with contextlib.suppress(OSError):
            if os.path.samestat(opened, Path(self._path).stat()):
                return self._descriptor
        try:
            descriptor = os.open(self._path, FLAGS, MODE)
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                outcome = "records go to the previous file" if opened.st_nlink else "records are lost"
                log.warning("can't reopen %s; %s until it can be opened", problem(self._path, error), outcome)
            if not opened.st_nlink:
                raise
            return self._descriptor
        previous, self._descriptor, self._has_warned = self._descriptor, descriptor, False
        with contextlib.suppress(OSError):
            os.close(previous)
        return descriptor


def problem(path: str, error: OSError) -> str:
    """Return the option, the path and the reason why it can't be opened."""
    is_unread = error.errno == errno.ENXIO
    return f"--audit-log {path}: {'it is a socket, or a FIFO without a reader' if is_unread else error.strerror}"
