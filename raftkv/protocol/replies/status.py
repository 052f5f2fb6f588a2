"""The fields of a daemon's reply to STATUS and HEALTH. `StatusReply` is the whole reply; the other types are its parts.

Clients of the previous release read the reply too, so fields are only ever added. A field is optional if another
role or an unformed replica omits it. A tuple arrives at the client as a list.

These types are internal. The public `raftkv.Status` is a plain dict.
"""

from typing import NotRequired, TypedDict

# ---- Raft


class PeerStatus(TypedDict):
    """The leader's view of one follower. `behind_ms` is how long the follower has lacked a committed entry."""

    match: int
    state: str
    last_heard_ms_ago: int
    behind_ms: int
    addr: str | None


class MemberStatus(TypedDict):
    """One member of a group. `place` is its replica ID, and `number` its member ID."""

    place: int
    number: int
    address: str | None
    votes: bool


class PlanStatus(TypedDict):
    """A membership change in progress. `joins` and `leaves` are member IDs, and `waits_for` is text for operators."""

    joins: int
    leaves: int
    waits_for: str


class JoinRequestStatus(TypedDict):
    """A daemon that waits to be admitted to the group. `place` is its replica ID."""

    place: int
    address: str


class MembershipStatus(TypedDict):
    """A group's membership, as of the log entry at `index`."""

    index: int
    members: list[MemberStatus]
    plan: PlanStatus | None
    waiting: list[JoinRequestStatus]


class RaftStatus(TypedDict, total=False):
    """The fields that a replica reports once its group has formed."""

    commit_index: int
    applied_index: int
    last_index: int
    first_index: int
    log_bytes: int
    voters: list[int]  # replica IDs
    membership: MembershipStatus
    snapshots_installed: int
    snapshot_rejections: int
    peers: dict[str, PeerStatus]  # by replica ID; empty except on the leader


# ---- the roles


class RoleStatus(TypedDict):
    """The fields that every role reports. `map_time_ms` is the cluster time."""

    config_num: int
    map_time_ms: int
    shards: list[tuple[int, str]]  # (shard, state); empty except in a shardkv group


class ContinuousBackupStatus(TypedDict):
    """What the follower of the continuous backup has reported last."""

    lag_ms: (
        int  # the age of the latest cut that can be restored; without one, the time since the follower first started
    )
    is_live: bool  # whether the follower still reports
    oldest_unix_ms: int  # the first time that can be restored; 0 until the first full backup is complete
    latest_unix_ms: int  # the last one, likewise


class ControllerStatus(RoleStatus, total=False):
    """The controller role's part of the reply."""

    backup_age_ms: int | None
    continuous_backup: ContinuousBackupStatus | None  # 0.6.0 doesn't report it
    restoring: bool
    coordinators: list[tuple[int, list[str]]]  # (gid, addresses)
    groups: list[tuple[int, list[str]]]  # (gid, addresses) in the latest configuration that it has applied
    bypassed: list[tuple[int, list[str], list[str]]]  # (gid, unresponsive addresses, its own)


MoveStatus = TypedDict(
    "MoveStatus",
    {
        "shard": int,
        "from": int,
        "to": int,
        "config_num": int,
        "state": str,
        "phase": str,
        "bytes": int,
        "bytes_per_s": int,
        "age_s": float,
        "waits_for": str | None,
        "slowed_by": str | None,
    },
)
"""A shard migration, seen by the destination's leader. `waits_for` says why it is blocked; `slowed_by`, why slow."""


class ClientStatus(TypedDict):
    """The client of a transaction. Of a forwarded request, a leader knows only the gateway or relay, which is `via`."""

    address: str
    user: str
    via: str


class LockStatus(TypedDict):
    """One transaction's locks in one shard. `txid` and `keys` are empty for a client that may not see them."""

    txid: bytes
    shard: int
    kind: str
    keys: list[bytes]
    age_ms: int
    voters: list[int]  # all shards of the transaction, if this one has voted yes
    client: ClientStatus | None  # leader only, if it has granted or renewed an explicit lock


