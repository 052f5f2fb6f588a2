"""The shell's command history: a size-limited file in `$XDG_STATE_HOME/raftkv/` that only its owner can read.

Very long lines and lines that begin with a space are not saved. A line with a secret is kept in memory only.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path

from prompt_toolkit.history import FileHistory, History, InMemoryHistory

from raftkv.cli.output.printers import note
from raftkv.protocol.credentials import SECRET_PREFIX

HISTORY_BYTES_MAX = 1_000_000
"""If the history file is larger than this when a shell starts, its older half is dropped."""
LINE_CHARS_MAX = 10_000
_SECRET = re.compile(f"{SECRET_PREFIX}[0-9a-f]{{16}}|(redis|valkey)s?://.*(@|password=)|^import .*@", re.IGNORECASE)
"""The start of a secret or a cluster key, so that one that was pasted incompletely counts too, or a Redis URL
with a password."""


class BoundedHistory(FileHistory):
    """A history that appends each line to its file at once, so that several shells can use the same file."""

    def append_string(self, string: str) -> None:
        """Remember a line, in memory and in the file."""
        if not string.startswith(" ") and len(string) <= LINE_CHARS_MAX:
            super().append_string(string)

    def store_string(self, string: str) -> None:
        """Append a line to the file. If that fails, the session goes on without an error."""
        if _SECRET.search(string):
            return
        try:
            super().store_string(string)
        except OSError:
            pass  # the disk is full, or the folder is gone: no reason to end a session


def open_history(program: str, environment: Mapping[str, str]) -> History:
    """Open the history of a program. If its file can't be used, the history is only kept in memory."""
    state_home = environment.get("XDG_STATE_HOME") or ""
    try:
        base = Path(state_home) if Path(state_home).is_absolute() else Path.home() / ".local" / "state"
    except RuntimeError:  # nobody's home: no HOME, and a user without a name
        return InMemoryHistory()
    path = base / "raftkv" / f"{program}.history"
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
        try:
            os.fchmod(descriptor, 0o600)
            if os.fstat(descriptor).st_size > HISTORY_BYTES_MAX:
                _drop_older_half(path)
        finally:
            os.close(descriptor)
    except OSError as error:
        note(f"history will not be saved: {path}: {error.strerror}")
        return InMemoryHistory()
    return BoundedHistory(str(path))


def _drop_older_half(path: Path) -> None:
    """Drop the older half of the history file, so that it begins with a whole entry. It is replaced atomically."""
    with path.open("rb") as file:
        file.seek(-HISTORY_BYTES_MAX // 2, os.SEEK_END)
        kept = file.read()
    begin = kept.find(b"\n# ")
    temporary = path.with_suffix(f".{os.getpid()}")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(kept[begin:] if begin >= 0 else b"")
    temporary.replace(path)
