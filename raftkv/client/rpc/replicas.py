"""The client's view of one Raft group: the current leader, and the replicas that recently failed to respond.

All requests to a group share its `Replicas`, so what one request learns saves the others an attempt. All of this state
is only a hint, because any reply may be stale. This module never does I/O.
"""

from __future__ import annotations

import random

SUSPECT_S = 0.5
"""How long a replica that couldn't be reached isn't asked again, unless there is no other."""

SILENT_S = 1.0
"""How long a replica that let an attempt time out isn't asked again, unless there is no other."""

LOOK_S = 2.0
"""The pause between two dials of a leader that can't be reached, while another replica passes requests on to it."""


class Replicas:
    """The replicas of one group, as one client knows them.

    `role` and `gid` say which daemons are expected at `addresses`, and `leader` is the address to ask first. `relay` is
    a replica that passes requests on to `cut_off`, a leader that this client can't reach; both are None if no relay is
    needed.
    """

    __slots__ = (
        "_cursor",
        "_look_at",
        "_rng",
        "_suspect_until",
        "addresses",
        "cut_off",
        "gid",
        "leader",
        "relay",
        "role",
    )

    def __init__(self, role: str, gid: int, addresses: tuple[str, ...], rng: random.Random) -> None:
        assert addresses, "a group has at least one replica"
        self.role = role
        self.gid = gid
        self.addresses = addresses
        self.leader: str | None = None
        self.relay: str | None = None
        self.cut_off: str | None = None
        self._look_at = 0.0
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
        """What an error says of this group when it hasn't answered, such as "no leader of group 2 answered"."""
        if self.role == "coordinator":
            return "no coordinator leader answered, or a group did not answer the coordinators"
        return f"no leader of {f'group {self.gid}' if self.role == 'shardkv' else f'the {self.role}s'} answered"

    def pick(self, now: float) -> str:
        """Return the replica to ask next: the leader if it is known, or one that passes requests on to it.

        If neither is known the replicas take turns, and those that didn't answer lately come last.
        """
        leader = self.leader or self.relay
        if leader is not None:
            return leader
        return self._first_good(now, self._cursor)

    def pick_any(self, now: float) -> str:
        """Return the replica to ask next for a read that followers may answer, too. All replicas take turns."""
        self._cursor = (self._cursor + 1) % len(self.addresses)
        return self._first_good(now, self._cursor)

    def answered(self, address: str) -> None:
        """Take note that the replica at `address` answered as the leader."""
        self.leader = address
        self.relay = self.cut_off = None
        if self._suspect_until:
            self._suspect_until.pop(address, None)

    def not_leader(self, address: str, hint: str | None, now: float, *, passes_on: bool = False) -> None:
        """Take note that the replica at `address` doesn't lead. `hint` is the leader's address, if it knows that.

        `passes_on` says that the replica would pass this client's requests on to the leader.
        """
        if hint is None or hint == address:
            self._leave(address)
        elif self._suspect_until.get(hint, 0.0) <= now and hint != self.cut_off:
            self.leader = hint
            self.relay = None
        elif passes_on:
            self.leader, self.relay, self.cut_off = None, address, hint
        else:
            self._leave(address)

    def to_look_for(self, now: float) -> str | None:
        """Return the address of the leader that can't be reached, if it is time to dial it again; else None."""
        if self.cut_off is None or now < self._look_at:
            return None
        self._look_at = now + LOOK_S
        return self.cut_off

    def found(self, address: str) -> None:
        """Take note that the leader at `address` can be reached again."""
        if self.cut_off == address:
            self.leader, self.relay, self.cut_off = address, None, None
            self._suspect_until.pop(address, None)

    def failed(self, address: str, now: float, *, silent: bool) -> None:
        """Take note that `address` couldn't be reached or, if `silent`, didn't answer in time."""
        self._suspect_until[address] = now + (SILENT_S if silent else SUSPECT_S)
        self._leave(address)

    def _leave(self, address: str) -> None:
        """Have the next request go to another replica than `address`.

        Many requests may call this at once, which is harmless.
        """
        if self.leader == address:
            self.leader = None
        if self.relay == address:
            self.relay = self.cut_off = None
        if self.leader is None and self.addresses[self._cursor] == address:
            self._cursor = (self._cursor + 1) % len(self.addresses)

    def _first_good(self, now: float, start: int) -> str:
        count = len(self.addresses)
        in_turn = [self.addresses[(start + step) % count] for step in range(count)]
        if not self._suspect_until:
            return in_turn[0]
        return min(in_turn, key=lambda address: max(self._suspect_until.get(address, 0.0), now))
