"""Read-only upgrade check: which release each daemon runs, and whether the cluster version can be raised.

Groups that have left are not queried: any data they still hold can migrate to a group at any later cluster version.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from raftkv.client.admin.members import Asked, Group, View, groups_of, look
from raftkv.client.admin.status import SEE_NODES
from raftkv.protocol.cluster_versions import GROUND, SECURE_VERSION, too_old
from raftkv.protocol.replies.nodes import by_hazard
from raftkv.raft.cluster_version import ClusterVersion

if TYPE_CHECKING:
    from raftkv.protocol.replies.status import StatusReply

REFUSES = "refuses this client, because it has an old user table or another cluster key"


class DaemonRelease(NamedTuple):
    """What one daemon says of its release. `release` is None if the daemon doesn't answer.

    `replica_name` is how operators write the daemon, such as 1/0 for replica 0 of group 1. `waits_for` is why the group
    that it leads can't go to the controllers' cluster version. `refuses` is set if it runs, but refuses the client.
    `hazard` is what would make it exit at SECURE_VERSION.
    """

    replica_name: str
    address: str
    release: str | None = None
    cluster_version: int = 0
    cluster_versions: tuple[str, ...] = (GROUND.release,)
    waits_for: str | None = None
    refuses: bool = False
    is_managed: bool = False
    hazard: str = ""

    @property
    def group(self) -> str:
        return self.replica_name.rpartition("/")[0]

    def __str__(self) -> str:
        return f"{self.replica_name} at {self.address}"


class Releases(NamedTuple):
    """The releases of all daemons of a cluster, group by group."""

    daemons: list[DaemonRelease]

    @property
    def cluster_version(self) -> int:
        """The cluster version that all daemons have reached. Those that don't answer don't count."""
        return min((daemon.cluster_version for daemon in self.daemons if daemon.release is not None), default=0)

    @property
    def ordered(self) -> int:
        """The cluster version of the controllers, to which all other groups are to go."""
        return max((daemon.cluster_version for daemon in self.daemons if daemon.group == "controller"), default=0)

    @property
    def highest(self) -> ClusterVersion:
        """The highest cluster version that any daemon knows."""
        cluster_versions = max((daemon.cluster_versions for daemon in self.daemons), key=len)
        return ClusterVersion(len(cluster_versions) - 1, cluster_versions[-1])

    def refusals(self, cluster_version: ClusterVersion) -> list[str]:
        """Return why the cluster can't go to this version now: the silent, old and unsafe daemons, and what to do."""
        found = []
        for daemon in self.daemons:
            if daemon.refuses:
                found.append(f"{daemon} {REFUSES}: check its log")
            elif daemon.release is None:
                found.append(f"{daemon} is silent: {SEE_NODES if daemon.is_managed else 'start it again'}")
            elif len(daemon.cluster_versions) <= cluster_version.number:
                found.append(f"{too_old(str(daemon), daemon.release, cluster_version)}: restart it with that")
        if cluster_version.number >= SECURE_VERSION:
            found += by_hazard((daemon.address, daemon.hazard) for daemon in self.daemons)
        return found

    def silent(self) -> list[DaemonRelease]:
        return [daemon for daemon in self.daemons if daemon.release is None]

    def behind(self, cluster_version: ClusterVersion) -> list[DaemonRelease]:
        """Return the daemons that aren't at this cluster version yet.

        A silent daemon counts only if no other one of its group has the version: otherwise it follows when it is back.
        """
        there = {daemon.group for daemon in self.daemons if daemon.cluster_version >= cluster_version.number}
        return [
            daemon
            for daemon in self.daemons
            if (
                daemon.group not in there if daemon.release is None else daemon.cluster_version < cluster_version.number
            )
        ]


async def releases(client: Asked, controllers: Sequence[str], polls: int = 1) -> Releases:
    """Ask every daemon of the cluster for its release; a silent one up to `polls` times.

    Raise RaftKVError if refused, or if no controller answers.
    """
    found = await asyncio.gather(*(_of_group(client, group, polls) for group in await groups_of(client, controllers)))
    return Releases([daemon for group in found for daemon in group])


async def _of_group(client: Asked, group: Group, polls: int) -> list[DaemonRelease]:
    """Ask the members of a group. If nobody answers, nobody says who is who."""
    view = await look(client, group.addresses, polls)
    if view.members is None:
        return [DaemonRelease(f"{group.name}/?", address) for address in group.addresses]
    return [
        _release(f"{group.name}/{member.replica_id}", member.address, view.answer_of(member), view)
        for member in sorted(view.members.members)
    ]


def _release(replica_name: str, address: str, answer: StatusReply | None, view: View) -> DaemonRelease:
    if answer is None:
        return DaemonRelease(replica_name, address, refuses=address in view.refusals, is_managed=view.is_managed)
    cluster_versions = tuple(map(str, answer["levels"]))
    waits_for = answer.get("level_waits_for")
    hazard = answer["exposure"]["unsafe"] if "exposure" in answer else ""
    return DaemonRelease(
        replica_name, address, str(answer["version"]), int(answer["level"]), cluster_versions, waits_for, hazard=hazard
    )
