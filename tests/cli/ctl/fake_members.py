"""Fake controllers and a group whose membership changes as it is polled."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from raftkv.client.admin.members import MemberChange
from raftkv.machines.shard_map import ShardMap
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.member_messages import MemberOp
from tests.cli.ctl.statuses import answer, healthy
from tests.cli.fakes import FakeControllers

NEXT = 65536


def member(replica_id: int, number: int, address: str, *, votes: bool = True) -> dict[str, Any]:
    return {"place": replica_id, "number": number, "address": address, "votes": votes}


@dataclass
class World(FakeControllers):
    """Controllers and group 1, whose members are in its leader's status. Each poll of it runs one of the `steps`."""

    members: list[dict[str, Any]] = field(default_factory=lambda: [member(n, n, f"g1:{n + 1}") for n in range(3)])
    waiting: list[dict[str, Any]] = field(default_factory=list)
    plan: dict[str, Any] | None = None
    index: int = 5
    leads: int = 0
    steps: list[Callable[[], None]] = field(default_factory=list)
    refusal: RaftKVError | None = None

    def __post_init__(self) -> None:
        self.shard_map = ShardMap(1, (1,) * 10, {1: ("g1:1", "g1:2", "g1:3")})
        self.statuses = dict(healthy().statuses)
        self.show()

    def show(self) -> None:
        """Update the status of every responding daemon of group 1."""
        said = {"index": self.index, "members": self.members, "plan": self.plan, "waiting": self.waiting}
        for address, old in self.statuses.items():
            if old["gid"] == 1 and old["state"] != "unformed":
                state = "leader" if old["replica"] == self.leads else "follower"
                shown = answer(1, old["replica"], state, commit=self.index, applied=self.index)
                self.statuses[address] = {**shown, "address": address, "membership": said}

    def change(self, **changes: Any) -> None:
        """The group logs another membership."""
        self.index += 1
        for name, value in changes.items():
            setattr(self, name, value)
        self.show()

    def waits(self, replica_id: int, address: str) -> None:
        """Start a daemon with an empty directory."""
        self.statuses[address] = {
            **answer(1, replica_id, "unformed"),
            "address": address,
            "members": {},
            "waits_for": [],
            "admission": "`raftkv-ctl replace` admits it",
        }
        self.waiting = [{"place": replica_id, "address": address}]
        self.show()

    async def status_of(self, address: str) -> Any:
        if address == "g1:1" and self.steps:
            self.steps.pop(0)()
        return await super().status_of(address)

    async def change_members(
        self, role: str, gid: int, op: MemberOp, replica_id: int, address: str | None = None, *, seen: int = -1
    ) -> MemberChange:
        self._call(op.name.lower(), (role, gid, replica_id, address, seen))
        if self.refusal is not None:
            raise self.refusal
        there = [each for each in self.members if each["place"] == replica_id]
        if op is MemberOp.REMOVE:
            if not there:
                return MemberChange(-1, True)
            self.change(members=[each for each in self.members if each is not there[-1]], plan=None)
            return MemberChange(there[-1]["number"], False)
        joining = member(replica_id, NEXT, address or there[0]["address"], votes=False)
        old = there[0]["number"] if there else -1
        plan = {"joins": NEXT, "leaves": old, "waits_for": "the new replica copies the data"}
        self.change(members=[*self.members, joining], plan=plan, waiting=[])
        voting = {**joining, "votes": True}
        rest = [each for each in self.members if each["number"] not in (old, NEXT)]
        self.steps = [
            lambda: None,
            lambda: self.change(members=[*self.members[:-1], voting]),
            lambda: self.change(members=[*rest, voting], plan=None),
        ]
        return MemberChange(NEXT, False)
