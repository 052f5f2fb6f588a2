"""Restore progress, as the controllers report it. `machines/shardkv/restores.py` defines the steps."""

from __future__ import annotations

from typing import Final, NamedTuple

CLOSED: Final = "the cluster is closed while a backup is restored"
RESTORE_IS_OVER = "the restore has been completed or cancelled by another client"
LATER_STEP: Final = "another client is running this restore, and is at a later step; let that one finish"


class Restore(NamedTuple):
    """The latest restore that the controllers have begun. Restores are numbered from 1.

    - `backup_id` names its backup while it lasts, and is empty once it is over.
    - `mark` is the client's note of how far it has got, for whoever goes on after a break.
    - `floor_ms` is the cluster time at which the cluster opens. The versions of the restored keys follow from it.
    - `completed` is the number of the last restore that ended with all data there, and wasn't cancelled.
    """

    number: int
    backup_id: bytes
    mark: bytes
    floor_ms: int
    completed: int

    @property
    def is_on(self) -> bool:
        return bool(self.backup_id)

    def is_over(self, number: int) -> bool:
        """Whether restore `number` has been completed or cancelled."""
        return number < self.number or (number == self.number and not self.is_on)


NO_RESTORE: Final = Restore(0, b"", b"", 0, 0)
