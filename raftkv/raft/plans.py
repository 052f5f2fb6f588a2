"""Multi-step membership changes (plans): which ones operators may request, and the order of their steps.

Raft's own rules (`changes.py`) keep the log safe under any change. The rules here keep the group *available*: a step is
taken only if a majority of the resulting voters responds, and a leader transfers leadership instead of removing itself.

Replacing a member takes three entries. The new member joins as a learner while the old one still votes. Once the
learner has caught up, a dead old member is removed first, because a larger voter set would make a majority harder to
reach. If the old member is alive, the learner is promoted first, because with one voter fewer the group might not
survive the loss of its leader. The plan is logged with the membership, so the next leader resumes it.
"""

from __future__ import annotations

from collections.abc import Collection

from raftkv.raft.changes import AddLearner, Change, Promote, Remove
from raftkv.raft.entry import Entry
from raftkv.raft.errors import ChangeRefused, ChangeTooEarly, NotLeader, RaftRefusal, Transferring
from raftkv.raft.membership import NOBODY, Plan, Seat
from raftkv.raft.quorum import quorum_size
from raftkv.raft.state import LEADER, Node

DEAD_TIMEOUTS = 3
"""A member that its leader hasn't heard for so many election timeouts (the longest ones) is taken for dead."""


class Plans:
    """On the leader: begins the changes that operators ask for, and carries them on."""

    __slots__ = ("node", "waits_for")

    def __init__(self, node: Node) -> None:
        self.node = node
        self.waits_for = ""
        """What the plan in the log waits for, in words for people; empty if it waits for nothing."""

    # ---- what operators ask for

    def admit(self, store: bytes, place: int, address: str) -> Entry:
        """Begin to take in the store at `address`. If there is a member in its place already, it replaces that one.

        Raise NotLeader, Transferring or ChangeRefused, which says why.
        """
        self._require_office()
        membership = self.node.membership
        if membership.plan is not None:
            raise ChangeRefused(self._under_way(membership.plan))
        leaves = next(iter(membership.at(place)), NOBODY)
        if leaves == NOBODY:
            silent = [membership.place_of(voter) for voter in membership.voters if not self._answers(voter)]
            if silent:
                raise ChangeRefused(
                    f"replica {silent[0]} is not responding, and another member would make a majority harder to "
                    "reach; restart, replace or remove that replica first"
                )
        number = membership.given + 1
        plan = Plan(number, leaves)
        return self.node.changes.propose(AddLearner(number, store, Seat(number, place, address), plan))

    def dismiss(self, place: int) -> Entry:
        """Remove the member in a place. If it is being replaced, the one that was to come goes, and the old one stays.

        Raise as `admit` does, and Transferring if this leader itself is to go: it hands over, and the next one does it.
        """
        self._require_office()
        node = self.node
        membership = node.membership
        present = membership.at(place)
        if not present:
            raise ChangeRefused(f"there is no replica {place}")
        plan = membership.plan
        if plan is not None and plan.joins not in present:
            raise ChangeRefused(self._under_way(plan))
        leaves = present[-1]
        voters = [voter for voter in membership.voters if voter != leaves]
        if not voters:
            raise ChangeRefused(f"replica {place} is the last one that has the data")
        danger = self._danger(voters)
        if danger is not None:
            raise ChangeRefused(danger)
        if leaves == node.replica:
            node.transfer.start(None)
            assert node.transfer.target is not None
            raise Transferring(node.transfer.target)
        return node.changes.propose(Remove(leaves))

    def _require_office(self) -> None:
        node = self.node
        if node.role != LEADER:
            raise NotLeader(node.leader)
        if node.now_ms - node.replication.base_ms < node.config.election_timeout_ms_max:
            raise ChangeTooEarly("the leader was just elected and doesn't know yet which replicas are responding")

    def _under_way(self, plan: Plan) -> str:
        place = self.node.membership.place_of(plan.joins)
        what = "added" if plan.leaves == NOBODY else "replaced"
        return f"replica {place} is being {what}; wait for that to finish, or cancel it by removing replica {place}"

    # ---- the steps

    def advance(self) -> None:
        """Take the next step of the plan in the log, if there is one and it is time for it."""
        node = self.node
        plan = node.membership.plan
        self.waits_for = ""
        if plan is None or node.transfer.target is not None:
            return
        try:
            self._require_office()
            step = self._next_step(plan)
            if isinstance(step, Change):
                node.changes.propose(step)
            else:
                self.waits_for = step
        except ChangeTooEarly:
            pass
        except RaftRefusal as refusal:
            self.waits_for = str(refusal)

    def _next_step(self, plan: Plan) -> Change | str:
        """Return the next change, or what it has to wait for."""
        node = self.node
        membership = node.membership
        joins, leaves = plan
        if joins in membership.voters:
            if not self._answers(joins):
                return "the new replica is silent"  # the old one has the data, and stays until the new one is back
            if leaves != node.replica:
                return self._unless_dangerous(Remove(leaves), [v for v in membership.voters if v != leaves])
            node.transfer.start(None)  # the next leader removes this one
            return "the leader hands over first"
        if not node.changes.has_caught_up(node.progress[joins]):
            stream = node.snapshots.streams.get(joins)
            if stream is None or not stream.total_bytes:
                return "the new replica copies the data"
            return f"the new replica copies the data: {stream.acked >> 20} of {stream.total_bytes >> 20} MiB"
        if not self._answers(joins):
            return "the new replica is silent"
        if leaves in membership.members and not self._answers(leaves):
            if not self._is_dead(leaves):
                return "it isn't sure yet whether the old replica is dead"
            return self._unless_dangerous(Remove(leaves), [v for v in membership.voters if v != leaves])
        return self._unless_dangerous(Promote(joins), [*membership.voters, joins])

    def _unless_dangerous(self, step: Change, voters: Collection[int]) -> Change | str:
        return self._danger(voters) or step

    def _danger(self, voters: Collection[int]) -> str | None:
        """Return why a group with these voters couldn't go on; None if a majority of them answers."""
        place_of = self.node.membership.place_of
        silent = sorted(place_of(voter) for voter in voters if not self._answers(voter))
        living, quorum = len(voters) - len(silent), quorum_size(len(voters))
        if living >= quorum:
            return None
        return (
            f"of the {len(voters)} voters that there would be only {living} would answer, and a majority is {quorum}: "
            f"start replica {silent[0]} again, or replace it, first"
        )

    def unheard(self, now_ms: int) -> list[int]:
        """Return the members that haven't answered this leader at all, or not for so long that they count as dead."""
        node = self.node
        oldest_ms = max(node.replication.base_ms, now_ms - DEAD_TIMEOUTS * node.config.election_timeout_ms_min)
        return [p.replica for p in node.progress.values() if p.regressed or p.last_heard_ms <= oldest_ms]

    def _answers(self, replica: int) -> bool:
        """Whether a member has answered this leader within the longest election timeout, with all that it had."""
        node = self.node
        if replica == node.replica:
            return True
        p = node.progress[replica]
        since_ms = node.now_ms - p.last_heard_ms
        return since_ms < node.config.election_timeout_ms_max and not p.regressed

    def _is_dead(self, replica: int) -> bool:
        node = self.node
        p = node.progress[replica]
        return p.regressed or node.now_ms - p.last_heard_ms >= DEAD_TIMEOUTS * node.config.election_timeout_ms_max
