"""Counts the leader changes that a replica sees, and records them as events."""

from __future__ import annotations

from raftkv.daemons.monitoring.inspection.events import EventLog
from raftkv.raft.actions import RoleChanged
from raftkv.raft.core import Raft


class Elections:
    """`known_leader` is the member ID of the latest leader that this process has known."""

    def __init__(self, raft: Raft, events: EventLog) -> None:
        self.leader_changes = 0
        self.known_leader: int | None = None
        self._raft = raft
        self._events = events
        self._led_term = 0
        """The term of `known_leader`; 0 if there is none."""
        self._was_leader = False
        self._followed: int | None = None

    def note(self, change: RoleChanged) -> None:
        """Followers record an election too, so that the event outlives the leader's process."""
        events, term, leader, is_leader = self._events, change.term, change.leader, change.role == "leader"
        if self._was_leader and not is_leader and term == self._led_term:
            events.add("election", f"{events.own_name} stepped down as the leader of {events.group}")
        elif change.role == "precandidate" and self._followed is not None:
            events.add("election", f"{events.own_name} no longer hears from its leader {self._name(self._followed)}")
        self._was_leader, self._followed = is_leader, None if is_leader else leader
        if leader is None:
            return
        # The first leader that a process hears of may have led before the process started.
        if self._led_term or is_leader:
            self.leader_changes += leader != self.known_leader
            if term != self._led_term:
                text = f"{self._name(leader)} became the leader of {events.group} (term {term})"
                events.add("election", text, shared_id=f"term {term}")
        self.known_leader, self._led_term = leader, term

    def _name(self, member: int) -> str:
        return self._events.replica_name(self._raft.membership.replica_id_of(member))
