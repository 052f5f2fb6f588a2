"""Explains why a command can't run without the server packages, which pyproject.toml omits from Python 3.15 on.

`raftkv.testing` uses this module, so it imports only the standard library.
"""

from __future__ import annotations

import sys
from importlib.util import find_spec

STORAGE_PACKAGES = ("rocksdict", "xxhash")


def missing_packages(what: str, needed: tuple[str, ...] = (*STORAGE_PACKAGES, "lupa")) -> str:
    """Return one line on why `what` can't run and what to do, or an empty string if it can run. Imports no package."""
    names = [name for name in needed if find_spec(name) is None]
    if not names:
        return ""
    missing = ", ".join([*names[:-2], " and ".join(names[-2:])])
    major, minor = sys.version_info[:2]
    if (major, minor) < (3, 15):
        return f"{what} needs {missing}, which this installation lacks; reinstall raftkv with its dependencies"
    return (
        f"{what} needs {missing}, which raftkv doesn't install on Python {major}.{minor}; "
        "run it from an installation of raftkv on Python 3.11 to 3.14"
    )
