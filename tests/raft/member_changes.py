"""Drives membership changes in an in-memory cluster of Raft cores."""

from __future__ import annotations

from collections.abc import Callable

from raftkv.raft.config import RaftConfig
from raftkv.raft.membership import Membership
from tests.raft.member_schedules import without_vote
from tests.raft.network import Cluster

SETTLED_MS = 10_000


def led_by(leader: int, replicas: int) -> Cluster:
    """A group whose leader knows who answers."""
    cluster = Cluster(replicas)
    cluster.run(10)
    cluster.make_leader(leader)
    cluster.run(2 * RaftConfig(0).election_timeout_ms_max)
    return cluster


def admit(cluster: Cluster, replica_id: int) -> int:
    """Make the leader admit a store, and start its server. Return its member ID."""
    cluster.run(100)
    leader = cluster.leader()
    assert leader is not None
    cluster.servers[leader].step(lambda raft: raft.admit(b"s" * 16, replica_id, "new:1", cluster.now_ms))
    number = cluster.raft(leader).membership.given
    assert cluster.run(1000, lambda: number in cluster.raft(leader).committed_membership.learners)
    cluster.add_server(number, without_vote(cluster.raft(leader).committed_membership, number))
    return number


def memberships(cluster: Cluster, until: Callable[[Membership], bool]) -> list[tuple[int, ...]]:
    """The voters that the leader's log names one after the other, until that holds."""
    seen: list[tuple[int, ...]] = []

    def is_over() -> bool:
        leader = cluster.leader()
        if leader is None:
            return False
        membership = cluster.raft(leader).membership
        if not seen or seen[-1] != membership.voters:
            seen.append(membership.voters)
        return until(membership)

    assert cluster.run(SETTLED_MS, is_over), seen
    return seen


def is_done(membership: Membership) -> bool:
    return membership.plan is None
