"""A group's membership: voters, learners, and each member's store and address.

A member is identified by its *store ID* (generated randomly with its data directory), not its replica ID: a
wiped directory is a different store and not a voter. So Raft identifies each store by a member ID (`number`) that the
group never reuses. Initial members use their replica IDs as member IDs; stores added later get consecutive ones from
`FIRST_GIVEN`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import msgpack

FIRST_GIVEN = 1 << 16
"""The first member ID for an added store. Initial members have lower ones."""
NOBODY = -1


class Seat(NamedTuple):
    """A member's ID (`replica`), its replica ID (the 2 in 1/2) and its address."""

    replica: int
    replica_id: int
    address: str


class Plan(NamedTuple):
    """A multi-step membership change: `joins` becomes a voter, and `leaves` (unless `NOBODY`) is removed."""

    joins: int
    leaves: int


@dataclass(frozen=True, slots=True)
class Membership:
    """The member IDs of a group's `voters` and non-voting `learners`.

    - `stores` has (member ID, 16-byte store ID) where the store ID is known.
    - `seats` has the replica IDs and addresses recorded so far.
    - `given` is the last member ID assigned to a store, or `FIRST_GIVEN` - 1.
    - `plan` is the membership change in progress.

    All tuples of members are sorted.
    """

    voters: tuple[int, ...]
    learners: tuple[int, ...] = ()
    stores: tuple[tuple[int, bytes], ...] = ()
    seats: tuple[Seat, ...] = ()
    given: int = FIRST_GIVEN - 1
    plan: Plan | None = None

    def __post_init__(self) -> None:
        assert list(self.voters) == sorted(set(self.voters)), self.voters
        assert list(self.learners) == sorted(set(self.learners)), self.learners
        assert not set(self.voters) & set(self.learners), (self.voters, self.learners)

    @property
    def quorum(self) -> int:
        return len(self.voters) // 2 + 1

    @property
    def members(self) -> tuple[int, ...]:
        return tuple(sorted(self.voters + self.learners))

    def store_of(self, replica: int) -> bytes | None:
        for member, store in self.stores:
            if member == replica:
                return store
        return None

    def replica_of(self, store: bytes) -> int | None:
        """Return the member ID of this store; None if it isn't a member."""
        return next((member for member, known in self.stores if known == store), None)

    def seat_of(self, replica: int) -> Seat | None:
        return next((seat for seat in self.seats if seat.replica == replica), None)

    def replica_id_of(self, replica: int) -> int:
        """Return a member's replica ID. For an initial member without a `Seat`, that is its member ID."""
        seat = self.seat_of(replica)
        return replica if seat is None else seat.replica_id

    def at(self, replica_id: int) -> tuple[int, ...]:
        """Return the members with `replica_id`. During a replacement there are two, the older one first."""
        return tuple(member for member in self.members if self.replica_id_of(member) == replica_id)

    def is_removed(self, replica: int) -> bool:
        """Whether `replica` is a former member. Once this membership is committed, that is permanent.

        A member ID above `given` was admitted by a later membership.
        """
        return replica <= self.given and replica not in self.voters and replica not in self.learners

    def encode(self) -> bytes:
        """A msgpack array: [voters, learners, [[replica, store ID], …]].

        From cluster version 1 on, [[replica, replica_id, address], …], `given` and `plan` follow if any is set.
        """
        fields: list[object] = [self.voters, self.learners, self.stores]
        if self.seats or self.plan is not None or self.given >= FIRST_GIVEN:
            fields += [self.seats, self.given, self.plan]
        encoded: bytes = msgpack.packb(fields)
        return encoded

    @classmethod
    def decode(cls, encoded: bytes) -> Membership:
        """Decode the output of `encode`. Raise ValueError on anything else."""
        try:
            voters, learners, stores, *more = msgpack.unpackb(encoded)
            seats, given, plan = more or ((), FIRST_GIVEN - 1, None)
            if any(type(store) is not bytes for _, store in stores):
                raise TypeError("a store ID is not a bin")
            return cls(
                tuple(int(v) for v in voters),
                tuple(int(v) for v in learners),
                tuple((int(replica), store) for replica, store in stores),
                tuple(Seat(int(replica), int(replica_id), str(address)) for replica, replica_id, address in seats),
                int(given),
                None if plan is None else Plan(*map(int, plan)),
            )
        except (ValueError, TypeError, AssertionError, msgpack.UnpackException) as error:
            raise ValueError(f"can't decode membership: {error!r}") from error
