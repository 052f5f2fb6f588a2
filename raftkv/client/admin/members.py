"""Read-only view of group membership, built from the replicas' status. `Controllers.change_members` changes it.

Raft identifies a replica by the member ID (`number`) of its data directory. Operators use the replica ID (the 2 in
1/2). During a replacement, the old and new members have the same replica ID.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, Protocol

from raftkv.client.admin.status import (
    STATUS_TIMEOUT_S,
    UNFORMED,
    Poller,
    StatusSource,
    is_managed,
    leader_address,
    leader_of,
    responding,
)
from raftkv.machines.shard_map import ShardMap
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.node_records import COORDINATOR, GroupId

if TYPE_CHECKING:
    from raftkv.protocol.replies.status import StatusReply

POLLS_MAX = 4
"""How often a command polls a silent replica before it fails because of it. A poll waits only a second for a new
connection, and a stall of either machine can take longer."""
POLL_PAUSE_S = 0.25
"""Without a pause, a poll could share the previous poll's connection attempt, which is about to time out."""


class Asked(StatusSource, Protocol):
    """The part of `Controllers` that is used here."""

    async def query(self, num: int | None = None) -> ShardMap: ...
    async def coordinators(self) -> Mapping[int, Sequence[str]]: ...


class MemberChange(NamedTuple):
    """The leader's reply to a membership change.

    `number` is the member ID of the replica that is joining or has left, or -1 if there is none. `is_over` means that
    nothing was left to do.
    """

    number: int
    is_over: bool


class Member(NamedTuple):
    """One replica of a group. One without a vote is still copying the data."""

    replica_id: int
    number: int
    address: str
    votes: bool = True


class Plan(NamedTuple):
    """A change of members that is in progress: the numbers of the replica that joins, and of the one that leaves or -1.

    `waits_for` is a text for people; empty if the plan goes on, or if the answer isn't the leader's.
    """

    joins: int
    leaves: int
    waits_for: str


@dataclass(frozen=True, slots=True)
class Members:
    """The members of a group as one replica knows them.

    `index` is the index of this membership in the group's log: a later membership has a higher one. It is -1 if the
    replica belongs to no group yet. `waiting` has the replica ID and address of each daemon with an empty directory
    that waits to be admitted.
    """

    members: tuple[Member, ...]
    index: int = -1
    plan: Plan | None = None
    waiting: tuple[tuple[int, str], ...] = ()

    def at(self, replica_id: int) -> tuple[Member, ...]:
        """Return the members with this replica ID. While one replaces another, the older one comes first."""
        return tuple(
            sorted((each for each in self.members if each.replica_id == replica_id), key=lambda each: each.number)
        )

    def numbered(self, number: int) -> Member | None:
        return next((member for member in self.members if member.number == number), None)

    @property
    def voters(self) -> int:
        return sum(member.votes for member in self.members)

    @property
    def quorum(self) -> int:
        return self.voters // 2 + 1


class Group(NamedTuple):
    """A Raft group. `name` is what operators call it: 1, controller, coordinator or coordinator-2."""

    name: str
    role: str
    gid: int
    addresses: tuple[str, ...]

    def __str__(self) -> str:
        return GroupId(self.role, self.gid).title


def coordinator_groups(coordinators: Mapping[int, Sequence[str]]) -> list[Group]:
    """Return the groups with these addresses, by gid."""
    return [
        Group(GroupId(COORDINATOR, gid).label, COORDINATOR, gid, tuple(addresses))
        for gid, addresses in sorted(coordinators.items())
    ]


