"""Refuses a path to be written that the user probably meant as a place on another host."""

from __future__ import annotations

import os


def check_local(path: str) -> str:
    """Return `path`. Raise ValueError if it is `HOST:/…`, as scp and rsync take it, and no directory `HOST:` exists."""
    first, slash, _ = path.partition("/")
    if slash and first.endswith(":") and not os.path.isdir(first):  # noqa: PTH112 - pathlib is slow to import
        raise ValueError(
            f"{path!r} looks like a path on another host, but only local paths can be written; mount the remote "
            f"directory, or specify {'./' + path!r} for a local one"
        )
    return path
