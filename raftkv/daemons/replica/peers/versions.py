"""Whether all members of the group support a cluster version (`level` in hellos, output and JSON).

A leader asks this before it raises the version. This module only reads what the other components have recorded.
"""

from __future__ import annotations

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.replica.peers.directory import Directory
from raftkv.daemons.replica.peers.transport import Transport
from raftkv.protocol.levels import NODES_LEVEL, too_old
from raftkv.raft.level import Level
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

    @property
    def current(self) -> Level:
        """The group's cluster version, which determines the commands and formats that its replicas may use."""
        return self._store.level

    def known_by_all(self) -> int | None:
        """Return the highest cluster version that every member supports; None until each has sent a hello."""
        others, hellos = self._other_members(), self._directory.hellos
        if not all(member in hellos for member in others):
            return None
        return min([self._store.release.highest, *(hellos[member].highest for member in others)])

    def supports(self, peer: int, version: int) -> bool:
        hello = self._directory.hellos.get(peer)
        return hello is not None and hello.highest >= version

    def lagging(self, version: Level) -> str | None:
        """Return a message that names a member that is silent or doesn't support `version`; None if there is none."""
        if self._options.supervision is not None and self.current.number < NODES_LEVEL:
            # A new group is placed only on nodes that support the cluster's version. If it waited for a member that
            # it has lost, it could never replace that member.
            return None
        directory = self._directory
        assert directory.replica is not None
        now_ms = directory.replica.now_ms()
        progress = directory.replica.raft.peer_progress()
        heard_ms = {peer: last_heard_ms for peer, (_, _, _, last_heard_ms) in progress.items()}
        for peer in self._other_members():
            name = self._options.place(directory.replica_id_of(peer))
            who = f"{name} at {directory.address_of(peer)}"
            if peer not in self._transport.up or peer not in heard_ms or now_ms - heard_ms[peer] > SILENT_MS:
                return f"{who} is silent: start it again, or remove it if its disk is lost (`raftkv-ctl remove {name}`)"
            hello = directory.hellos[peer]
            if hello.highest < version.number:
                return too_old(who, hello.release, version)
        return None

    def _other_members(self) -> list[int]:
        directory = self._directory
        assert directory.replica is not None
        return [member for member in directory.replica.raft.membership.members if member != directory.own_number]
