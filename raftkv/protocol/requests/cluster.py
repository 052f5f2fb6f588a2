"""Requests for the shard map, a daemon's status and the user table, and operators' requests that aren't commands."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from raftkv.protocol.fields import Gid, Number, Positive
from raftkv.protocol.limits import CONFIG_WAIT_MS_MAX, ID_BYTES, NUMBER_MAX, REPLICA_MAX
from raftkv.protocol.member_messages import MemberOp
from raftkv.protocol.messages import Verb
from raftkv.protocol.requests.base import Request
from raftkv.protocol.users import ADMIN, ANYONE, MONITOR, USER

OptionalNumber = Annotated[int, Meta(ge=-1, le=NUMBER_MAX)]
"""A number, or -1 for none."""


Locations = list[tuple[Gid, tuple[str, ...]]]
"""The addresses of groups in the reply to `GetConfig`."""


class GetConfig(Request):
    """Ask a controller for configuration `num`, or for the latest if that is -1. Reply: a `ConfigReply`.

    The controller waits up to `wait_ms` for a configuration above `wait_after`, unless that is -1. If `map_digest`
    names the map that the caller has, the latest one may come as a delta (`daemons/controller/map_deltas.py`).
    """

    verb = Verb.CONFIG
    label = "query"
    permission = USER

    num: OptionalNumber
    wait_after: OptionalNumber
    wait_ms: Number
    map_digest: Annotated[bytes, Meta(max_length=ID_BYTES)] = b""

    def validate(self) -> None:
        self.wait_ms = min(self.wait_ms, CONFIG_WAIT_MS_MAX)


LATEST_CONFIG: Final = GetConfig(num=-1, wait_after=-1, wait_ms=0)


class GetStatus(Request):
    """Reply: a `StatusReply`."""

    verb = Verb.STATUS
    label = "status"
    permission = MONITOR
    is_filtered = True


class GetHealth(Request, forbid_unknown_fields=False):
    """Reply: a `StatusReply`, or without `monitor` only its public part, plus a controller's `members`."""

    verb = Verb.HEALTH
    label = "health"
    permission = ANYONE
    is_filtered = True


# ---- administration


class AdminRequest(Request):
    permission = ADMIN
    is_audited = True


class Transfer(AdminRequest):
    """Transfer the leadership to the replica with ID `target`, or to any if that is -1."""

    verb = Verb.TRANSFER

    target: Annotated[int, Meta(ge=-1, le=REPLICA_MAX)]

    def audit(self) -> dict[str, object]:
        return {"replica": self.target}


class Upgrade(AdminRequest):
    """Raise the controllers' cluster version. The groups follow."""

    verb = Verb.LEVEL

    cluster_version: Number

    def audit(self) -> dict[str, object]:
        return {"level": self.cluster_version}


class CloseShards(AdminRequest):
    """Have a group log `StopServing`, a step of a last leave. Reply: [0, leave_num]."""

    verb = Verb.DRAIN
    label = "stop_serving"

    leave_num: Positive
    config_num: Positive


class ChangeMembers(AdminRequest):
    """Change a group's membership. `replica_id` is the 2 in 1/2.

    `address` is the new daemon's, and defaults to that of the member being replaced. `seen` is the log index of the
    membership that the operator last saw. If that has changed, the request is refused unless it is already complete or
    in progress. A group that nodes run needs a `store` ID: it admits only that store, or cancels only its admission.

    Reply, once the change's first entry is committed: [the member ID of the store that is joining or has left or -1,
    whether nothing was left to do].
    """

    verb = Verb.MEMBERS

    replica_id: Annotated[int, Meta(ge=0, le=REPLICA_MAX)]
    address: str | None
    seen: OptionalNumber
    store: bytes = b""

    def audit(self) -> dict[str, object]:
        return {"replica": self.replica_id, "at": self.address}


class ReplaceReplica(ChangeMembers, tag=int(MemberOp.REPLACE)):
    """Replace the member with the daemon that waits at `address` with an empty data directory."""


class AddReplica(ChangeMembers, tag=int(MemberOp.ADD)):
    pass


class RemoveReplica(ChangeMembers, tag=int(MemberOp.REMOVE)):
    """If the member is being replaced, this cancels the replacement and keeps the old member."""


# ---- the user table


class UsersRequest(Request):
    verb = Verb.USERS


class ListUsers(UsersRequest, tag=1):
    """Reply: [num, mode, [[name, number of secrets, certificate, grants] …]]."""

    label = "users"
    permission = ADMIN


class FetchUsers(UsersRequest, tag=2):
    """Reply: the fields of the `UpdateUsers` command that brings a table at number `since` up to date."""

    since: Number


class Forwards(UsersRequest, tag=3):
    """The sender now checks the users that it acts for against table `users_num`. There is no reply."""

    label = "forward"

    users_num: Number
