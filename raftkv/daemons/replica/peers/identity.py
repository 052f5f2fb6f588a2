"""Checks a peer's handshake against this replica's identity and, after bootstrap, against the members' store IDs.

Only a *committed* removal excludes a replica. A replica that was admitted later than this replica's log shows is
accepted: this replica may be behind, and the others may need its vote.

The check trusts the handshake. It detects misconfiguration and lost data directories, but is not authentication.
This module never touches a connection.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from raftkv.daemons.options import ELECTION_TIMEOUT_MS_FOR_LEASES, DaemonOptions
from raftkv.daemons.replica.peers.directory import Directory
from raftkv.protocol.cluster_versions import below_floor, too_old
from raftkv.protocol.errors import BadVersion, ReplicaMustBeReplaced, WrongCluster, WrongPeer
from raftkv.protocol.limits import MEMBERS_MAX, PROTOCOL_VERSION
from raftkv.protocol.messages import Hello
from raftkv.raft.cluster_version import ClusterVersion
from raftkv.raft.membership import NOBODY
from raftkv.storage.store import Store

JOIN_REQUEST_AGE_S_MAX = 5.0
"""A daemon that waits to be admitted asks again every second. Its request expires after this time."""
JOIN_REQUESTS_MAX = 100


class JoinRequest(NamedTuple):
    """A daemon with an empty data directory asked to be admitted at `asked_s` (loop time)."""

    replica_id: int
    address: str
    asked_s: float


class JoinRequests:
    """The daemons that were refused because their stores aren't members yet. STATUS shows them to the operator."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._by_store: dict[bytes, JoinRequest] = {}

    def add(self, hello: Hello) -> None:
        if len(self._by_store) >= JOIN_REQUESTS_MAX:
            self._by_store.clear()  # the daemons that still wait ask again
        self._by_store[hello.store_id] = JoinRequest(hello.replica, hello.address, asyncio.get_running_loop().time())

    def discard(self, address: str) -> None:
        """Drop the requests that came from `address`."""
        self._by_store = {store: each for store, each in self._by_store.items() if each.address != address}

    def pending(self) -> list[JoinRequest]:
        """Return the requests that have neither expired nor been granted, ordered by replica ID."""
        if not self._by_store:
            return []
        now_s = asyncio.get_running_loop().time()
        replica = self._directory.replica
        known = () if replica is None else dict(replica.raft.membership.stores).values()
        self._by_store = {
            store: request
            for store, request in self._by_store.items()
            if now_s - request.asked_s <= JOIN_REQUEST_AGE_S_MAX and store not in known
        }
        return sorted(self._by_store.values())


