"""Runs the commands of the baseline or of this release, and switches daemons between the two."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Sequence

from tests.compatibility.old_release import old_command, old_environment, release_of
from tests.system.cluster import Cluster
from tests.waiting import wait_until


def typed(cluster: Cluster, *words: str, release: str | None = None, stdin: bytes = b"") -> bytes:
    """Run a command of an earlier `release`, or of this one, and return its output.

    `upgrade` and `auth on` first probe every daemon for a fixed time. They are repeated if a busy machine exceeds it.
    """
    environment = old_environment(release) if release else dict(os.environ)
    environment["RAFTKV_CONTROLLERS"] = ",".join(cluster.controller_addresses)
    command = old_command(*words, "--timeout", "60")

    def attempt() -> subprocess.CompletedProcess[bytes] | None:
        ran = subprocess.run(command, env=environment, input=stdin, capture_output=True, check=False)
        assert not ran.returncode or re.search(b"is silent|can't check the cluster key", ran.stderr), ran.stderr
        return None if ran.returncode else ran

    return wait_until(attempt).stdout


def switch(cluster: Cluster, before: str | None, after: str | None, ends: Sequence[str]) -> None:
    """End each daemon in the given way, and start it with another release. None stands for this one."""
    for process, end in zip(cluster.processes, ends, strict=True):
        assert release_of(process.pid) == before
        getattr(process, end)()
        process.start(environment=old_environment(after) if after else None)
        process.wait_ready()
        assert release_of(process.pid) == after