class ShardKvStatus(RoleStatus, total=False):
    """The shardkv role's part of the reply."""

    level_waits_for: str | None  # why the group can't raise its cluster version yet
    load: list[tuple[int, int, int]]  # (served shard, reads, writes); see `Shard`
    migrations: list[MoveStatus]
    outgoing: list[tuple[int, int]]  # (shard that is to leave, its estimated bytes); leader only
    prepared: int
    in_doubt: list[tuple[int, int]]  # (coordinators' gid, number of transactions)
    locks: list[LockStatus]
    explicit_locks: int
    waiting_for_locks: int
    retention: list[tuple[int, int]]  # (checksum of retention rules, served shards with exactly these)


class TransactionStatus(TypedDict):
    """An open transaction at the coordinators. `txid` is empty for a client that may not see it."""

    txid: bytes
    state: str
    shards: list[int]
    age_ms: int
    client: ClientStatus | None  # only at the leader that has received the commit


class CoordinatorStatus(RoleStatus, total=False):
    """The coordinator role's part of the reply."""

    level_waits_for: str | None  # as in ShardKvStatus
    transactions: list[TransactionStatus]
    open: int
    logged_commits: int  # the open transactions that began below cluster version 2
    in_progress: int


# ---- the replies


class AuthStatus(TypedDict):
    """The authentication state. `table` is the version of the user table, and `keys` are cluster key fingerprints."""

    mode: str
    table: int
    ready: bool
    keys: list[str]


class ExposureStatus(TypedDict):
    """How a daemon faces the network."""

    listeners: list[str]  # those beyond loopback; for a node's daemon, the node's
    open: bool  # whether they serve clients that have neither a certificate nor a login
    unsafe: str  # what stops the daemon from cluster version 6 on; empty if nothing
    without_auth: str  # what would stop it unless authentication is on


class HealthReply(TypedDict):
    """The fields that HEALTH shows to every client. A client with the monitor permission gets a whole `StatusReply`."""

    role: str
    gid: int
    replica: int
    state: str  # the Raft role, or "unformed"
    leader: int | None  # a replica ID
    admission: NotRequired[str | None]  # why an unformed replica hasn't been admitted
    not_ready: list[tuple[str, str]]  # (readiness check, problem)
    level: int  # the cluster version
    auth: AuthStatus
    unix_ms: NotRequired[int]  # the daemon's wall clock; 0.6.0 doesn't report it


class StatusReply(HealthReply, RaftStatus, ControllerStatus, ShardKvStatus, CoordinatorStatus):
    """A daemon's reply to STATUS."""

    term: int
    waits_for: NotRequired[list[int]]  # the replica IDs that an unformed replica hasn't heard from
    address: str
    redis: str | None  # the Redis gateway's address
    zone: str | None  # the daemon's --zone
    exposure: NotRequired[ExposureStatus]  # 0.6.0 doesn't report it
    node_directory: NotRequired[str]  # only if a node runs the daemon: the name of its directory
    version: str
    code: str  # whether the daemon is compiled or interpreted
    halt: int  # the number of the write barrier
    levels: list[str]  # the first release of each supported cluster version
    pid: int
    uptime_s: float
    cluster_id: str
    store_id: str
    members: dict[str, str | None]  # addresses by replica ID
    foreign: str | None  # a warning that daemons of another cluster connect here
    doubles: list[str]  # a warning for each replica that two processes claim to be
    damaged: str | None  # the damaged file
    checked_bytes: int  # read by integrity checks
    election_timeout_ms: int
    takes_redis: NotRequired[bool]  # whether other nodes may forward their Redis clients here
    free_bytes: NotRequired[int]  # on the data directory's file system
    certificate_expiry: NotRequired[tuple[int, str]]  # (Unix time, which certificate); only with TLS
