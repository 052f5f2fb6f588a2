"""The roles of Raft groups, and the name of a group. The node table stores them (`node_records.py`)."""

from __future__ import annotations

from typing import Final, NamedTuple

CONTROLLER: Final = "controller"
COORDINATOR: Final = "coordinator"
SHARDKV: Final = "shardkv"


class GroupId(NamedTuple):
    """A Raft group. The controllers have gid 0."""

    role: str
    gid: int

    @property
    def label(self) -> str:
        """The GROUP of an operator's GROUP/ID."""
        if self.role == SHARDKV:
            return str(self.gid)
        return f"{self.role}-{self.gid}" if self.is_numbered else self.role

    @property
    def is_numbered(self) -> bool:
        """Whether its names include its gid. Those of the first coordinator group don't."""
        return self.role == SHARDKV or (self.role == COORDINATOR and self.gid > 1)

    @property
    def title(self) -> str:
        """Its name in a sentence: "group 2", "the controllers", "the coordinators" or "coordinator group 2"."""
        return str(self) if self.is_numbered else f"the {self.role}s"

    def __str__(self) -> str:
        if self.role == SHARDKV:
            return f"group {self.gid}"
        return f"{self.role} group {self.gid}" if self.is_numbered else f"the {self.role} group"