class View(NamedTuple):
    """What the replicas of a group have answered, by the addresses at which they were asked.

    `refusals` has the errors of the replicas that run, but refuse the client.
    """

    answers: Mapping[str, StatusReply]
    refusals: Mapping[str, RaftKVError] = {}

    @property
    def leader_address(self) -> str | None:
        return leader_address(self.answers)

    @property
    def leader(self) -> StatusReply | None:
        return leader_of(self.answers)

    @property
    def is_managed(self) -> bool:
        """Whether nodes run this group. False if no replica has responded."""
        return is_managed(self.answers)

    @property
    def members(self) -> Members | None:
        """The members as the leader knows them, or else the replica with the newest membership.

        None if nobody has answered.
        """
        if self.leader is not None:
            return members_of(self.leader)
        return max(map(members_of, self.answers.values()), key=lambda members: members.index, default=None)

    @property
    def waiting(self) -> dict[str, int]:
        """The replica ID of each daemon with an empty directory that waits to be admitted, by its address.

        It may have reached only some of the replicas. One that is being admitted already is left out, and one that is
        `mistaken`.
        """
        members = self.members
        if members is None or members.index < 0:
            return {}
        found = {
            address: replica_id
            for answer in self.answers.values()
            for replica_id, address in members_of(answer).waiting
        }
        for address, answer in self.answers.items():
            if answer["state"] == UNFORMED and answer.get("admission"):
                found.setdefault(address, int(answer["replica"]))
        joins = None if members.plan is None else members.numbered(members.plan.joins)
        taken = {*self.mistaken, *([] if joins is None else [joins.address])}
        return {address: replica_id for address, replica_id in found.items() if address not in taken}

    @property
    def mistaken(self) -> list[str]:
        """The addresses at which members answer, and where daemons with empty directories say that they wait."""
        said = {address for answer in self.answers.values() for _, address in members_of(answer).waiting}
        return sorted(at for at, answer in self.answers.items() if at in said and answer["state"] != UNFORMED)

    @property
    def living(self) -> list[Member]:
        """The members with a vote that answer."""
        members = () if self.members is None else self.members.members
        return [member for member in members if member.votes and self.answer_of(member) is not None]

    @property
    def is_complete(self) -> bool:
        """Whether every member has responded, or has refused the client."""
        members = self.members
        return members is not None and all(
            self.answer_of(member) is not None or member.address in self.refusals for member in members.members
        )

    def answer_of(self, member: Member) -> StatusReply | None:
        """Return the answer of a member; None if it is silent.

        The member may have been asked at another address than the one in the log, such as a name of its host. A daemon
        with an empty directory isn't the member that it waits to replace.
        """
        members = self.members
        assert members is not None
        bootstrapped = {
            asked: answer for asked, answer in self.answers.items() if members.index < 0 or answer["state"] != UNFORMED
        }
        for asked, answer in bootstrapped.items():
            if member.address in (asked, answer["address"]):
                return answer
        if len(members.at(member.replica_id)) > 1:
            return None
        return next((answer for answer in bootstrapped.values() if answer["replica"] == member.replica_id), None)


def members_of(answer: StatusReply) -> Members:
    """Return the members of a group as the status of one of its replicas tells them."""
    said = answer.get("membership")
    if said is None:  # an unformed replica knows only the peers with which it was started
        named = sorted((int(replica_id), str(address)) for replica_id, address in answer["members"].items())
        return Members(tuple(Member(replica_id, replica_id, address) for replica_id, address in named))
    plan = said["plan"]
    return Members(
        tuple(
            Member(int(each["place"]), int(each["number"]), str(each["address"]), bool(each["votes"]))
            for each in said["members"]
        ),
        int(said["index"]),
        None if plan is None else Plan(int(plan["joins"]), int(plan["leaves"]), str(plan.get("waits_for") or "")),
        tuple((int(each["place"]), str(each["address"])) for each in said["waiting"]),
    )


async def groups_of(client: Asked, controllers: Sequence[str]) -> list[Group]:
    """Return all groups of the cluster: the controllers, the groups of the map, and the coordinators.

    Raise RaftKVError if no controller answers.
    """
    latest = await client.query()
    groups = [Group("controller", "controller", 0, tuple(controllers))]
    groups += [Group(str(gid), "shardkv", gid, tuple(latest.groups[gid])) for gid in sorted(latest.groups)]
    return groups + coordinator_groups(await client.coordinators())


async def look(client: Asked, addresses: Collection[str], polls: int = 1) -> View:
    """Ask the replicas of a group at these addresses, and those that they name as members.

    While a member is silent, all are asked again, up to `polls` times in total.

    Raise NotAuthenticated or Denied if a replica refuses the client and no leader answers. If the leader does, that
    replica has an old user table or another cluster key, and is listed in `refusals`.
    """
    view = await _look_once(client, addresses)
    for _ in range(polls - 1):
        if view.is_complete:
            break
        await asyncio.sleep(POLL_PAUSE_S)
        view = await _look_once(client, addresses)
    return view


async def _look_once(client: Asked, addresses: Collection[str]) -> View:
    poller = Poller(client.status_of, STATUS_TIMEOUT_S)
    polled = await poller.poll_group(client, addresses)
    answers = responding(polled)
    asked = {*polled, *(answer["address"] for answer in answers.values())}
    named = dict.fromkeys(member.address for answer in answers.values() for member in members_of(answer).members)
    answers |= responding(await poller.poll(address for address in named if address not in asked))
    view = View(answers, poller.refusals)
    if view.leader is None:
        poller.raise_refusal()
    return view
