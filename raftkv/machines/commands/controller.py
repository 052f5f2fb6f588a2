"""The controllers' commands. `machines/controller/machine.py` and `machines/controller/` execute them.

Fields that come from an operator have loose types, so that `machines/rules.py` can say precisely what is wrong.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from raftkv.machines.commands.base import CONTROLLERS_SHARD, Command, SessionCommand
from raftkv.machines.commands.maintenance import FloorMs
from raftkv.machines.commands.replicated import ModeNumber
from raftkv.protocol.fields import Gid, Id, Number, Positive, ShardNumber
from raftkv.protocol.limits import CREDENTIALS_MAX, GRANTS_MAX, SHARDS_MAX
from raftkv.protocol.replies.trails import NONCE_BYTES, Coverage
from raftkv.protocol.users import ADMIN, BACKUP, CERTIFICATE, Mode, name_problem, names_of

MARK_BYTES_MAX: Final = 16_384


class ControlCommand(SessionCommand):
    """A command that is sent in a CONTROL request."""

    shard: Annotated[int, Meta(ge=CONTROLLERS_SHARD, le=CONTROLLERS_SHARD)]


class AdminCommand(ControlCommand):
    permission = ADMIN
    is_audited = True


# ---- from the controllers' own leader


class InitCluster(Command, tag=64):
    """Bootstrap the cluster: store its ID, and create configuration 0."""

    label = "init"

    cluster_id: Id
    shards: Annotated[int, Meta(ge=1, le=SHARDS_MAX)]


class InitClosedCluster(InitCluster, tag=96):
    """Bootstrap the cluster with authentication on. Until there are users, only the cluster key gives access."""

    label = "init_closed"
    since = 2


class UpdateNodeTable(Command, tag=103):
    """Apply an encoded `node_records.Change`, unless the node table or the shard map has changed since it was made."""

    label = "place"
    since = 3

    revision: int
    config_num: int
    change: bytes


class UpdatePermits(Command, tag=104):
    """Apply an encoded `node_records.PermitChange`, unless the node table has changed since it was made."""

    label = "permit"
    since = 4

    revision: int
    change: bytes


# ---- the shard map


class Join(AdminCommand, tag=65):
    """Add groups, each a gid with its addresses."""

    groups: list[tuple[int, list[str]]]

    def audit(self) -> dict[str, object]:
        return {"groups": self.groups}


class CorrectJoin(Join, tag=105):
    """Replace the addresses of joined groups, which the client found unresponsive in configuration `config_num`.

    `reached` has the gid and the own address of each daemon that responded to the client at the new addresses.
    """

    since = 5

    config_num: int
    reached: list[tuple[int, str]]


class LeaveCommand(AdminCommand):
    gids: list[int]

    def audit(self) -> dict[str, object]:
        return {"groups": self.gids}


class Leave(LeaveCommand, tag=66):
    """Remove groups, provided that another one remains."""


class ForceLeave(LeaveCommand, tag=68):
    """Remove groups. If none remains, discard all shards with their data."""

    label = "give_up"


class Move(AdminCommand, tag=67):
    moved_shard: int
    gid: int

    def audit(self) -> dict[str, object]:
        return {"shard": self.moved_shard, "gid": self.gid}


class BeginLastLeave(LeaveCommand, tag=69):
    """Let all remaining groups leave (`shardkv/last_leave.py`), if `config_num` is the latest configuration."""

    label = "drain"

    config_num: int


class CancelLastLeave(AdminCommand, tag=70):
    label = "lift"

    leave_num: int


class FinishLastLeave(LeaveCommand, tag=71):
    """Remove the groups, which have closed their empty shards."""

    label = "leave_drained"

    leave_num: int


class DeclareLost(AdminCommand, tag=75):
    """Declare groups lost with all their disks.

    For shard groups, the client has determined `shards` and `kept` (`protocol.replies.losses.Loss`) in configuration
    `config_num`.
    """

    label = "lose"
    since = 1

    role: str
    gids: list[Gid]
    config_num: int
    shards: list[ShardNumber]
    kept: list[tuple[ShardNumber, Gid]]

    def audit(self) -> dict[str, object]:
        return {"role": self.role, "groups": self.gids}


# ---- from the leaders of other groups; `role` is "shardkv" or "coordinator"


class RegisterCoordinators(ControlCommand, tag=72):
    """Store the addresses of a coordinator group, until its log has them and it sends `SetGroupAddresses`."""

    label = "register"

    gid: int
    addresses: list[str]


class BootstrapGroup(ControlCommand, tag=73):
    """Record a group's initial members, as (replica ID, store ID) ascending, unless it has other ones."""

    label = "found"
    since = 1

    role: str
    gid: Gid
    stores: list[tuple[Number, Id]]


