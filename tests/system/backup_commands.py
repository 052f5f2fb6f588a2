"""Runs and interrupts backups and restores on real daemons, and reads back the keys."""

from __future__ import annotations

import signal
import subprocess
from pathlib import Path

from tests.cli.clusters import BIN, Ran, clean_environment, run
from tests.system.cluster import Cluster
from tests.waiting import HANG_S

KEPT = Path(__file__).parents[1] / "compatibility" / "data" / "backup-of-level-1.tar.gz"


def ctl(cluster: Cluster, *words: object, stdin: bytes = b"") -> Ran:
    return run("raftkv-ctl", *map(str, words), stdin=stdin, RAFTKV_CONTROLLERS=cluster.addresses)


def begin(cluster: Cluster, *words: object) -> subprocess.Popen[str]:
    environment = clean_environment(RAFTKV_CONTROLLERS=cluster.addresses)
    return subprocess.Popen([BIN / "raftkv-ctl", *map(str, words)], env=environment, stderr=subprocess.PIPE, text=True)


def interrupt(command: subprocess.Popen[str], number: int = signal.SIGINT) -> str:
    command.send_signal(number)
    _, said = command.communicate(timeout=HANG_S)
    assert command.returncode == 130, said
    return said


def stored(cluster: Cluster, prefix: bytes = b"") -> dict[bytes, bytes]:
    with cluster.client() as kv:
        return {key: found.value for key, found in kv.scan(prefix)}
