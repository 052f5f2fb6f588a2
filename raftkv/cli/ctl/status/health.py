"""The result of `raftkv-ctl Status`. `raftkv top` and the wait for migrations use its rows too."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from raftkv.cli.exit_codes import ExitCode
from raftkv.cli.output.results import Outcome
from raftkv.protocol.group_ids import GroupId
from raftkv.protocol.replies.status import ContinuousBackupStatus


class ReplicaHealth(Struct, frozen=True):
    """One replica as `Status` saw it. Fields that the replica didn't report are None."""

    role: str
    gid: int | None
    replica: int | None
    address: str
    state: str  # as reported (leader, follower, …, unformed), or down, or refuses
    term: int | None = None
    commit_index: int | None = None
    applied_index: int | None = None
    lag: int | None = None  # entries that the leader has committed and this replica has not applied
    has_left: bool = False  # its group has left the configuration, but still holds shards
    change: str | None = None  # joins or leaves, while its group's members are being changed
    code: str | None = None  # compiled or interpreted; None if the replica doesn't respond
    zone: str | None = None
    coordinator_gid: int = 1  # `gid` is that of shard groups only

    @property
    def group(self) -> str:
        """The GROUP of an operator's GROUP/ID."""
        return GroupId(self.role, self.gid or self.coordinator_gid).label


class ShardHealth(Struct, frozen=True):
    """One shard as `Status` saw it: the gid of its owner (0 if it has none), and its state there.

    That group's leader reports the state, such as serving.
    """

    shard: int
    gid: int
    state: str


class MoveHealth(Struct, frozen=True):
    """The migration of a shard from group `source` to group `target`, as the leader of the target reports it.

    If the target hasn't begun the migration, it is inferred from the group that still holds the shard. The source is -1
    if no group holds the shard, because its group was declared lost.
    """

    shard: int
    source: int
    target: int
    config_number: int
    phase: str  # waiting, search, copy, changes, handover; release: it has arrived, and is still kept at its source
    size_bytes: int  # copied so far
    age_s: float | None  # None: unknown
    waits_for: str | None  # why it is stalled, in one line; None: it is making progress
    slowed_by: str | None = None  # what throttles it, such as a rate limit, in one line
    bytes_per_s: int | None = None  # the recent rate; None: unknown
    estimated_bytes: int | None = None  # the shard's size, according to its source; None: unknown


class ClusterHealth(Outcome, frozen=True):
    """What Status returns: the health of the whole cluster. It is healthy if `problems` is empty."""

    config_number: int | None
    replicas: Sequence[ReplicaHealth]
    shards: Sequence[ShardHealth]
    moves: Sequence[MoveHealth]
    problems: Sequence[str]
    notices: Sequence[str] = ()
    """Informational lines that are not problems, for example that a higher cluster version is available."""
    auth: str = "off"
    warnings: Sequence[str] = ()
    """Risks to a cluster that works now. Those about certificates are in `notices` too, where scripts expect them."""
    is_strict: bool = False
    continuous_backup: ContinuousBackupStatus | None = None

    @property
    def exit_code(self) -> ExitCode:
        return ExitCode.UNHEALTHY if self.problems or (self.is_strict and self.warnings) else ExitCode.DONE
