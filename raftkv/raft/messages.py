"""The messages that Raft peers exchange.

Immutable by convention (slotted, not frozen: they are on the hot path). Every message carries the sender's `term`, and
its member ID as `source`. The recipient is in the `Send` action, so that one message object, encoded once, can go to
several peers.

In a *quorum round* (ReadIndex) the leader confirms that a quorum still follows it (thesis §6.4). Every AppendEntries
carries the newest round number as `round`, and the reply echoes it. So a reply confirms only reads that were registered
before the round began.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from raftkv.raft.entry import Entry
from raftkv.raft.membership import Membership


@dataclass(slots=True)
class RequestVote:
    """A request for a vote (Raft §5.2), or with `pre` for a pre-vote (thesis §9.6).

    With `transfer` the campaign follows a TimeoutNow, and voters ignore leader stickiness.
    """

    term: int
    source: int
    last_index: int
    last_term: int
    pre: bool
    transfer: bool


@dataclass(slots=True)
class VoteReply:
    """The reply to RequestVote. `term` is the request's term for a granted pre-vote, and otherwise the voter's.

    A `doubtful` voter may have lost acknowledged entries, so its log comparison proves nothing.
    """

    term: int
    source: int
    granted: bool
    pre: bool
    doubtful: bool = False


@dataclass(slots=True)
class AppendEntries:
    """Entries from the leader (Raft §5.3). A message without entries is a heartbeat."""

    term: int
    source: int
    prev_index: int
    prev_term: int
    entries: tuple[Entry, ...]
    commit: int
    round: int
    frame: bytes | None = field(default=None, repr=False, compare=False)
    """The encoded message. The transport caches it here, because one message may go to several peers."""


@dataclass(slots=True)
class AppendReply:
    """The reply to AppendEntries. With `ok` the follower's log durably matches the leader's through `match_index`.

    Otherwise `match_index` is the rejected prev_index, by which the leader detects stale replies. (`hint_index`,
    `hint_term`) is then the last entry at which the logs may still match: the last one at or below prev_index whose
    term does not exceed prev_term (fast backtracking, Raft §5.3).

    `last_index` is the last index of the follower's log, and `commit` its commit index.
    """

    term: int
    source: int
    ok: bool
    match_index: int
    hint_index: int
    hint_term: int
    last_index: int
    commit: int
    round: int


@dataclass(slots=True)
class InstallSnapshot:
    """One chunk of snapshot `snapshot_id` (Raft §7).

    The snapshot is a stream of `total_bytes` bytes, in which `chunk` starts at `offset`. It holds the state and the
    `membership` as of entry (`index`, `index_term`). `crc` is the CRC-32 of the chunk.
    """

    term: int
    source: int
    snapshot_id: bytes
    index: int
    index_term: int
    membership: Membership
    total_bytes: int
    offset: int
    chunk: bytes
    crc: int


@dataclass(slots=True)
class SnapshotReply:
    """The reply to InstallSnapshot. It requests the snapshot's bytes from `next_offset` on.

    With `done` the snapshot is installed or wasn't needed, and the follower's log matches the leader's through
    `match_index`. With `failed` the follower can't use it (bad checksum, no space), and the leader sends a new one.
    """

    term: int
    source: int
    snapshot_id: bytes
    next_offset: int
    done: bool
    failed: bool
    match_index: int


@dataclass(slots=True)
class TimeoutNow:
    """The leader tells a voter to campaign immediately, without a pre-vote (leadership transfer, thesis §3.10)."""

    term: int
    source: int


@dataclass(slots=True)
class ReadIndexRequest:
    """A follower asks the leader for a read index: the entry that it must apply before it serves its reads.

    `context` identifies the request, and the reply echoes it.
    """

    term: int
    source: int
    context: int


@dataclass(slots=True)
class ReadIndexReply:
    """The reply to the ReadIndexRequest with this `context`.

    The follower may serve its reads once it has applied entry `index`. If `index` is -1 the reads fail, because the
    sender is no longer the leader.
    """

    term: int
    source: int
    context: int
    index: int


@dataclass(slots=True)
class LogEndRequest:
    """A doubtful follower asks its leader for the last index of its log (`doubt.py`). The reply echoes `context`."""

    term: int
    source: int
    context: int


@dataclass(slots=True)
class LogEndReply:
    """The leader's last index, committed or not, when it received the LogEndRequest with this `context`."""

    term: int
    source: int
    context: int
    last_index: int


Message = (
    RequestVote
    | VoteReply
    | AppendEntries
    | AppendReply
    | InstallSnapshot
    | SnapshotReply
    | TimeoutNow
    | ReadIndexRequest
    | ReadIndexReply
    | LogEndRequest
    | LogEndReply
)
