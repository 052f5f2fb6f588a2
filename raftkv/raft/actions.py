"""The actions that the core returns to the runtime, which does all I/O (`daemons/replica/`).

The runtime must follow this contract:

* `Persist` actions are written to the WAL in `seq` order. When one is durable, the runtime calls `Raft.persisted(seq)`
  (a later seq implies the earlier ones).
* A `Send` is sent only when `persisted` has reached its `after` (0: immediately). So a term and a vote are on disk
  before any message of that term, and a follower's entries before it acknowledges them. A leader sends AppendEntries in
  parallel with its own fsync. Its own copy counts for the quorum only after `persisted`.
* `Commit` entries are applied in order, and reported with `Raft.applied(index)`.
* From `SnapshotComplete` until `snapshot_installed` or `snapshot_failed` no Persist is emitted, because the runtime
  replaces the engine and restarts the WAL. It writes `Raft.hard_state` together with the new log start.
"""

from __future__ import annotations

from dataclasses import dataclass

from raftkv.raft.cluster_version import ClusterVersion
from raftkv.raft.entry import Entry
from raftkv.raft.membership import Membership
from raftkv.raft.messages import InstallSnapshot, Message


@dataclass(frozen=True, slots=True)
class HardState:
    """The state that survives a restart (Figure 2): the current term and this replica's vote in it."""

    term: int = 0
    vote: int | None = None


@dataclass(slots=True)
class Persist:
    """Write `entries` and `hard_state` (if not None) durably to the write-ahead log (WAL).

    The WAL is first truncated at the index of the first entry.
    """

    seq: int
    hard_state: HardState | None
    entries: tuple[Entry, ...]


@dataclass(slots=True)
class Send:
    """Send `message` to replica `to` once the Persist with sequence number `after` is durable (0: immediately)."""

    to: int
    message: Message
    after: int


@dataclass(slots=True)
class Commit:
    """Apply these committed entries to the state machine, in order."""

    entries: tuple[Entry, ...]


@dataclass(slots=True)
class ReadReady:
    """Serve reads `first_id` … `last_id` (inclusive): the state machine has applied their read index, `index`.

    They may be served from any later state, too.
    """

    first_id: int
    last_id: int
    index: int


@dataclass(slots=True)
class ReadFailed:
    """Fail reads `first_id` … `last_id` (inclusive).

    There is no leader, the leader has changed, or forwarded reads took longer than an election timeout.
    """

    first_id: int
    last_id: int


@dataclass(slots=True)
class RoleChanged:
    """This replica's role, term or known leader has changed.

    When leadership is lost, the runtime fails all pending proposals.
    """

    role: str
    """'leader', 'follower', 'candidate', 'precandidate' (in a pre-vote) or 'learner' (a non-voting member)."""
    term: int
    leader: int | None


@dataclass(slots=True)
class MembershipChanged:
    """The group's current membership is now `membership`.

    It comes from log entry `index`, or from a snapshot at that index. After a truncation of the log, it is the previous
    membership again.
    """

    membership: Membership
    index: int


@dataclass(slots=True)
class ClusterVersionAppended:
    """An entry that raises the group's cluster version was appended to the log.

    This action precedes the entry's Persist. The runtime first marks its data directory, so that releases without this
    version refuse to open it. If the runtime itself doesn't support the version, the process exits.
    """

    cluster_version: ClusterVersion


@dataclass(slots=True)
class SnapshotWanted:
    """Create or reuse a snapshot for follower `to`, then call `Raft.snapshot_offered`."""

    to: int


@dataclass(slots=True)
class SnapshotChunkWanted:
    """Read `length` bytes at `offset` of a snapshot for follower `to`, then call `Raft.snapshot_chunk`."""

    to: int
    snapshot_id: bytes
    offset: int
    length: int


@dataclass(slots=True)
class EntriesWanted:
    """Read entries for follower `to` from disk, because they are no longer in memory.

    The runtime calls `Raft.entries_read` with one batch that starts at `first_index` and ends at or before
    `last_index`. If the entries have been deleted, it calls `Raft.entries_unavailable`.
    """

    to: int
    first_index: int
    last_index: int


@dataclass(slots=True)
class SnapshotChunkReceived:
    """On a follower: store this chunk of the leader's snapshot, then call `Raft.snapshot_stored`.

    Chunks come in order of offset. A chunk at offset 0 starts a new snapshot.
    """

    message: InstallSnapshot


@dataclass(slots=True)
class SnapshotComplete:
    """On a follower: install the snapshot, all of whose chunks are stored.

    The runtime verifies it, makes it durable, replaces the engine with it, and restarts the WAL at (`index`,
    `index_term`) with `membership`. It then calls `Raft.snapshot_installed` or `snapshot_failed`.
    """

    snapshot_id: bytes
    index: int
    index_term: int
    membership: Membership


@dataclass(slots=True)
class SnapshotReleased:
    """Follower `to` no longer needs `snapshot_id`: the runtime may delete its checkpoint."""

    to: int
    snapshot_id: bytes


@dataclass(slots=True)
class PeerRegressed:
    """The log of `peer` has lost entries that it had acknowledged.

    Its data directory was replaced by an older one, or its disk lost synced writes. Its acknowledgements no longer
    count, and it must be replaced.
    """

    peer: int
    acked_index: int
    last_index: int


@dataclass(slots=True)
class TransferEnded:
    """The leader has cancelled the leadership transfer to `target`, and accepts proposals again.

    An election timeout has passed, or the target is no longer a voter. A successful transfer emits RoleChanged.
    """

    target: int


@dataclass(slots=True)
class DoubtEnded:
    """A doubtful log durably has all committed entries that it may have lost. The runtime clears its flag on disk."""


Action = (
    Persist
    | Send
    | Commit
    | ReadReady
    | ReadFailed
    | RoleChanged
    | MembershipChanged
    | ClusterVersionAppended
    | SnapshotWanted
    | SnapshotChunkWanted
    | SnapshotChunkReceived
    | SnapshotComplete
    | SnapshotReleased
    | EntriesWanted
    | PeerRegressed
    | TransferEnded
    | DoubtEnded
)
