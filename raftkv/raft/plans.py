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
from raftkv.raft.state import LEADER, RaftState

DEAD_TIMEOUTS = 3
"""The leader considers a member dead after this many maximum election timeouts without contact."""


class Plans:
    """On the leader: starts the membership changes that operators request, and advances them."""

    __slots__ = ("state", "waits_for")

    def __init__(self, state: RaftState) -> None:
        self.state = state
        self.waits_for = ""
        """A human-readable reason why the current plan is waiting; empty if it isn't."""

    # ---- operator requests

    def admit(self, store: bytes, replica_id: int, address: str) -> Entry:
        """Start adding the store at `address` as `replica_id`, replacing any member with that ID.

        Raise NotLeader, Transferring or ChangeRefused.
        """
        self._require_established_leader()
        membership = self.state.membership
        if membership.plan is not None:
            raise ChangeRefused(self._busy_reason(membership.plan))
        leaves = next(iter(membership.at(replica_id)), NOBODY)
        if leaves == NOBODY:
            silent = [membership.replica_id_of(voter) for voter in membership.voters if not self._is_responsive(voter)]
            if silent:
                raise ChangeRefused(
                    f"replica {silent[0]} is not responding, and another member would make a majority harder to "
                    "reach; restart, replace or remove that replica first"
                )
        member_id = membership.given + 1
        plan = Plan(member_id, leaves)
        return self.state.changes.propose(AddLearner(member_id, store, Seat(member_id, replica_id, address), plan))

    def dismiss(self, replica_id: int) -> Entry:
        """Remove the member with `replica_id`. During a replacement, remove the new member and keep the old one.

        Raise the errors of `admit`. A leader doesn't remove itself: it starts a transfer and raises Transferring.
        """
        self._require_established_leader()
        state = self.state
        membership = state.membership
        present = membership.at(replica_id)
        if not present:
            raise ChangeRefused(f"there is no replica {replica_id}")
        plan = membership.plan
        if plan is not None and plan.joins not in present:
            raise ChangeRefused(self._busy_reason(plan))
        leaves = present[-1]
        voters = [voter for voter in membership.voters if voter != leaves]
        if not voters:
            raise ChangeRefused(f"replica {replica_id} is the last one that has the data")
        risk = self._quorum_risk(voters)
        if risk is not None:
            raise ChangeRefused(risk)
        if leaves == state.replica:
            state.transfer.start(None)
            assert state.transfer.target is not None
            raise Transferring(state.transfer.target)
        return state.changes.propose(Remove(leaves))

    def _require_established_leader(self) -> None:
        state = self.state
        if state.role != LEADER:
            raise NotLeader(state.leader)
        if state.now_ms - state.replication.base_ms < state.config.election_timeout_ms_max:
            raise ChangeTooEarly("the leader was just elected and doesn't know yet which replicas are responding")

    def _busy_reason(self, plan: Plan) -> str:
        replica_id = self.state.membership.replica_id_of(plan.joins)
        what = "added" if plan.leaves == NOBODY else "replaced"
        return (
            f"replica {replica_id} is being {what}; wait for that to finish, or cancel it by removing replica "
            f"{replica_id}"
        )

    # ---- the steps

    def advance(self) -> None:
        """Take the next step of the current plan, if its preconditions hold."""
        state = self.state
        plan = state.membership.plan
        self.waits_for = ""
        if plan is None or state.transfer.target is not None:
            return
        try:
            self._require_established_leader()
            step = self._next_step(plan)
            if isinstance(step, Change):
                state.changes.propose(step)
            else:
                self.waits_for = step
        except ChangeTooEarly:
            pass
        except RaftRefusal as refusal:
            self.waits_for = str(refusal)

    def _next_step(self, plan: Plan) -> Change | str:
        """Return the next change, or the reason to wait."""
        state = self.state
        membership = state.membership
        joins, leaves = plan
        if joins in membership.voters:
            if not self._is_responsive(joins):
                return "the new replica is silent"  # keep the old member's data until the new one responds again
            if leaves != state.replica:
                return self._step_or_reason(Remove(leaves), [v for v in membership.voters if v != leaves])
            state.transfer.start(None)  # the next leader removes this one
            return "the leader hands over first"
        if not state.changes.has_caught_up(state.progress[joins]):
            stream = state.snapshots.streams.get(joins)
            if stream is None or not stream.total_bytes:
                return "the new replica copies the data"
            return f"the new replica copies the data: {stream.acked >> 20} of {stream.total_bytes >> 20} MiB"
        if not self._is_responsive(joins):
            return "the new replica is silent"
        if leaves in membership.members and not self._is_responsive(leaves):
            if not self._is_dead(leaves):
                return "it isn't sure yet whether the old replica is dead"
            return self._step_or_reason(Remove(leaves), [v for v in membership.voters if v != leaves])
        return self._step_or_reason(Promote(joins), [*membership.voters, joins])

    def _step_or_reason(self, step: Change, voters: Collection[int]) -> Change | str:
        return self._quorum_risk(voters) or step

    def _quorum_risk(self, voters: Collection[int]) -> str | None:
        """Return why a group with these voters would be unavailable; None if a majority responds."""
        replica_id_of = self.state.membership.replica_id_of
        silent = sorted(replica_id_of(voter) for voter in voters if not self._is_responsive(voter))
        alive, quorum = len(voters) - len(silent), quorum_size(len(voters))
        if alive >= quorum:
            return None
        return (
            f"of the {len(voters)} voters that there would be only {alive} would answer, and a majority is {quorum}: "
            f"start replica {silent[0]} again, or replace it, first"
        )

    def unheard(self, now_ms: int) -> list[int]:
        """Return the members that have lost entries, never replied, or not for `DEAD_TIMEOUTS` minimum timeouts."""
        state = self.state
        oldest_ms = max(state.replication.base_ms, now_ms - DEAD_TIMEOUTS * state.config.election_timeout_ms_min)
        return [p.replica for p in state.progress.values() if p.regressed or p.last_heard_ms <= oldest_ms]

    def _is_responsive(self, replica: int) -> bool:
        """Whether a member has replied within the maximum election timeout, and has lost no entries."""
        state = self.state
        if replica == state.replica:
            return True
        p = state.progress[replica]
        since_ms = state.now_ms - p.last_heard_ms
        return since_ms < state.config.election_timeout_ms_max and not p.regressed

    def _is_dead(self, replica: int) -> bool:
        state = self.state
        p = state.progress[replica]
        return p.regressed or state.now_ms - p.last_heard_ms >= DEAD_TIMEOUTS * state.config.election_timeout_ms_max
