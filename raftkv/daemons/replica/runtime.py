"""The interfaces of a replica: what it needs from its peers, whom it notifies, and how its parts use it."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol

from raftkv.daemons.monitoring.inspection.events import EventLog
from raftkv.protocol.errors import NotLeader
from raftkv.raft.cluster_version import ClusterVersion
from raftkv.raft.core import Raft
from raftkv.storage.store import Store


class PeerGroup(NamedTuple):
    """The other members of the group, by member ID. The fields are bound methods, because `send` is on the hot path."""

    send: Callable[[int, bytes], None]
    """Pass a frame to the transport, which may drop it."""
    address_of: Callable[[int], str | None]
    """Return the address at which clients reach a member."""
    known_by_all: Callable[[], int | None]
    """Return the highest cluster version that all members support; None until each has reported its own."""
    lagging: Callable[[ClusterVersion], str | None]
    """Describe a member that is unreachable or doesn't support a cluster version; None if there is none."""
    regressed: Callable[[int, str], None]
    """Reject a member that has lost acknowledged entries, for the given reason."""
    membership_changed: Callable[[], None]
    """Follow a membership that was appended or committed."""


class Listener(Protocol):
    """The user of a replica. It gets the replica's events, and tells it when work can be deferred."""

    def role_changed(self, role: str, term: int) -> None: ...

    def applied(self) -> None:
        """React to applied entries, or to an installed snapshot."""

    def cluster_version_appended(self) -> None:
        """React to a CLUSTER_VERSION entry that is about to be written to the log."""

    def has_watchers(self) -> bool:
        """Whether requests other than reads may be waiting for entries to be applied."""

    def imported_bytes(self) -> int:
        """Return a counter of the bytes that migrations have written."""

    def is_exporting(self) -> bool:
        """Whether further shards are about to be deleted."""


class Runtime(Protocol):
    """A replica's Raft core and store, and the loop that drives them. `Replica` implements it."""

    name: str
    raft: Raft
    store: Store
    events: EventLog
    listener: Listener

    @property
    def applied_index(self) -> int: ...

    def now_ms(self) -> int:
        """Return the time to pass to the core."""

    def wake(self) -> None:
        """Execute the core's new actions soon. Call this after passing an event to the core."""

    def not_leader(self) -> NotLeader:
        """Return the error that redirects a client to the leader."""

    def replica_id_of(self, peer: int) -> int:
        """Return the replica ID of the member with this member ID."""
