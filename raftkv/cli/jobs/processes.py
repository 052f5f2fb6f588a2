"""Finds the processes of a command in /proc. Without /proc, only the command itself or its group is seen."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


class _Process(NamedTuple):
    pid: int
    parent: int
    group: int
    is_zombie: bool


def is_group_running(group: int) -> bool:
    """Return whether a process group has a member other than zombies, which a container may never reap."""
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        pass
    return {each.is_zombie for each in _processes() if each.group == group} != {True}


def with_descendants(pids: set[int]) -> set[int]:
    """Return those of `pids` that still run, and their descendants, within the caller's process group."""
    group = os.getpgrp()
    parents = {each.pid: each.parent for each in _processes() if each.group == group and not each.is_zombie}
    found = pids & parents.keys()
    while children := {pid for pid, parent in parents.items() if parent in found} - found:
        found |= children
    return found


def _processes() -> Iterator[_Process]:
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, ValueError):
            state, parent, group, *_ = (path / "stat").read_bytes().rpartition(b")")[2].split()
            yield _Process(int(path.name), int(parent), int(group), state == b"Z")
