"""The CPU count respects affinity and cgroup quotas."""

import os
import sys
from pathlib import Path

import pytest

from raftkv.protocol.runtime.cpus import usable_cpus

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="affinity and cgroups are Linux features")

V1 = "5:cpuset:/other\n4:cpu,cpuacct:/docker/1f\n0::/\n"


def v1(directory: str, quota: int) -> dict[str, str]:
    return {f"{directory}/cpu.cfs_quota_us": f"{quota}\n", f"{directory}/cpu.cfs_period_us": "100000\n"}


CASES = {
    "no cgroups": (None, {}, 8),
    "no quota": ("0::/\n", {"cpu.max": "max 100000\n"}, 8),
    "container": ("0::/\n", {"cpu.max": "200000 100000\n"}, 2),
    "fraction": ("0::/\n", {"cpu.max": "125000 50000\n"}, 3),
    "less than one": ("0::/\n", {"cpu.max": "10000 100000\n"}, 1),
    "above the affinity": ("0::/\n", {"cpu.max": "1600000 100000\n"}, 8),
    "parent's quota": ("0::/a/b:c\n", {"a/cpu.max": "300000 100000\n", "a/b:c/cpu.max": "400000 100000\n"}, 3),
    "another cgroup's quota": ("0::/a\n", {"b/cpu.max": "100000 100000\n"}, 8),
    "unknown format": ("unknown\n", {}, 8),
    "v1 without a quota": (V1, v1("cpu", -1) | v1("cpu/other", 100000), 8),
    "v1 on the host": (V1, v1("cpu", -1) | v1("cpu/docker/1f", 300000), 3),
    "v1 in a container": (V1, v1("cpu", 200000), 2),
}


@pytest.mark.parametrize(("cgroups", "files", "expected"), CASES.values(), ids=CASES)
def test_the_lowest_limit_applies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cgroups, files, expected) -> None:
    monkeypatch.setattr(os, "cpu_count", lambda: 64)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(8)))
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (files | ({"proc/self/cgroup": cgroups} if cgroups else {})).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert usable_cpus(tmp_path) == expected
