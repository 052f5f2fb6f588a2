"""A group's membership: voters, learners, and each member's store and address.

A member is identified by its *store ID* (generated randomly with its data directory), not its replica ID (`place`): a
wiped directory is a different store and not a voter. So Raft identifies each store by a member ID (`number`) that the
group never reuses. Initial members use their replica IDs as member IDs; stores added later get consecutive ones from
`FIRST_GIVEN`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import msgpack

FIRST_GIVEN = 1 << 16
"""The first number that a group gives to a store. All founders' ids are lower."""
NOBODY = -1


class Seat(NamedTuple):
    """Where member `replica` lives: at `address`, in `place`, the number that operators write as the 2 of 1/2."""

    replica: int
    place: int
    address: str


class Plan(NamedTuple):
    """A change of members that takes several entries: `joins` is to get a vote, and `leaves` (or `NOBODY`) to go."""

    joins: int
    leaves: int


@dataclass(frozen=True, slots=True)
class Membership:
    """Who belongs to a group: the numbers of its replicas with a vote (`voters`) and without one (`learners`).

    - `stores` has (replica, 16-byte id of its data directory) where that is known.
    - `seats` says where the members live, as far as the log has it.
    - `given` is the last number that was given to a store, or `FIRST_GIVEN` - 1.
    - `plan` is the change of members that is under way.

    All are in ascending order.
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
        """Return the number of the member that has this store; None if no member has it."""
        return next((member for member, known in self.stores if known == store), None)

    def seat_of(self, replica: int) -> Seat | None:
        return next((seat for seat in self.seats if seat.replica == replica), None)

    def place_of(self, replica: int) -> int:
        """Return the place of a member. A founder that the log has no seat of has its number as its place."""
        seat = self.seat_of(replica)
        return replica if seat is None else seat.place

    def at(self, place: int) -> tuple[int, ...]:
        """Return the members in a place. While one replaces another, both are in it, the older one first."""
        return tuple(member for member in self.members if self.place_of(member) == place)

    def is_removed(self, replica: int) -> bool:
        """Whether the replica once was a member, and isn't any more. If this is committed, it holds for ever.

        A replica with a higher number than any that was given here was admitted later.
        """
        return replica <= self.given and replica not in self.voters and replica not in self.learners

    def encode(self) -> bytes:
        """A msgpack array: [voters, learners, [[replica, store id], …]].

        From level 1 on, which has more than that to say, [[replica, place, address], …], `given` and `plan` follow.
        """
        fields: list[object] = [self.voters, self.learners, self.stores]
        if self.seats or self.plan is not None or self.given >= FIRST_GIVEN:
            fields += [self.seats, self.given, self.plan]
        encoded: bytes = msgpack.packb(fields)
        return encoded

    @classmethod
    def decode(cls, encoded: bytes) -> Membership:
        """Decode what `encode` has returned. Raise ValueError on anything else."""
        try:
            voters, learners, stores, *more = msgpack.unpackb(encoded)
            seats, given, plan = more or ((), FIRST_GIVEN - 1, None)
            if any(type(store) is not bytes for _, store in stores):
                raise TypeError("a store ID is not a bin")
            return cls(
                tuple(int(v) for v in voters),
                tuple(int(v) for v in learners),
                tuple((int(replica), store) for replica, store in stores),
                tuple(Seat(int(replica), int(place), str(address)) for replica, place, address in seats),
                int(given),
                None if plan is None else Plan(*map(int, plan)),
            )
        except (ValueError, TypeError, AssertionError, msgpack.UnpackException) as error:
            raise ValueError(f"can't decode membership: {error!r}") from error
