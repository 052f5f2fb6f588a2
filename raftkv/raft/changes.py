"""Membership changes, one server at a time (Raft §6; thesis §4).

The newest membership in the log takes effect as soon as its entry is appended, committed or not. If that entry is
truncated, the previous membership applies again. A leader starts a change only when the previous one is committed *and*
it has committed an entry of its own term. Without the second condition, two leaders can use memberships whose quorums
don't overlap (Ongaro, raft-dev, July 2015).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from raftkv.raft.actions import MembershipChanged
from raftkv.raft.entry import Entry, EntryKind
from raftkv.raft.errors import ChangeRefused, ChangeTooEarly, NotLeader, Transferring
from raftkv.raft.membership import Membership, Plan, Seat
from raftkv.raft.progress import REPLICATE, Progress
from raftkv.raft.state import FOLLOWER, LEADER, LEARNER, RaftState

# Positions in a record of the membership history
_INDEX: Final = 0
_MEMBERSHIP: Final = 1


@dataclass(frozen=True, slots=True)
class AddLearner:
    """Add a replica as a learner, which receives the log but isn't a voter.

    `store` is its store ID, `seat` has its replica ID and address, and `plan` describes the remaining steps.
    """

    replica: int
    store: bytes = b""
    seat: Seat | None = None
    plan: Plan | None = None


@dataclass(frozen=True, slots=True)
class Promote:
    """Promote a learner that has caught up with the leader's log to a voter."""

    replica: int


@dataclass(frozen=True, slots=True)
class Remove:
    """Remove a voter or learner. A removed leader steps down once its removal is committed."""

    replica: int


@dataclass(frozen=True, slots=True)
class RecordSeats:
    """Record every member's replica ID and address. Voters and learners stay the same."""

    seats: tuple[Seat, ...]


Change = AddLearner | Promote | Remove | RecordSeats


