"""The commands with which shard groups and coordinators copy the controllers' state into their own logs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, NamedTuple

from msgspec import Meta

from raftkv.machines.commands.base import Command
from raftkv.protocol.fields import Number
from raftkv.protocol.users import Mode

ModeNumber = Annotated[int, Meta(ge=int(Mode.OFF), le=int(Mode.ON))]


class AdvanceClusterTime(Command, tag=33):
    """Advance the group's lower bound of the controllers' clock, and drop what has become too old."""

    label = "map_time"

    cluster_time_ms: Number


class StoreAddresses(Command, tag=46):
    """Replace the stored addresses of the controllers, and of the groups that have moved, by gid."""

    label = "located"
    since = 1

    controllers: list[str]
    groups: list[tuple[int, list[str]]]


class UserRow(NamedTuple):
    """A user's name, and the fields of its `protocol.users.User`."""

    name: str
    credentials: list[bytes]
    grants: Mapping[bytes, int]
    num: Number


class UpdateUsers(Command, tag=61):
    """Bring a copy of the user table from number `base_num` to `num`; `machines/users.py` describes the table.

    `rows` are those that have changed. If users were removed, `names` lists all others.
    """

    label = "users"
    since = 2

    base_num: Number
    num: Number
    mode: ModeNumber
    revoked_num: Number
    rows: list[UserRow]
    names: list[str] | None
