"""Rules by which two releases run side by side, each with a way to switch it off in the real daemons."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from raftkv.daemons.replica.applying import Applier
from raftkv.daemons.replica.floor import Floor
from raftkv.daemons.replica.peers.identity import IdentityCheck
from raftkv.daemons.replica.replica import Replica
from raftkv.machines.commands.base import Command, Invalid
from raftkv.machines.results import Result
from raftkv.machines.versioned import UnknownCommand, Versioned
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.raft.cluster_version import ClusterVersion
from raftkv.sim.scenario import load
from tests.sim.ablations import Ablation

RELEASES = replace(load("releases"), served_within_s=0)
FLOOR = load("floor").with_seconds(8)


def cluster_version_checked_at_apply_only(patch: pytest.MonkeyPatch) -> None:
    """What the group's cluster version doesn't have gets into the log, where those that know it pass over it."""

    def set_cluster_version(self: Applier) -> None:
        self._machine.set_cluster_version(self._store.cluster_version.number)

    patch.setattr(Applier, "_set_cluster_version", set_cluster_version)


def cluster_version_as_a_command(patch: pytest.MonkeyPatch) -> None:
    """A daemon skips a `CLUSTER_VERSION` entry that it doesn't know, and the unknown commands that follow.

    Nothing keeps it out then: the directory looks like one of its own, and hellos say nothing of cluster versions.
    """
    raise_cluster_version, refuse_logged = Applier._raise_cluster_version, Versioned._refuse_logged

    def known_or_passed_over(self: Applier, cluster_version: ClusterVersion) -> ClusterVersion | None:
        return (
            raise_cluster_version(self, cluster_version)
            if cluster_version.number <= self._store.release.highest
            else None
        )

    def never_stop(self: Versioned, command: Command, shards: int) -> Result | None:
        try:
            return refuse_logged(self, command, shards)
        except UnknownCommand:
            assert isinstance(command, Invalid)
            return command.refusal

    def nothing(*_: Any) -> None:
        """No rule."""

    patch.setattr(Applier, "_raise_cluster_version", known_or_passed_over)
    patch.setattr(Replica, "_cluster_version_appended", nothing)
    patch.setattr(IdentityCheck, "_check_cluster_version", nothing)
    patch.setattr(Versioned, "_refuse_logged", never_stop)


def role_serves_below_the_floor(patch: pytest.MonkeyPatch) -> None:
    def is_reached(self: Floor) -> bool:
        return self._store.cluster_version.number >= PRESENT.lowest

    patch.setattr(Floor, "is_reached", property(is_reached))


def floor_is_left_to_the_operator(patch: pytest.MonkeyPatch) -> None:
    role_changed = Floor.role_changed

    def only_in_new_groups(self: Floor, role: str) -> None:
        role_changed(self, "follower" if self._store.cluster_version.number else role)

    patch.setattr(Floor, "role_changed", only_in_new_groups)


CLUSTER_VERSION_ABLATIONS = {
    "role serves below the floor": Ablation(role_serves_below_the_floor, FLOOR, ("RoleWaitsForFloor",)),
    "floor left to the operator": Ablation(floor_is_left_to_the_operator, FLOOR, ("NotWell",)),
    "cluster version checked only at apply": Ablation(
        cluster_version_checked_at_apply_only, RELEASES, ("UnexpectedExit",), 10
    ),
    "cluster version raised by a command that old releases skip": Ablation(
        cluster_version_as_a_command, RELEASES, ("UnknownRowFormat", "ReplicasEqual", "not linearizable"), 20
    ),
}
