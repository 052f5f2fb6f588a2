"""Group bootstrap: how a replica with a new data directory becomes a member of its group.

A replica is identified by its *store ID*, a random number generated with its data directory. A group *bootstraps* when
all its replicas have new data directories, which have never voted, and have told each other so. Each replica then
records the same initial membership, with all store IDs, before it casts its first vote.

From then on only those stores are members. A replica whose directory was wiped restarts with a different store ID, and
the others reject it. Otherwise acknowledged writes could be lost. Suppose three of five replicas acknowledge a write
and one of them is wiped: it could join the other two in electing a leader that lacks the write.

Such a replica therefore *waits* until an operator adds its store to the group, first as a learner. The handshake with
any member tells it to wait. An initial member that missed the bootstrap also learns the membership from a handshake.

This module does no I/O: it takes the peers' hello messages and returns a membership.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from raftkv.protocol.messages import Hello
from raftkv.raft.membership import FIRST_GIVEN, Membership


class GroupBootstrap:
    """The bootstrap state of a replica without a membership: which replicas have new data directories."""

    def __init__(self, replica: int, store_id: bytes, peers: Iterable[int]) -> None:
        self._store_id = store_id
        self._fresh: dict[int, bytes] = {replica: store_id}
        """The store IDs of the replicas known to have new directories, including this one."""
        self._peers = tuple(sorted(peers))

    @property
    def missing(self) -> tuple[int, ...]:
        """The peers that haven't reported a new directory yet."""
        return tuple(peer for peer in self._peers if peer not in self._fresh)

    def heard(self, hello: Hello) -> Membership | None:
        """Process a peer's hello, and return this replica's starting membership if it is now known.

        That is the initial membership if all directories are new, or that of a bootstrapped group that includes this
        store.
        """
        if not hello.formed:
            if hello.replica in self._peers:
                self._fresh[hello.replica] = hello.store_id
            return self.alone()
        if hello.membership is None:
            return None
        number = hello.membership.replica_of(self._store_id)
        if number is None:
            return None
        return hello.membership if number < FIRST_GIVEN else _without_vote(hello.membership, number)

    def refused_by(self, peer: int) -> None:
        """Record that a peer is already a member, so its directory is not new."""
        self._fresh.pop(peer, None)

    def alone(self) -> Membership | None:
        """Return the initial membership if all replicas are known to have new data directories, else None.

        A single-replica group knows that immediately.
        """
        if self.missing:
            return None
        return Membership(self._peers, (), tuple(sorted(self._fresh.items())))


def _without_vote(membership: Membership, number: int) -> Membership:
    """Return the membership with `number` as a learner: with an empty log it must not vote, whatever the peer says."""
    return replace(
        membership,
        voters=tuple(voter for voter in membership.voters if voter != number),
        learners=tuple(sorted({*membership.learners, number})),
    )
