"""The client's view of one Raft group: the current leader, and the replicas that recently failed to respond.

All requests to a group share its `Replicas`, so what one request learns saves the others an attempt. All of this state
is only a hint, because any reply may be stale. This module never does I/O.
"""

from __future__ import annotations

import random

SUSPECT_S = 0.5
"""How long an unreachable replica is skipped, unless there is no other."""

SILENT_S = 1.0
"""How long a replica is skipped after an attempt timed out, unless there is no other."""

DOWN_AFTER_S = 1.0
"""A group is down once all attempts of this period have found no leader. Most elections are shorter."""

REDIAL_S = 2.0
"""The interval between dials of an unreachable leader, while another replica relays requests to it."""


class Replicas:
    """The replicas of one group, as one client knows them.

    `role` and `gid` say which daemons are expected at `addresses`, and `leader` is the address to ask first. `relay` is
    a replica that forwards requests to `unreachable`, a leader that this client can't reach; both are None if no relay
    is needed.
    """

    __slots__ = (
        "_cursor",
        "_redial_at",
        "_rng",
        "_suspect_until",
        "_unreached",
        "addresses",
        "failing_since",
        "gid",
        "is_down",
        "leader",
        "relay",
        "role",
        "unreachable",
    )

    def __init__(self, role: str, gid: int, addresses: tuple[str, ...], rng: random.Random) -> None:
        assert addresses, "a group has at least one replica"
        self.role = role
        self.gid = gid
        self.addresses = addresses
        self.failing_since: float | None = None
        """The time of the first attempt that found no leader, unless a later one has found it."""
        self.is_down = False
        """Whether that has lasted DOWN_AFTER_S, or no replica can be reached."""
        self._unreached: set[str] = set()
        self.leader: str | None = None
        self.relay: str | None = None
        self.unreachable: str | None = None
        self._redial_at = 0.0
        self._rng = rng
        self._cursor = rng.randrange(len(addresses))  # so that not all clients begin with the same one
        self._suspect_until: dict[str, float] = {}

    def at(self, addresses: tuple[str, ...]) -> Replicas:
        """Return the same group at other addresses. Its leader is still known if it hasn't moved."""
        moved = Replicas(self.role, self.gid, addresses, self._rng)
        moved.leader = self.leader if self.leader in addresses else None
        return moved

    @property
    def silence(self) -> str:
        """The error text for a group that hasn't answered, such as "no leader of group 2 answered"."""
        if self.role == "coordinator" and self.gid > 1:
            return f"no leader of coordinator group {self.gid} answered, or a group did not answer it"
        if self.role == "coordinator":
            return "no coordinator leader answered, or a group did not answer the coordinators"
        return f"no leader of {f'group {self.gid}' if self.role == 'shardkv' else f'the {self.role}s'} answered"

    @property
    def is_unreachable(self) -> bool:
        """Whether no replica has responded to its latest attempt."""
        return self.is_down and self._unreached.issuperset(self.addresses)

    def pick(self, now: float) -> str:
        """Return the replica to ask next: the leader if it is known, or the relay.

        If neither is known, replicas are tried round-robin, and those that failed recently come last.
        """
        leader = self.leader or self.relay
        if leader is not None:
            return leader
        return self._least_suspect(now, self._cursor)

    def pick_any(self, now: float) -> str:
        """Return the replica to ask next for a follower read, round-robin."""
        self._cursor = (self._cursor + 1) % len(self.addresses)
        return self._least_suspect(now, self._cursor)

    def answered(self, address: str) -> None:
        """Record that the replica at `address` answered as the leader."""
        self.leader = address
        self.relay = self.unreachable = None
        if self._suspect_until:
            self._suspect_until.pop(address, None)

    def works(self) -> None:
        """Record that the group has answered a request, if only with a refusal."""
        self.failing_since, self.is_down = None, False
        self._unreached.clear()

    def not_leader(self, address: str, hint: str | None, now: float, *, can_relay: bool = False) -> None:
        """Record that the replica at `address` is not the leader. `hint` is the leader's address, if it knows that.

        `can_relay` says that the replica can relay this client's requests to the leader.
        """
        self._unreached.discard(address)
        self._note_no_leader(now)
        if hint is None or hint == address:
            self.move_on(address)
        elif can_relay and hint in self._unreached:  # however long ago: a caller may cancel every dial
            self.leader, self.relay, self.unreachable = None, address, hint
        elif self._suspect_until.get(hint, 0.0) <= now and hint != self.unreachable:
            self.leader = hint
            self.relay = None
        elif can_relay:
            self.leader, self.relay, self.unreachable = None, address, hint
        else:
            self.move_on(address)

    def leader_to_redial(self, now: float) -> str | None:
        """Return the address of the unreachable leader, if it is time to dial it again; else None."""
        if self.unreachable is None or now < self._redial_at:
            return None
        self._redial_at = now + REDIAL_S
        return self.unreachable

    def reachable(self, address: str) -> None:
        """Record that the leader at `address` can be reached again."""
        if self.unreachable == address:
            self.leader, self.relay, self.unreachable = address, None, None
            self._suspect_until.pop(address, None)
            self._unreached.discard(address)

    def still_unreachable(self, address: str) -> None:
        """Have the next request ask the relay who leads, in case the leader at `address` has been replaced."""
        if self.unreachable == address and self.relay is not None:
            self.leader, self.relay = self.relay, None

    def has_failed(self, address: str) -> bool:
        return address in self._suspect_until

    def failed(self, address: str, now: float, *, silent: bool) -> None:
        """Record that `address` couldn't be reached or, if `silent`, didn't answer in time."""
        self._suspect_until[address] = now + (SILENT_S if silent else SUSPECT_S)
        self._unreached.add(address)
        self._note_no_leader(now)
        self.move_on(address)

    def move_on(self, address: str) -> None:
        """Direct the next request to a replica other than `address`, which may redirect it back.

        Repeated calls by concurrent requests are harmless. Any thread may call this.
        """
        if self.leader == address:
            self.leader = None
        if self.relay == address:
            self.relay = self.unreachable = None
        if self.leader is None and self.addresses[self._cursor] == address:
            self._cursor = (self._cursor + 1) % len(self.addresses)

    def _note_no_leader(self, now: float) -> None:
        if self.failing_since is None:
            self.failing_since = now
        self.is_down = now - self.failing_since >= DOWN_AFTER_S or self._unreached.issuperset(self.addresses)

    def _least_suspect(self, now: float, start: int) -> str:
        count = len(self.addresses)
        rotation = [self.addresses[(start + step) % count] for step in range(count)]
        if not self._suspect_until:
            return rotation[0]
        return min(rotation, key=lambda address: max(self._suspect_until.get(address, 0.0), now))
