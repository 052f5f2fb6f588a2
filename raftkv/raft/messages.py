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

    With `transfer` the leader has ordered the campaign, and voters answer although they still hear that leader.
    """

    term: int
    source: int
    last_index: int
    last_term: int
    pre: bool
    transfer: bool


@dataclass(slots=True)
class VoteReply:
    """The answer to RequestVote. If a pre-vote is granted, `term` is that of the request, else the voter's own.

    A `doubtful` voter may have lost entries that it had acknowledged, so its comparison of the logs proves nothing.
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
    """The encoded message, which the transport keeps here because the same message may go to several peers."""


@dataclass(slots=True)
class AppendReply:
    """The answer to AppendEntries. With `ok` the follower's log matches the leader's through `match_index`, durably.

    Otherwise `match_index` is the prev_index that was refused, so that the leader can tell an old answer from a new
    one. (`hint_index`, `hint_term`) is then the follower's guess where the logs may still match: the last index at or
    below prev_index whose term does not exceed prev_term (fast back-up, Raft §5.3).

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

    The snapshot is one stream of `total_bytes` bytes, in which `chunk` starts at `offset`. It holds the state after the
    entry (`index`, `index_term`), when `membership` was in force. `crc` is the crc32 of the chunk.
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
    """The answer to InstallSnapshot. It asks for the snapshot's bytes from `next_offset` on.

    With `done` the state is installed, or wasn't needed, and the follower's log matches the leader's through
    `match_index`. With `failed` this snapshot can't be received (bad checksum, no space), and the leader starts again
    with a new one.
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
    """The leader orders a replica to campaign at once, without a pre-vote (leadership transfer, thesis §3.10)."""

    term: int
    source: int


@dataclass(slots=True)
class ReadIndexRequest:
    """A follower has reads to answer, and asks the leader up to which entry it must have applied the log for them.

    `context` identifies the request, and comes back in the answer.
    """

    term: int
    source: int
    context: int


@dataclass(slots=True)
class ReadIndexReply:
    """The answer to the ReadIndexRequest with this `context`.

    The follower may answer its reads once it has applied entry `index`. If `index` is -1 the reads fail, because the
    sender doesn't lead any more.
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
