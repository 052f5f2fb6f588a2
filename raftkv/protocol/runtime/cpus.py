"""Counts the CPUs that this process may use. setup.py runs this file, so it imports only the standard library."""

from __future__ import annotations

import math
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path


def usable_cpus(root: Path = Path("/")) -> int:
    """Return the CPU count, limited by affinity and by cgroup quotas such as `docker run --cpus`, rounded up."""
    cpus = os.cpu_count() or 1
    if sys.platform == "linux":
        cpus = len(os.sched_getaffinity(0))
    for files in _quota_files(root):
        with suppress(OSError, ValueError):  # without a quota, a file is missing or says "max" or -1
            quota, period = map(int, " ".join(file.read_text() for file in files).split())
            if quota > 0:
                cpus = min(cpus, math.ceil(quota / period))
    return cpus


def _quota_files(root: Path) -> Iterator[list[Path]]:
    """Yield the files with the quota and period of this process's cgroup and of each ancestor, in cgroup v1 and v2.

    A container may see its own cgroup as the top directory, although /proc gives the host's path for it.
    """
    with suppress(OSError, ValueError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            group = Path(path.lstrip("/"))
            for each in (group, *group.parents):
                if not controllers:
                    yield [root / "sys/fs/cgroup" / each / "cpu.max"]
                elif "cpu" in controllers.split(","):
                    yield [root / "sys/fs/cgroup/cpu" / each / f"cpu.cfs_{name}_us" for name in ("quota", "period")]
