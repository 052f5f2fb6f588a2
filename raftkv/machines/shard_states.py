"""The state transition table of a shard at one group.

At every group, each shard is in one of these states, and is read and written only in `SERVING`. A transition that is
not in the table is an error. `imports.py` and `exports.py` have the migration commands.
"""

from __future__ import annotations

from enum import IntEnum, unique


@unique
class ShardState(IntEnum):
    """The state of a shard at one group. It is stored in the shard's meta row, so the numbers never change."""

    ABSENT = 0
    """This group has no rows of the shard, not even a meta row."""
    IMPORTING = 1
    """This group is copying the shard from the source, which serves it until asked to freeze it."""
    SERVING = 2
    """This group reads and writes the shard. At most one group does at a time."""
    EXPORTING = 3
    """The shard is frozen at its next owner's request. It is kept until that group has it durably."""
    DRAINED = 4
    """The shard is empty and closed, because the last group is about to leave (`last_leave.py`)."""
    RESTORING = 5
    """The shard is closed to clients, and is being loaded from a backup (`restores.py`)."""


@unique
class ShardEvent(IntEnum):
    """What can happen to a shard at a group. Each event is an entry in that group's log."""

    FIRST_ASSIGNED = 0
    """A configuration assigns the shard to this group as its first owner."""
    IMPORT_STARTED = 1
    """This group starts to copy the shard, now that the source keeps a change list."""
    INSTALLED = 2
    """All of the shard has arrived."""
    SUPERSEDED = 3
    """The import attempt is cancelled: a later configuration reassigned the shard, or the source lost its change
    list."""
    FROZEN = 4
    """The next owner has asked for the shard, so this group stops serving it."""
    RELEASED = 5
    """The next owner has all of the shard durably."""
    GIVEN_UP = 6
    """A configuration discards all shards and their data."""
    STOPPED = 7
    """The shard is empty, and this group closes it, because the last group is to leave."""
    RESUMED = 8
    """The last group stays after all, and opens the shard again."""
    THAWED = 9
    """The group for which the shard was frozen is lost, and no other group has the shard."""
    CLOSED = 10
    """The shard is empty, and this group closes it for a restore."""
    OPENED = 11
    """The restore is complete or cancelled."""


TRANSITIONS: dict[tuple[ShardState, ShardEvent], ShardState] = {
    (ShardState.ABSENT, ShardEvent.FIRST_ASSIGNED): ShardState.SERVING,
    (ShardState.ABSENT, ShardEvent.IMPORT_STARTED): ShardState.IMPORTING,
    (ShardState.IMPORTING, ShardEvent.INSTALLED): ShardState.SERVING,
    (ShardState.IMPORTING, ShardEvent.SUPERSEDED): ShardState.ABSENT,
    (ShardState.SERVING, ShardEvent.STOPPED): ShardState.DRAINED,
    (ShardState.DRAINED, ShardEvent.RESUMED): ShardState.SERVING,
    (ShardState.SERVING, ShardEvent.CLOSED): ShardState.RESTORING,
    (ShardState.RESTORING, ShardEvent.OPENED): ShardState.SERVING,
    (ShardState.SERVING, ShardEvent.FROZEN): ShardState.EXPORTING,
    (ShardState.EXPORTING, ShardEvent.RELEASED): ShardState.ABSENT,
    (ShardState.EXPORTING, ShardEvent.THAWED): ShardState.SERVING,
    (ShardState.IMPORTING, ShardEvent.GIVEN_UP): ShardState.ABSENT,
    (ShardState.SERVING, ShardEvent.GIVEN_UP): ShardState.ABSENT,
    (ShardState.EXPORTING, ShardEvent.GIVEN_UP): ShardState.ABSENT,
    (ShardState.DRAINED, ShardEvent.GIVEN_UP): ShardState.ABSENT,
}


class IllegalTransition(Exception):
    """The event can't happen in this state: there is a bug, or the log is of a later release."""


def next_state(state: ShardState, event: ShardEvent) -> ShardState:
    """Return the state to which the event leads. Raise IllegalTransition if the table doesn't have it for `state`."""
    try:
        return TRANSITIONS[state, event]
    except KeyError:
        raise IllegalTransition(f"{event.name} in state {state.name}") from None
