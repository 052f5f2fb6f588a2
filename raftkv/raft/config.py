"""The parameters of one Raft replica. Values only: this module must not read a clock or a file."""

from __future__ import annotations

from dataclasses import dataclass

KIB = 1024
MIB = 1024 * KIB

LEASE_MS_MAX = 375
"""A lease doesn't grow with the leader's election timeout, because its followers may have shorter ones."""


@dataclass(frozen=True, slots=True)
class RaftConfig:
    """The settings of one replica. Times are in ms, sizes in bytes of encoded entries."""

    replica: int
    election_timeout_ms_min: int = 500
    election_timeout_ms_max: int = 1000
    heartbeat_ms: int = 100
    write_timeout_ms: int = 10_000
    """A replica whose disk takes longer than this for a write doesn't campaign, and doesn't lead if another one can."""

    inflight_messages_max: int = 64
    """How many AppendEntries may be under way to one follower: sent, and not acknowledged yet."""
    inflight_bytes_max: int = 2 * MIB
    append_bytes_max: int = 128 * KIB
    """How many bytes of entries one AppendEntries may carry; a larger entry travels alone. With larger messages clients
    would wait while a follower catches up."""

    uncommitted_bytes_max: int = 64 * MIB
    """How many bytes of entries may wait for their commit. Beyond it proposals raise `Busy`, so that a leader that is
    cut off from its quorum doesn't fill its memory."""
    reserve_bytes: int = 4 * MIB
    """How far proposals marked as `reserved` may exceed `uncommitted_bytes_max`. They are the shell's own and not
    clients' commands: ticks, for instance, by which locks time out although no commands come."""

    snapshot_chunk_bytes: int = 256 * KIB
    snapshot_inflight_chunks: int = 2
    pin_log_bytes_max: int = 64 * MIB
    """Entries that a lagging follower still needs are kept in memory as long as the log there isn't larger than this
    (`Raft.snapshot_pins`). A follower that lacks dropped entries gets a snapshot."""
    promote_lag_entries_max: int = 64
    """A learner may become a voter when its log lacks at most so many of the leader's entries."""

    pre_vote: bool = True
    check_quorum: bool = True
    lease_reads: bool = False

    def __post_init__(self) -> None:
        assert 0 < self.heartbeat_ms < self.election_timeout_ms_min <= self.election_timeout_ms_max
        assert self.inflight_messages_max > 0 and self.inflight_bytes_max > 0 and self.append_bytes_max > 0
        assert self.snapshot_chunk_bytes > 0 and 1 <= self.snapshot_inflight_chunks <= 4
        assert not self.lease_reads or self.check_quorum, "lease reads require leader stickiness (check_quorum)"

    @property
    def lease_ms(self) -> int:
        """How long a leader may answer reads without asking the others, once a quorum has confirmed that it leads.

        The time counts from when it began to ask them. This lease (thesis §6.4.1) is shorter than the time for which
        followers refuse to vote for another replica. The difference is the margin for clocks that run at different
        rates.
        """
        return min(self.election_timeout_ms_min * 3 // 4, LEASE_MS_MAX)
