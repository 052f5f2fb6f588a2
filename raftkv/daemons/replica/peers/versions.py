"""Whether all members of the group support a cluster version (`level` in output and JSON).

A leader asks this before it raises the version. This module only reads what the other components have recorded.
"""

from __future__ import annotations

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.replica.peers.directory import Directory
from raftkv.daemons.replica.peers.transport import Transport
from raftkv.protocol.cluster_versions import below_floor, too_old
from raftkv.protocol.errors import WrongPeer
from raftkv.protocol.messages import Hello
from raftkv.raft.cluster_version import ClusterVersion
from raftkv.storage.store import Store

SILENT_MS = 2_000
"""A replica that its leader hasn't heard from for this time counts as silent. The cluster version can't be raised then:
the replica may come back with an old release."""


class Versions:
    """The cluster versions that the members support, according to their hellos."""

    def __init__(self, options: DaemonOptions, store: Store, directory: Directory, transport: Transport) -> None:
        self._options = options
        self._store = store
        self._directory = directory
        self._transport = transport
        self.role_obstacle: str | None = None
        """Why this leader's role keeps the group below the floor; set by `Floor`."""

    def check_daemon(self, hello: Hello) -> None:
        """Raise WrongPeer if a daemon of another group doesn't support the floor, or this group's version."""
        store = self._store
        if hello.highest < store.release.lowest:
            raise WrongPeer(below_floor(str(hello), hello.release, store.release))
        if hello.highest < store.cluster_version.number:
            raise WrongPeer(too_old(str(hello), hello.release, store.cluster_version))

    def known_by_all(self) -> int | None:
        """Return the highest cluster version that every member supports; None until each has sent a hello."""
        others, hellos = self._other_members(), self._directory.hellos
        if not all(member in hellos for member in others):
            return None
        return min([self._store.release.highest, *(hellos[member].highest for member in others)])

    def lagging(self, version: ClusterVersion) -> str | None:
        """Return a message that names a member that is silent or doesn't support `version`; None if there is none."""
        directory = self._directory
        for peer in self._other_members():
            if self.is_silent(peer):
                name = self._options.replica_name(directory.replica_id_of(peer))
                advice = f"start it again, or remove it if its disk is lost (`raftkv-ctl remove {name}`)"
                return f"{self._describe(peer)} is silent: {advice}"
            hello = directory.hellos[peer]
            if hello.highest < version.number:
                return too_old(self._describe(peer), hello.release, version)
        return None

    def is_silent(self, peer: int) -> bool:
        """Whether this leader hasn't heard from a member lately."""
        replica = self._directory.replica
        assert replica is not None
        progress = replica.raft.peer_progress()
        if peer not in self._transport.up or peer not in progress:
            return True
        _, _, _, last_heard_ms = progress[peer]
        return replica.now_ms() - last_heard_ms > SILENT_MS

    def earlier_voters(self) -> list[int]:
        """Return the voters of the release that introduced the floor's version. They can serve below the floor."""
        replica, hellos, release = self._directory.replica, self._directory.hellos, self._store.release
        voters = () if replica is None else replica.raft.membership.voters
        return [each for each in voters if each in hellos and hellos[each].highest == release.lowest < release.highest]

    def floor_obstacle(self) -> str | None:
        """Return what the operator must do before this replica can reach the floor; None if it needs no help."""
        release = self._store.release
        floor = release.floor
        if self._store.identity.cluster_version.number >= floor.number:  # the entry is in the log, if not applied yet
            return None
        if self._directory.too_old:
            return self._directory.too_old[min(self._directory.too_old)]
        for voter in self.earlier_voters():
            if voter in self._transport.up:
                return (
                    f"the group is below cluster version {floor.number}, and {self._describe(voter)} runs release "
                    f"{floor.release}; run `raftkv-ctl upgrade` with {release.name}, or roll back and run it with "
                    f"{floor.release} first; in an upgraded cluster, restart that replica with {release.name}"
                )
        return self.role_obstacle

    def _describe(self, peer: int) -> str:
        return (
            f"{self._options.replica_name(self._directory.replica_id_of(peer))} at {self._directory.address_of(peer)}"
        )

    def _other_members(self) -> list[int]:
        directory = self._directory
        assert directory.replica is not None
        return [member for member in directory.replica.raft.membership.members if member != directory.own_number]
