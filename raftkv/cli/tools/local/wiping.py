"""Deletes the files of a local cluster: only those that `up` created, and never the data of a running daemon."""

from __future__ import annotations

import fcntl
import shutil
import stat
import time
from contextlib import suppress
from pathlib import Path

from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.output.printers import note
from raftkv.cli.tools.local import security
from raftkv.cli.tools.local.notes import NOTES_FILE
from raftkv.cli.tools.local.ready import LOG_DIRECTORY
from raftkv.cli.tools.local.state import STATE_FILE, LocalProcess
from raftkv.cli.tools.local.traces import daemon_logs

EXIT_WAIT_S = 5.0
"""How long a daemon that was stopped may take to release the lock on its data directory."""
_POLL_S = 0.05


def wipe_cluster(data_dir: Path, processes: list[LocalProcess]) -> None:
    """Delete the data, keys, logs and state of a stopped cluster. Raises LocalFailure."""
    wipe_daemons(data_dir, processes)
    try:
        security.remove_files(data_dir)
        # The state file goes last, so that the command can be repeated after a failure.
        for path in (*daemon_logs(data_dir), data_dir / NOTES_FILE, data_dir / STATE_FILE):
            path.unlink(missing_ok=True)
    except OSError as error:
        raise _failure(data_dir, error) from None
    with suppress(OSError):  # it may contain the user's files
        (data_dir / LOG_DIRECTORY).rmdir()


def wipe_daemons(data_dir: Path, processes: list[LocalProcess]) -> None:
    """Delete the data directories of stopped daemons. Raises LocalFailure."""
    try:
        names = {path.name for path in data_dir.iterdir()}
        directories = [data_dir / process.name for process in processes if process.name in names]
        for directory in directories:
            _wait_until_unlocked(directory)
        for directory in directories:
            if stat.S_ISLNK(directory.lstat().st_mode):
                note(f"raftkv: {directory} was a symlink; the data in {directory.resolve()} is not deleted")
                directory.unlink()
            else:
                shutil.rmtree(directory)
    except OSError as error:
        raise _failure(data_dir, error) from None


def _wait_until_unlocked(directory: Path) -> None:
    """Check the daemon's own lock. A search for its pid can miss it, for example in another container."""
    try:
        lock = (directory / "LOCK").open("r+b")
    except FileNotFoundError:
        return
    deadline = time.monotonic() + EXIT_WAIT_S
    with lock:
        while True:
            with suppress(BlockingIOError):
                return fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if time.monotonic() > deadline:
                holder = lock.read(32).decode(errors="replace").strip()
                raise LocalFailure(f"{directory} is in use by process {holder}, so no data was deleted; stop it first")
            time.sleep(_POLL_S)


def _failure(data_dir: Path, error: OSError) -> LocalFailure:
    return LocalFailure(f"can't remove the data in {data_dir}: {error}")
