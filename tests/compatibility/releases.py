"""Runs the clients of each earlier release, and switches daemons between releases."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Sequence

import pytest

from tests.compatibility.old_release import COMMITS, LEVELS, old_command, old_environment, release_of
from tests.system.cluster import Cluster
from tests.waiting import wait_until


def releases_since(first: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("version", [version for version in COMMITS if LEVELS[version] >= LEVELS[first]])


each_release = releases_since("0.2.0")
CLIENT = """
import sys
from raftkv.client.sync import SyncRaftKV

keys = [b"spread%d" % number for number in range(20)]
with SyncRaftKV(sys.argv[1:], timeout_s=60) as kv:
    winner, loser = kv.transaction().begin(), kv.transaction().begin()
    for txn in (winner, loser):
        txn.get(keys[0])
        for key in keys:
            txn.put(key, txn.txid)
    for txn in (winner, loser):
        try:
            txn.commit()
        except Exception as error:
            print(type(error).__name__)
        print(kv.txn_status(txn.txid), kv.resolve_txn(txn.txid))
    print(all(kv.get(key).value == winner.txid for key in keys))
    kv.run_transaction(lambda txn: [txn.delete(key) for key in keys])
"""
"""Two conflicting transactions over all groups, and what their client learns of them."""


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


def check_clients_of_all_releases(controllers: Sequence[str]) -> None:
    for release in COMMITS:
        client = [sys.executable, "-c", CLIENT, *controllers]
        said = subprocess.check_output(client, env=old_environment(release), text=True)
        assert said.splitlines() == ["committed committed", "Conflict", "aborted aborted", "True"], release


def switch(cluster: Cluster, before: str | None, after: str | None, ends: Sequence[str]) -> None:
    """End each daemon in the given way, and start it with another release. None stands for this one."""
    for process, end in zip(cluster.processes, ends, strict=True):
        assert release_of(process.pid) == before
        getattr(process, end)()
        process.start(environment=old_environment(after) if after else None)
        process.wait_ready()
        assert release_of(process.pid) == after
