"""What the planner returns: changes of the table, requests to groups, and what it is waiting for."""

from __future__ import annotations

from typing import NamedTuple

from raftkv.protocol.node_records import Change, GroupId, PermitChange
from raftkv.protocol.requests.cluster import ChangeMembers


class MembersRequest(NamedTuple):
    """A MEMBERS request for the group's leader, which is at `leader`. Repeating it is harmless."""

    group: GroupId
    leader: str
    body: ChangeMembers


class Transfer(NamedTuple):
    """Asks the group's leader, which is at `leader`, to transfer leadership to this replica ID."""

    group: GroupId
    leader: str
    replica: int


class Transfers(NamedTuple):
    """Transfers that improve the balance only together. There are none if the leaders are balanced."""

    transfers: tuple[Transfer, ...]
    reason: str = ""


class Handover(NamedTuple):
    """Asks a leader that no node reports on to transfer leadership to the `follower`, which relays the request."""

    group: GroupId
    follower: str
    replica: int


class Wait(NamedTuple):
    """One line for operators. It must change only with progress, because commands that wait time out without that."""

    text: str


Step = Change | PermitChange | MembersRequest | Transfers | Handover | Wait


class Plan(NamedTuple):
    """`change` is the most urgent one. It must be applied, and the rest planned again, before any other."""

    change: Change | PermitChange | None = None
    requests: tuple[MembersRequest, ...] = ()
    transfers: Transfers | None = None
    waits: tuple[str, ...] = ()
    handovers: tuple[Handover, ...] = ()
