"""Refuses a path to be written that the user probably meant as a place on another host."""

from __future__ import annotations

import os
import re

_REMOTE = r"(?:(?:\w+@)?\d+(?:\.\d+){3}|(?![^:]*(?:\d\d|(?<![a-z.])\d):[0-5]\d(?!\d))[\w.@\[-]*):"
"""Matches `10.0.0.12:`, and also `s3:`, `user@host:` and the like, unless their colon belongs to a time of day."""


def check_local(path: str) -> str:
    """Return `path`. Raise ValueError if it is `HOST:/…`, as scp and rsync take it, and no directory `HOST:` exists."""
    first, slash, _ = path.partition("/")
    if slash and first.endswith(":") and not os.path.isdir(first):  # noqa: PTH112 - pathlib is slow to import
        raise ValueError(
            f"{path!r} looks like a path on another host, but only local paths can be written; mount the remote "
            f"directory, or specify {'./' + path!r} for a local one"
        )
    return path


def check_backup_directory(path: str) -> None:
    """Like `check_local`, but also refuse `REMOTE:PATH`, as restic, rclone and scp take it.

    Other paths may look like that, such as a data directory that is named after its daemon's address.
    """
    first = path.partition("/")[0]
    if re.match(_REMOTE, first) and not os.path.isdir(first):  # noqa: PTH112
        raise ValueError(
            f"{path!r} looks like a remote place, but would be a new local directory; `raftkv-ctl backup` takes "
            f"s3://BUCKET/PREFIX for a bucket; use - and a pipe for another host, or {'./' + path!r} for a directory"
        )
    check_local(path)
