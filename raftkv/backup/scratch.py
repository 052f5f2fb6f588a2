"""Temporary directories for unpacked backups, which are deleted even if the process is killed."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

_CLEANER = "import os, sys; os.read(0, 1); import shutil; shutil.rmtree(sys.argv[1])"
"""A program that deletes a directory when its standard input is closed, which happens however its parent exits."""


@contextmanager
def scratch_directory() -> Iterator[Path]:
    """Create a directory for the block. An unusable $TMPDIR is an error: the data must not go elsewhere."""
    temporary = tempfile.TemporaryDirectory(prefix="raftkv-backup-", dir=os.environ.get("TMPDIR") or None)
    with (
        temporary as name,
        subprocess.Popen(
            [sys.executable, "-I", "-S", "-c", _CLEANER, name],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,  # out of reach of signals to the process group
        ) as cleaner,
    ):
        try:
            yield Path(name)
        finally:
            with suppress(OSError):  # the cleaner tries again, and then `temporary`, which reports the error
                temporary.cleanup()
                cleaner.kill()
