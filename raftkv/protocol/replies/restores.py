"""Restore progress, as the controllers report it. `machines/group/restores.py` defines the steps."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from raftkv.protocol.errors import Malformed, show_value

CLOSED: Final = "the cluster is closed while a backup is restored"
RESTORE_IS_OVER = "the restore has been completed or cancelled by another client"


class Restore(NamedTuple):
    """The latest restore that the controllers have begun. Restores are numbered from 1.

    - `backup_id` names its backup while it lasts, and is empty once it is over.
    - `mark` is the client's note of how far it has got, for whoever goes on after a break.
    - `floor_ms` is the map time at which the cluster opens. The versions of the restored keys follow from it.
    - `completed` is the number of the last restore that ended with all data there, and wasn't cancelled.
    """

    number: int = 0
    backup_id: bytes = b""
    mark: bytes = b""
    floor_ms: int = 0
    completed: int = 0

    @property
    def is_on(self) -> bool:
        return bool(self.backup_id)

    def is_over(self, number: int) -> bool:
        """Whether restore `number` has been completed or cancelled."""
        return number < self.number or (number == self.number and not self.is_on)


NO_RESTORE: Final = Restore()


def decode_restore(fields: Any) -> Restore:
    """Decode a `Restore`, without the fields that a later release has appended. Raise Malformed."""
    known = fields[: len(NO_RESTORE)] if type(fields) is list else []
    if [type(field) for field in known] != [type(field) for field in NO_RESTORE]:
        raise Malformed(f"invalid restore state: {show_value(fields)}")
    return Restore(*known)
