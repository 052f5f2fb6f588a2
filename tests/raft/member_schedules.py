"""Random schedules in which machines are permanently lost while operators replace, add and remove members.

A machine is lost only after the previous one's member is replaced or removed, because a group may not survive more. The
operators take no other precautions: `raft/plans.py` has to keep the group available.
"""

from __future__ import annotations

from dataclasses import replace

from raftkv.raft.core import Raft
from raftkv.raft.errors import RaftRefusal
from raftkv.raft.membership import FIRST_GIVEN, Membership
from tests.raft.network import Server
from tests.raft.schedules import Schedule

REPLICA_ID_MAX = 6


class MemberSchedule(Schedule):
    """A schedule whose membership changes go through the operators' rules."""

    def __init__(self, seed: int, raft_class: type[Raft] | None = None, *, steps: int = 40) -> None:
        super().__init__(seed, raft_class, steps=steps)
        del self.weights[self.change]
        self.weights |= {self.replace: 4, self.add: 1, self.remove: 1, self.lose: 2, self.let_in: 6}

    # ---- operator actions

    def replace(self) -> None:
        leader = self.cluster.leader()
        if leader is None:
            return
        members = self.cluster.raft(leader).membership.members
        lost = [member for member in members if self.is_lost(member)]
        self.admit(leader, lost[0] if lost else self.rng.choice(members))

    def add(self) -> None:
        leader = self.cluster.leader()
        if leader is not None:
            replica_id = self.rng.randrange(1, REPLICA_ID_MAX + 1)
            if not self.cluster.raft(leader).membership.at(replica_id):
                self.admit_at(leader, replica_id)

    def admit(self, leader: int, member: int) -> None:
        self.admit_at(leader, self.cluster.raft(leader).membership.replica_id_of(member))

    def admit_at(self, leader: int, replica_id: int) -> None:
        store = self.rng.randbytes(16)
        self.refusable(leader, lambda raft: raft.admit(store, replica_id, f"new:{replica_id}", self.cluster.now_ms))

    def remove(self) -> None:
        leader = self.cluster.leader()
        if leader is None:
            return
        membership = self.cluster.raft(leader).membership
        if len(membership.voters) > 3 or membership.plan is not None:
            replica_id = membership.replica_id_of(self.rng.choice(membership.members))
            self.refusable(leader, lambda raft: raft.dismiss(replica_id, self.cluster.now_ms))

    def is_lost(self, member: int) -> bool:
        server = self.cluster.servers.get(member)
        return server is not None and server.is_lost

    # ---- machine failures

    def lose(self) -> None:
        """Lose a machine permanently, unless an earlier loss isn't repaired yet.

        The others are up at that moment. A member that only seems to be dead may be removed in favour of the new one;
        if the machine were lost just then, that would be two of three at once.
        """
        servers = self.cluster.servers
        self.mend()
        for server in servers.values():
            if server.raft is None and not server.is_lost:
                server.boot()
        self.cluster.run(self.cluster.config(0).election_timeout_ms_max)
        memberships = [m for raft in self.cluster.live() for m in (raft.membership, raft.committed_membership)]
        if any(self.is_lost(member) for m in memberships for member in m.members):
            return
        if len({m.voters for m in memberships}) != 1 or len(memberships[0].voters) < 3:
            return  # some replicas haven't seen the change in progress
        victim = servers[self.rng.choice(memberships[0].voters)]
        if victim.raft is not None:
            victim.crash()
        victim.is_lost = True
        self.cluster.probes["machine lost"] += 1

    def let_in(self) -> None:
        """Start each store whose admission is committed, as a learner with an empty log."""
        for raft in self.cluster.live():
            membership = raft.committed_membership
            for member in membership.members:
                if member not in self.cluster.servers:
                    assert member >= FIRST_GIVEN
                    self.cluster.add_server(member, without_vote(membership, member))
                    self.cluster.probes["admitted"] += 1
                    if membership.plan is not None and self.rng.random() < 0.1:
                        self.forget(self.cluster.servers[member])

    def forget(self, server: Server) -> None:
        """Lose the new machine during the change."""
        server.crash()
        server.is_lost = True
        self.cluster.probes["newcomer lost"] += 1

    # ---- the end

    def heal(self) -> None:
        """Cancel impossible plans and replace lost members. The group must then recover."""
        cluster = self.cluster
        cluster.heal()
        for server in cluster.servers.values():
            if server.raft is None and not server.is_lost:
                server.boot()
        assert cluster.run(120_000, self.settled), f"seed {self.seed}: the members never settle: {self.state()}"
        super().heal()

    def settled(self) -> bool:
        self.let_in()
        leader = self.cluster.leader()
        if leader is None:
            return False
        membership = self.cluster.raft(leader).membership
        lost = [member for member in membership.members if self.is_lost(member)]
        plan = membership.plan
        if plan is not None and plan.joins in lost:
            self.refusable(leader, lambda raft: raft.dismiss(membership.replica_id_of(plan.joins), self.cluster.now_ms))
        elif plan is None and lost:
            self.admit(leader, lost[0])
        raft = self.cluster.raft(leader)
        return plan is None and not lost and raft.has_committed_in_term and raft.committed_membership == membership

    def state(self) -> str:
        leader = self.cluster.leader()
        if leader is None:
            return "no leader"
        raft = self.cluster.raft(leader)
        return f"{raft.membership}, {raft.plan_waits_for!r}"


def without_vote(membership: Membership, member: int) -> Membership:
    return replace(
        membership,
        voters=tuple(voter for voter in membership.voters if voter != member),
        learners=tuple(sorted({*membership.learners, member})),
    )


def refused(raft: Raft, replica_id: int, now_ms: int) -> str:
    """The text with which a removal is refused."""
    try:
        raft.dismiss(replica_id, now_ms)
    except RaftRefusal as refusal:
        return str(refusal)
    raise AssertionError("it is not refused")