class IdentityCheck:
    """Decides whether the sender of a hello is a member of this group. Both directions of the handshake use it."""

    def __init__(
        self,
        options: DaemonOptions,
        store: Store,
        directory: Directory,
        join_requests: JoinRequests,
        fatal: Callable[[str], None],
    ) -> None:
        self._options = options
        self._store = store
        self._directory = directory
        self._join_requests = join_requests
        self._fatal = fatal
        self._banned: dict[int, str] = {}

    def verify(self, hello: Hello) -> int:
        """Return the member ID of the sender of `hello`, if it is another replica of this group on its own store.

        Otherwise raise BadVersion, WrongCluster, WrongPeer or ReplicaMustBeReplaced. End the process if the hello shows
        that this release is too old for the group.
        """
        mine = self._store.identity
        options = self._options
        if hello.version != PROTOCOL_VERSION:
            raise BadVersion(PROTOCOL_VERSION, hello.version)
        if mine.cluster_id and hello.cluster_id and mine.cluster_id != hello.cluster_id:
            raise WrongCluster(mine.cluster_id, hello.cluster_id)
        if (hello.role, hello.gid) != (options.role, options.gid):
            raise WrongPeer(
                f"{options.name} does not accept Raft messages from a {hello.role}"
                + (f" of group {hello.gid}" if hello.gid else "")
            )
        self._check_floor(hello)
        if hello.breaks_leases and options.reads == "lease":
            raise WrongPeer(
                f"{options.name} runs with --reads lease, so {options.replica_name(hello.replica)} needs an "
                f"--election-timeout of at least {ELECTION_TIMEOUT_MS_FOR_LEASES}ms; restart it with one"
            )
        if self._directory.replica is None and not hello.formed:
            self._check_initial_members(hello)
        number = self._number_of(hello)
        self._check_cluster_version(hello)
        return number

    def ban(self, peer: int, reason: str) -> None:
        """Make `verify` raise ReplicaMustBeReplaced with `reason` for this member from now on."""
        self._banned[peer] = reason

    def not_a_member(self, hello: Hello) -> ReplicaMustBeReplaced:
        """Return the error for a replica whose store isn't in the membership. It tells the operator what to do."""
        return ReplicaMustBeReplaced(self._removed_text(hello) if hello.formed else self._unknown_text(hello))

    def _check_initial_members(self, hello: Hello) -> None:
        """Raise WrongPeer unless the peer was started with the same `--peers`, on which a new group has to agree."""
        options = self._options
        if hello.replica not in options.peers or hello.replica == options.replica:
            raise WrongPeer(f"{options.name} has no peer with id {hello.replica}")
        if list(hello.peers) != sorted(options.peers):
            raise WrongPeer(
                f"--peers mismatch: {options.name} has peers {sorted(options.peers)}, "
                f"replica {hello.replica} has {list(hello.peers)}"
            )

    def _number_of(self, hello: Hello) -> int:
        """Return the member ID of the sender of `hello`. Raise ReplicaMustBeReplaced if it isn't a member."""
        replica = self._directory.replica
        if replica is None:
            return hello.number if hello.number >= 0 else hello.replica
        committed = replica.raft.committed_membership
        number = replica.raft.membership.replica_of(hello.store_id)
        if number is None:
            number = committed.replica_of(hello.store_id)
        if number is not None and hello.number in (NOBODY, number):
            if number in self._banned:
                raise ReplicaMustBeReplaced(self._banned[number])
            return number
        if not hello.formed:
            self._join_requests.add(hello)
        elif hello.number > committed.given:
            return hello.number  # admitted later than this replica's log shows
        raise self.not_a_member(hello)

    def _check_floor(self, hello: Hello) -> None:
        """Raise WrongPeer if the peer doesn't support the floor, to which a leader may raise the group at any time."""
        release, refusals = self._store.release, self._directory.too_old
        refusals.pop(hello.replica, None)
        if hello.highest < release.lowest:
            if len(refusals) >= MEMBERS_MAX:
                refusals.clear()
            refusals[hello.replica] = below_floor(self._options.replica_name(hello.replica), hello.release, release)
            raise WrongPeer(refusals[hello.replica])

    def _check_cluster_version(self, hello: Hello) -> None:
        """Raise WrongPeer if the peer's release is too old for the group. End the process if this replica's own is."""
        cluster_version, mine = self._store.cluster_version, self._store.release
        if hello.highest < cluster_version.number:
            raise WrongPeer(too_old(str(hello), hello.release, cluster_version))
        if hello.cluster_version > mine.highest:
            self._fatal(too_old(self._options.name, mine.name, ClusterVersion(hello.cluster_version, hello.release)))

    def _unknown_text(self, hello: Hello) -> str:
        name = self._options.replica_name(hello.replica)
        address = hello.address or "HOST:PORT"
        replica = self._directory.replica
        assert replica is not None
        if self._options.supervision is not None:
            return f"the controllers have not made the daemon at {address} a member of the group yet"
        if replica.raft.membership.at(hello.replica):
            text = (
                f"the group knows {name} with another data directory than that at {address}, which is empty or foreign"
            )
            command = f"raftkv-ctl replace {name} {address}"
        else:
            text = f"the group has no {name}"
            command = f"raftkv-ctl add {name}={address}"
        return f"{text}. `{command}` lets the daemon there in; or bring its own directory back"

    def _removed_text(self, hello: Hello) -> str:
        name = self._options.replica_name(hello.replica)
        if self._options.supervision is not None:
            return f"{name} at {hello.address} has been replaced"
        where = f"the one at {hello.address}" if hello.address else "this one"
        return (
            f"{name} was removed or replaced: the group no longer lists it, or lists another data directory than "
            f"{where}; a daemon with an empty data directory can be added again"
        )
