"""The interface through which the parts of a replica use it. They receive each other as constructor arguments."""

from __future__ import annotations

from typing import Protocol

from raftkv.daemons.inspection.events import EventLog
from raftkv.protocol.errors import NotLeader
from raftkv.raft.core import Raft
from raftkv.storage.store import Store


class Runtime(Protocol):
    """A replica's Raft core and store, and the loop that drives them. `Replica` implements it."""

    name: str
    raft: Raft
    store: Store
    events: EventLog

    @property
    def applied_index(self) -> int: ...

    def now_ms(self) -> int:
        """Return the time to pass to the core."""

    def wake(self) -> None:
        """Execute the core's new actions soon. Call this after passing an event to the core."""

    def not_leader(self) -> NotLeader:
        """Return the error that redirects a client to the leader."""

    def place_of(self, peer: int) -> int:
        """Return the replica ID of the member with this member ID."""