class SetGroupAddresses(ControlCommand, tag=74):
    """Record a group's members, as (replica ID, address) ascending, in its membership at log index `index`."""

    label = "locate"
    since = 1

    role: str
    gid: Gid
    index: Positive
    members: list[tuple[Number, str]]


# ---- backups and restores (`shardkv/restores.py`); `protocol/replies/restores.py` describes the fields


class RestoreBegin(AdminCommand, tag=76):
    """Freeze the shard map while a backup is restored."""

    since = 1

    backup_id: Id
    floor_ms: FloorMs


class RestoreMark(ControlCommand, tag=77):
    """Record the progress of a restore."""

    permission = ADMIN
    since = 1

    restore: Positive
    mark: Annotated[bytes, Meta(max_length=MARK_BYTES_MAX)]


class RestoreEnd(AdminCommand, tag=78):
    """Complete or cancel a restore."""

    since = 1

    restore: Positive
    is_complete: bool

    def audit(self) -> dict[str, object]:
        return {"is_complete": self.is_complete}


class RestoreStep(ControlCommand, tag=116):
    """Begin the next step of the restore of a continuous backup. The earlier ones are complete, or will be repeated."""

    permission = ADMIN
    since = 6

    restore: Positive
    step: Positive
    floor_ms: FloorMs
    mark: Annotated[bytes, Meta(max_length=MARK_BYTES_MAX)]


class RestoreEndAt(AdminCommand, tag=117):
    """Complete a restore whose `step` all groups have, unless a later one has begun."""

    since = 6

    restore: Positive
    step: Positive


class RecordBackup(AdminCommand, tag=79):
    """Record the cluster time of a complete backup."""

    label = "backed_up"
    permission = BACKUP
    since = 1

    cluster_time_ms: Positive


# ---- the continuous backup (`controller/follower_book.py`)


class ChainChange(AdminCommand):
    """`nonce` is the random part of the next chain's ID."""

    permission = BACKUP
    since = 6

    nonce: Annotated[bytes, Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]


class BeginChain(ChainChange, tag=118):
    """Begin a chain, unless the current one has a live follower and isn't the one that this `replaces`."""

    replaces: Id | None


class EndChain(ChainChange, tag=119):
    """End the continuous backup."""


class RecordCut(ControlCommand, tag=120):
    """Record what the follower of `chain` has stored. Without a `coverage`, only ask whether that chain is current.

    `last` is the number of the last increment at the follower's place.
    """

    permission = BACKUP
    since = 6

    chain: Id
    last: Number
    coverage: Coverage | None


# ---- users; `protocol/users.py` has the permission bits


class UserCommand(AdminCommand):
    since = 2

    name: str

    def audit(self) -> dict[str, object]:
        """Record the name only if it is valid. A secret that was typed in its place is too long for a name."""
        return {"target": self.name if name_problem(self.name) is None else None}


class SetSecret(UserCommand, tag=97):
    """Give a user a credential, and create the user if needed.

    `credential` is the SHA-256 of a secret, or CERTIFICATE. None drops the older of the user's two credentials.
    """

    label = "secret"

    credential: bytes | None
    keeps_old: bool

    def audit(self) -> dict[str, object]:
        new = None if self.credential is None else "certificate" if self.credential == CERTIFICATE else "secret"
        return {**super().audit(), "keeps_old": self.keeps_old, "new": new}


class GrantCommand(UserCommand):
    permissions: int
    prefix: bytes

    def audit(self) -> dict[str, object]:
        return {**super().audit(), "permissions": names_of(self.permissions), "prefix": self.prefix}


class Allow(GrantCommand, tag=98):
    pass


class Deny(GrantCommand, tag=99):
    """Revoke permissions under a prefix, including the grants of longer prefixes."""


class RemoveUser(UserCommand, tag=100):
    pass


class AddUser(UserCommand, tag=101):
    """Create a user from a backup, unless it exists. A grant is a prefix and its permissions."""

    credentials: Annotated[list[bytes], Meta(min_length=1, max_length=CREDENTIALS_MAX)]
    grants: Annotated[list[tuple[bytes, int]], Meta(max_length=GRANTS_MAX)]


class SetAuthMode(AdminCommand, tag=102):
    label = "auth"
    since = 2

    mode: ModeNumber

    def audit(self) -> dict[str, object]:
        return {"mode": Mode(self.mode).name.lower()}
