"""The controllers' state machine during a restore."""

from __future__ import annotations

from typing import Any

from raftkv.machines.results import OK
from tests import wire as op
from tests.machines.support import Controllers

FLOOR_MS = 1 << 31
BACKUP = b"b" * 16


class Restoring(Controllers):
    """Controllers that have begun restore 1, and are restarted after each command."""

    def __init__(self, cluster_version: int = 1) -> None:
        super().__init__()
        self.machine.set_cluster_version(cluster_version)
        self.join(1, 2)
        self.tick(500)
        assert self.send(op.RESTORE_BEGIN, BACKUP, FLOOR_MS) == [OK, 1]

    def send(self, number: int, *fields: Any) -> list[Any]:
        result = self.run_one(self.client.command(number, *fields, shard=-1, timestamp_ms=self.machine.cluster_time_ms))
        self.machine.load(self.engine)
        return result
