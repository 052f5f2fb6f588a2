"""The actions that the core returns to its driver, the surrounding code that does the I/O.

The driver must follow this contract:

* `Persist` actions are written to the WAL in `seq` order. When one is durable, the driver calls `Raft.persisted(seq)`
  (a later seq implies the earlier ones).
* A `Send` is sent only when `persisted` has reached its `after` (0: immediately). So a term and a vote are on disk
  before any message of that term, and a follower's entries before it acknowledges them. A leader sends AppendEntries in
  parallel with its own fsync. Its own copy counts for the quorum only after `persisted`.
* `Commit` entries are applied in order, and reported with `Raft.applied(index)`.
* From `SnapshotComplete` until `snapshot_installed` or `snapshot_failed` no Persist is emitted, because the driver
  replaces the engine and restarts the WAL. It writes `Raft.hard_state` together with the new log start.
"""

from __future__ import annotations

from dataclasses import dataclass

from raftkv.raft.entry import Entry
from raftkv.raft.level import Level
from raftkv.raft.membership import Membership
from raftkv.raft.messages import InstallSnapshot, Message


@dataclass(frozen=True, slots=True)
class HardState:
    """The state that survives a restart (Figure 2): the current term, and whom this replica has voted for in it."""

    term: int = 0
    vote: int | None = None


@dataclass(slots=True)
class Persist:
    """Write `entries`, and the term and vote if `hard_state` has them, durably to the write-ahead log (WAL).

    The first entry replaces all that the WAL holds from that index on.
    """

    seq: int
    hard_state: HardState | None
    entries: tuple[Entry, ...]


@dataclass(slots=True)
class Send:
    """Send a message to replica `to`, but only once what Persist number `after` writes is durable (0: at once)."""

    to: int
    message: Message
    after: int


@dataclass(slots=True)
class Commit:
    """These entries are committed: apply them to the state machine, in order."""

    entries: tuple[Entry, ...]


@dataclass(slots=True)
class ReadReady:
    """Answer reads `first_id` … `last_id` (inclusive): the state machine has applied entry `index`, as they need.

    Any state from `index` on is new enough for them.
    """

    first_id: int
    last_id: int
    index: int


@dataclass(slots=True)
class ReadFailed:
    """Reads `first_id` … `last_id` (inclusive) have failed: tell those who wait for them.

    There is no leader, it has changed, or reads that a follower had forwarded took longer than an election timeout.
    """

    first_id: int
    last_id: int


@dataclass(slots=True)
class RoleChanged:
    """This replica's role or term has changed, or the leader that it knows.

    When leadership is lost, the shell fails whatever still waits for the result of a proposal.
    """

    role: str
    """'leader', 'follower', 'candidate', 'precandidate' (in a pre-vote) or 'learner' (a member without a vote)."""
    term: int
    leader: int | None


@dataclass(slots=True)
class MembershipChanged:
    """Another `membership` is in force: the list of the replicas that belong to the group.

    It came with log entry `index`, or with a snapshot of the state after that entry. Or it is the previous one again,
    because a later one was cut off the log.
    """

    membership: Membership
    index: int


@dataclass(slots=True)
class LevelAppended:
    """An entry was added to the log that raises the group's level: the commands and formats that it may use.

    The Persist that writes the entry comes after this action. First the shell marks its data directory, so that
    programs that don't know the level refuse to open it. A shell that doesn't know the level itself ends the process.
    """

    level: Level


@dataclass(slots=True)
class SnapshotWanted:
    """Make a snapshot for follower `to`, or reuse one, and answer with `Raft.snapshot_offered`."""

    to: int


@dataclass(slots=True)
class SnapshotChunkWanted:
    """Read the bytes of a snapshot that follower `to` needs next: `length` bytes at `offset`.

    Answer with `Raft.snapshot_chunk`.
    """

    to: int
    snapshot_id: bytes
    offset: int
    length: int


@dataclass(slots=True)
class EntriesWanted:
    """Read entries for follower `to` from the disk, because they are no longer in the core's memory.

    The answer is `Raft.entries_read` with the entries from `first_index` on: as many as can be read at once, but none
    after `last_index`. If the log isn't there any more, it is `Raft.entries_unavailable`.
    """

    to: int
    first_index: int
    last_index: int


@dataclass(slots=True)
class SnapshotChunkReceived:
    """On a follower: store this chunk of a snapshot that the leader sends, then call `Raft.snapshot_stored`.

    The first chunk (offset 0) starts the reception anew; chunks come in order of offset.
    """

    message: InstallSnapshot


@dataclass(slots=True)
class SnapshotComplete:
    """On a follower: all bytes of a snapshot are stored. Install it, in place of this replica's state.

    The shell verifies it, makes it durable, puts it in the engine's place, and restarts the WAL at (`index`,
    `index_term`) with this membership. Then it calls `Raft.snapshot_installed`, or `snapshot_failed`.
    """

    snapshot_id: bytes
    index: int
    index_term: int
    membership: Membership


@dataclass(slots=True)
class SnapshotReleased:
    """Follower `to` needs `snapshot_id` no more: the shell may remove its checkpoint."""

    to: int
    snapshot_id: bytes


@dataclass(slots=True)
class PeerRegressed:
    """The log of `peer` has lost entries that it had acknowledged.

    Its data directory was replaced by an older one, or its disk lies. Its acknowledgements no longer count, and the
    replica must be replaced.
    """

    peer: int
    acked_index: int
    last_index: int


@dataclass(slots=True)
class TransferEnded:
    """The leader has given up handing leadership to `target`, and takes proposals again.

    An election timeout has passed, or the target has no vote. A transfer that succeeds shows as RoleChanged.
    """

    target: int


@dataclass(slots=True)
class DoubtEnded:
    """A doubtful log durably has all committed entries that it may have lost. The driver clears its flag on disk."""


Action = (
    Persist
    | Send
    | Commit
    | ReadReady
    | ReadFailed
    | RoleChanged
    | MembershipChanged
    | LevelAppended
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
