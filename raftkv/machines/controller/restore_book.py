"""The controllers' record of the latest restore and the last backup. `shardkv/restores.py` describes the protocol."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgpack

from raftkv.machines.commands.controller import RestoreMark, RestoreStep
from raftkv.machines.commands.maintenance import FLOOR_MS_MAX
from raftkv.machines.results import OK, Result, bad_request
from raftkv.machines.rows import RESTORE_KEY
from raftkv.machines.sessions import SESSION_LIFETIME_MS
from raftkv.protocol.replies.restores import LATER_STEP, NO_RESTORE, RESTORE_IS_OVER, Restore

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, StorageEngine


class RestoreBook:
    """Tracks the latest restore and the last backup.

    `ahead_ms` is how far cluster time is ahead of the controllers' group time. `backed_up_ms` is the cluster time of
    the last complete backup, 0 if there is none. `step` is the latest step of the restore in progress.
    """

    def __init__(self) -> None:
        self.load(None)

    def load(self, engine: StorageEngine | None) -> None:
        row = None if engine is None else engine.get(RESTORE_KEY)
        self.latest = NO_RESTORE
        self.ahead_ms = 0
        self.backed_up_ms = 0
        self.step = 0
        if row is not None:
            latest, self.ahead_ms, self.backed_up_ms, *step = msgpack.unpackb(row)
            self.step = step[0] if step else 0
            self.latest = Restore(*latest)

    def begin(self, view: Overlay, backup_id: bytes, floor_ms: int, cluster_time_ms: int) -> Result:
        """Start to restore a backup, unless its restore is already in progress. Return [0, the restore's number]."""
        latest = self.latest
        if not latest.is_on:
            floor_ms = min(max(floor_ms, cluster_time_ms + SESSION_LIFETIME_MS), FLOOR_MS_MAX)
            self._save(view, Restore(latest.number + 1, backup_id, b"", floor_ms, latest.completed))
        elif latest.backup_id != backup_id:
            return bad_request(
                "another backup is being restored; resume that restore, or run `raftkv-ctl Restore --cancel`"
            )
        return [OK, self.latest.number]

    def mark(self, view: Overlay, command: RestoreMark) -> Result:
        if not self._is_in_progress(command.restore):
            return bad_request(RESTORE_IS_OVER)
        if self.step:
            return bad_request(LATER_STEP)
        self._save(view, self.latest._replace(mark=command.mark))
        return [OK, command.restore]

    def begin_step(self, view: Overlay, command: RestoreStep) -> Result:
        """Each number is given to one client, so no two clients send different rows in the same step."""
        if not self._is_in_progress(command.restore):
            return bad_request(RESTORE_IS_OVER)
        if command.step != self.step + 1:
            return bad_request(LATER_STEP)
        self.step = command.step
        self._save(view, self.latest._replace(mark=command.mark, floor_ms=max(self.latest.floor_ms, command.floor_ms)))
        return [OK, command.restore]

    def end(self, view: Overlay, number: int, is_complete: bool, step: int, cluster_time_ms: int) -> Result:
        """Complete or cancel a restore if it is in progress. Return [0, the number of the last complete restore]."""
        if self._is_in_progress(number):
            if is_complete and step != self.step:
                return bad_request(LATER_STEP)
            self.step = 0
            latest = self.latest._replace(backup_id=b"", mark=b"")
            if is_complete:
                latest = latest._replace(completed=number)
                self.ahead_ms += max(0, latest.floor_ms - cluster_time_ms)
                self.backed_up_ms = 0
            self._save(view, latest)
        return [OK, self.latest.completed]

    def backed_up(self, view: Overlay, cluster_time_ms: int) -> Result:
        self.backed_up_ms = max(self.backed_up_ms, cluster_time_ms)
        self._save(view, self.latest)
        return [OK, self.backed_up_ms]

    def _is_in_progress(self, number: int) -> bool:
        return self.latest.is_on and self.latest.number == number

    def _save(self, view: Overlay, latest: Restore) -> None:
        self.latest = latest
        fields = [latest, self.ahead_ms, self.backed_up_ms]
        view.put(RESTORE_KEY, msgpack.packb([*fields, self.step] if self.step else fields))