class Changes:
    """Tracks the memberships in the log. On the leader, it also proposes changes."""

    __slots__ = ("history", "leaving", "state")

    def __init__(self, state: RaftState, start_membership: Membership) -> None:
        self.state = state
        self.history: list[tuple[int, Membership]] = [(state.log.start_index, start_membership)]
        """(entry index, membership) of each membership in the log, oldest first. The first one applies at the start of
        the log."""
        self.leaving = False
        """Whether this leader's removal is committed. It then steps down in the next `flush`."""
        for entry in state.log.entries:
            if entry.kind == EntryKind.MEMBERSHIP:
                self.history.append((entry.index, Membership.decode(entry.data)))
        state.membership = self.history[-1][_MEMBERSHIP]

    @property
    def newest_index(self) -> int:
        return self.history[-1][_INDEX]

    @property
    def committed_membership(self) -> Membership:
        """The newest committed membership. Unlike the current one, it can't be rolled back."""
        commit_index = self.state.commit_index
        return next(membership for index, membership in reversed(self.history) if index <= commit_index)

    # ---- leader

    def propose(self, change: Change) -> Entry:
        state = self.state
        if state.role != LEADER:
            raise NotLeader(state.leader)
        if state.transfer.target is not None:
            raise Transferring(state.transfer.target)
        if self.newest_index > state.commit_index:
            raise ChangeTooEarly("the previous membership change is not committed yet")
        if not self.may_change():
            raise ChangeTooEarly("the leader has not committed an entry of its term yet")
        membership = self._changed(change)
        return state.replication.append(int(EntryKind.MEMBERSHIP), membership.encode(), None)

    def may_change(self) -> bool:
        """Whether this leader has committed an entry of its own term, which a membership change requires."""
        return self.state.replication.has_committed_in_term

    def _changed(self, change: Change) -> Membership:
        state = self.state
        old = state.membership
        if isinstance(change, RecordSeats):
            if sorted(seat.replica for seat in change.seats) != list(old.members):
                raise ChangeRefused(
                    "the membership change must give replica IDs and addresses for exactly the current members"
                )
            return replace(old, seats=tuple(sorted(change.seats)))
        replica = change.replica
        if isinstance(change, AddLearner):
            if replica in old.members:
                raise ChangeRefused(f"replica {replica} is already a member")
            return replace(
                old,
                learners=tuple(sorted((*old.learners, replica))),
                stores=tuple(sorted((*old.stores, (replica, change.store)))) if change.store else old.stores,
                seats=tuple(sorted((*old.seats, change.seat))) if change.seat is not None else old.seats,
                given=max(old.given, replica),
                plan=change.plan,
            )
        if isinstance(change, Promote):
            if replica not in old.learners:
                raise ChangeRefused(f"replica {replica} is not a learner")
            p = state.progress[replica]
            if not self.has_caught_up(p):
                lag = state.log.last_index - p.match
                raise ChangeRefused(f"learner {replica} has not caught up: it is {lag} entries behind")
            learners = tuple(other for other in old.learners if other != replica)
            return _without_finished_plan(replace(old, voters=tuple(sorted((*old.voters, replica))), learners=learners))
        if replica not in old.members:
            raise ChangeRefused(f"replica {replica} is not a member")
        voters = tuple(other for other in old.voters if other != replica)
        if not voters:
            raise ChangeRefused("the last voter can't be removed")
        return _without_finished_plan(
            replace(
                old,
                voters=voters,
                learners=tuple(other for other in old.learners if other != replica),
                stores=tuple((other, store) for other, store in old.stores if other != replica),
                seats=tuple(seat for seat in old.seats if seat.replica != replica),
            )
        )

    def has_caught_up(self, p: Progress) -> bool:
        """Whether a member's log is close enough to the leader's for promotion."""
        lag = self.state.log.last_index - p.match
        return p.state is REPLICATE and lag <= self.state.config.promote_lag_entries_max and not p.regressed

    def committed(self) -> None:
        """On the leader, after the commit index has advanced: set `leaving` if its own removal is committed."""
        if not self.state.is_voter and self.newest_index <= self.state.commit_index:
            self.leaving = True

    def flush(self) -> None:
        """Step down if this leader was removed.

        It first sends the commit index to the followers, and TimeoutNow to the most up-to-date voter.
        """
        if not self.leaving:
            return
        self.leaving = False
        state = self.state
        if state.role != LEADER or state.is_voter:
            return
        state.replication.begin_round()
        state.replication.flush()
        best = max(state.election.counted, key=lambda p: (p.match, -p.replica), default=None)
        if best is not None:
            state.transfer.send_timeout_now(best.replica)
        state.become_follower(state.term, None)

    # ---- all replicas

    def appended(self, entry: Entry) -> None:
        self.history.append((entry.index, Membership.decode(entry.data)))
        self._activate_newest()

    def truncated(self, index: int) -> None:
        """Roll back the membership changes at `index` and later, whose entries were truncated."""
        if self.newest_index < index:
            return
        while self.newest_index >= index:
            self.history.pop()
        self._activate_newest()

    def compacted(self, index: int) -> None:
        while len(self.history) > 1 and self.history[1][_INDEX] <= index:
            del self.history[0]

    def reset(self, index: int, membership: Membership) -> None:
        """Restart the history with the `membership` of a snapshot that was installed at `index`."""
        self.history = [(index, membership)]
        self._activate_newest()

    def start_membership(self) -> Membership:
        """The membership that applies just before the first retained entry."""
        return self.history[0][_MEMBERSHIP]

    def _activate_newest(self) -> None:
        state = self.state
        index, membership = self.history[-1]
        state.membership = membership
        state.out.append(MembershipChanged(membership, index))
        if state.role == LEADER:
            self._update_progress(membership)
            return
        assert state.role in (FOLLOWER, LEARNER), state.role  # a candidate steps down before it accepts entries
        if state.role != (FOLLOWER if state.is_voter else LEARNER):
            state.set_role(FOLLOWER, state.leader)
            state.election.restart_timer()

    def _update_progress(self, membership: Membership) -> None:
        """On the leader: start replicating to new members, and stop for removed ones."""
        state = self.state
        for member in membership.members:
            if member != state.replica and member not in state.progress:
                state.progress[member] = Progress(member, state.log.last_index + 1, state.now_ms)
        for member in list(state.progress):
            if member not in membership.members:
                state.snapshots.release(member)
                del state.progress[member]
        state.election.recount()
        state.transfer.membership_changed()
        state.replication.dirty = True


def _without_finished_plan(membership: Membership) -> Membership:
    """Return the membership without its plan, if the plan is complete or cancelled.

    It is complete when the new member is a voter and the old one is removed. Removing the new member cancels it.
    """
    plan = membership.plan
    if plan is None:
        return membership
    is_done = plan.joins in membership.voters and plan.leaves not in membership.members
    return replace(membership, plan=None) if is_done or plan.joins not in membership.members else membership
