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
    """If a disk write takes longer, the replica doesn't campaign, and steps down if another one can lead."""

    inflight_messages_max: int = 64
    """The maximum number of unacknowledged AppendEntries to one follower."""
    inflight_bytes_max: int = 2 * MIB
    append_bytes_max: int = 128 * KIB
    """The maximum size of the entries in one AppendEntries; a larger entry is sent alone. Larger messages would delay
    clients while a follower catches up."""

    uncommitted_bytes_max: int = 64 * MIB
    """The maximum size of uncommitted entries. Further proposals raise `Busy`, so that a partitioned leader doesn't run
    out of memory."""
    reserve_bytes: int = 4 * MIB
    """How far `reserved` proposals may exceed `uncommitted_bytes_max`. They come from the runtime, not from clients:
    for example ticks, which let locks expire in an idle group."""

    snapshot_chunk_bytes: int = 256 * KIB
    snapshot_inflight_chunks: int = 2
    pin_log_bytes_max: int = 64 * MIB
    """The leader keeps entries in memory for a lagging follower only while the in-memory log is at most this large
    (`Raft.snapshot_pins`). A follower that needs dropped entries gets a snapshot."""
    promote_lag_entries_max: int = 64
    """A learner may be promoted when it is at most this many entries behind the leader."""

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
        """How long a leader may serve reads without a quorum round, from the start of the last confirmed one.

        The lease (thesis §6.4.1) is shorter than the time for which followers refuse to vote for another replica. The
        difference is the margin for clock drift.
        """
        return min(self.election_timeout_ms_min * 3 // 4, LEASE_MS_MAX)
