"""Rules by which members change, each with a way to switch it off in the real daemons."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.daemons import bootstrap as bootstrap
from raftkv.daemons.replica.peers.discovery import Discovery
from raftkv.daemons.replica.peers.identity import IdentityCheck
from raftkv.protocol.errors import ReplicaMustBeReplaced
from raftkv.protocol.messages import Hello
from raftkv.raft.changes import Changes
from raftkv.raft.core import Raft
from raftkv.sim.scenario import load
from tests.sim.ablations import LOG, NOT_LINEARIZABLE, Ablation, scenario

MEMBERS = load("members")


def lost_group_bootstrapped_again(patch: pytest.MonkeyPatch) -> None:
    """Replicas that hear only of empty directories form a group, whether or not there was one."""

    async def always(*_: Any) -> bool:
        return True

    patch.setattr(bootstrap, "may_bootstrap", always)


def copy_admitted(patch: pytest.MonkeyPatch) -> None:
    """Nobody looks whether another process answers for the same store."""

    async def nobody(self: Discovery, address: str) -> Hello | None:
        return None

    patch.setattr(Discovery, "probe", nobody)


def later_member_refused(patch: pytest.MonkeyPatch) -> None:
    """A replica that is behind hears only those whom its own log has as members."""
    number_of = IdentityCheck._number_of

    def only_known(self: IdentityCheck, hello: Hello) -> int:
        number = number_of(self, hello)
        replica = self._directory.replica
        if replica is not None and number not in replica.raft.membership.members:
            raise ReplicaMustBeReplaced("it isn't a member")
        return number

    patch.setattr(IdentityCheck, "_number_of", only_known)


def decided_by_an_old_picture(patch: pytest.MonkeyPatch) -> None:
    """An operator may remove a replica although the group isn't the one any more that the operator has seen."""
    patch.setattr(Raft, "has_members_of", lambda self, index: True)


def changes_overlap(patch: pytest.MonkeyPatch) -> None:
    """A change of members begins though the one before isn't committed, nor an entry of the leader's own term."""
    patch.setattr(Changes, "newest_index", property(lambda self: 0))
    patch.setattr(Changes, "may_change", lambda self: True)


MEMBER_ABLATIONS = {
    "lost group bootstrapped again": Ablation(
        lost_group_bootstrapped_again,
        scenario("unmounted", {"unmounted_group": 10, "kill": 2}),
        ("DurableTermNeverFalls", "DurableVoteNeverChanges", "DurableEntriesStay", *LOG, *NOT_LINEARIZABLE),
        10,
    ),
    "copied data directory accepted": Ablation(
        copy_admitted,
        scenario("copies", {"copied_disk": 10, "transfer": 6}),
        ("ElectionSafety", "UnexpectedException", "UnexpectedExit", "NotWell", *LOG, *NOT_LINEARIZABLE),
        20,
    ),
    "messages from a newly admitted member ignored": Ablation(
        later_member_refused,
        scenario("admissions", {"new_machine": 8, "kill": 10, "isolate": 6, "transfer": 3}, virtual_seconds=20),
        ("NotWell", "UnexpectedExit"),
        80,
    ),
    "membership change based on a stale member list": Ablation(
        decided_by_an_old_picture, MEMBERS, ("EnoughMembers",), 20
    ),
    "concurrent membership changes allowed": Ablation(
        changes_overlap,
        scenario(
            "two operators",
            {"come_and_go": 10, "new_machine": 5, "kill_leader": 5, "isolate_leader": 6, "split": 4},
            virtual_seconds=20,
        ),
        (*LOG, "ElectionSafety", "MembershipInForce", "NotWell"),
        40,
    ),
}
