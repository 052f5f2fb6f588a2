"""Version gating: which commands a state machine executes at its group's cluster version (`level` in the code).

The cluster version defines what all replicas of a group support, whichever release each runs (docs/upgrading.md). It is
replicated state: the runtime reads it from the log's `LEVEL` entries and passes it to the machine. A command that
requires a higher version is rejected before it enters the log. If the log contains such a command anyway:

- a replica that knows the command rejects it, without any effect;
- a replica that doesn't know it stops before applying any part of the entry. At cluster version 0 it rejects the
  command instead, because release 0.1.0 skips unknown commands.
"""

from __future__ import annotations

from typing import Any

from raftkv.machines.commands import CommandTable, above
from raftkv.machines.header import NUMBER
from raftkv.machines.results import Result, bad_request
from raftkv.protocol.error_texts import REQUIRES_CLUSTER_VERSION


class UnknownCommand(Exception):
    """The log has a command that this program doesn't know. Only a later release can go on from here."""

    def __init__(self, number: int) -> None:
        super().__init__(f"command {number} is from a newer release")
        self.number = number


class Leveled:
    """Base of all state machines: knows which commands the group may use at its level.

    `table` has all commands that the machine knows.
    """

    def __init__(self, table: CommandTable) -> None:
        self.table = table
        self.level = 0
        self.above: frozenset[int] = above(table, 0)
        """The numbers of the commands that are refused, because the group's level doesn't have them yet."""

    def set_level(self, level: int) -> None:
        """Note the group's level, as of the last entry that was applied. It says which commands the group may use."""
        self.level = level
        self.above = above(self.table, level)

    def too_early(self, number: int) -> Result:
        """Return the refusal of a command that the group's level doesn't have yet (its number is in `above`)."""
        needed = self.table[number]
        return bad_request(
            f"{needed.name} {REQUIRES_CLUSTER_VERSION} {needed.level}, but this group is at version {self.level}; "
            "run `raftkv-ctl upgrade` once all daemons run a release that supports it"
        )

    def stop_if_unknown(self, command: Any) -> None:
        """Raise UnknownCommand if this command of the log has a number that the machine doesn't know.

        Do nothing at level 0, where such a command is only refused.
        """
        if not self.level or type(command) is not list or not command or type(command[NUMBER]) is not int:
            return
        if command[NUMBER] not in self.table:
            raise UnknownCommand(command[NUMBER])
