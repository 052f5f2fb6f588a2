"""A halt: a short time in which a group carries out nothing, so that a backup sees all groups at one instant.

An entry of the kind `HALT` halts the group or lets it go on. Between the two no entry changes the state machine: no
command takes effect, and the group's clock stands still, so that no key expires. Every halt has a number of its own,
which is higher than those before. A group that has been halted for too long goes on by itself; whoever wants it to go
on learns then that the halt was over already.
"""

from __future__ import annotations

from dataclasses import dataclass

import msgpack

NUMBER_MAX = 1 << 62


@dataclass(frozen=True, slots=True)
class Halt:
    """In an entry, what is wanted: that halt `number` begins, or ends. As a state, the last halt, and if it lasts."""

    number: int = 0
    is_on: bool = False

    def then(self, wanted: Halt) -> Halt:
        """Return the state after an entry that wants `wanted`.

        No number halts a group twice, however often or late its entry comes. While one halt lasts no other can begin.
        """
        if self.is_on:
            return Halt(self.number) if wanted == Halt(self.number) else self
        return wanted if wanted.number > self.number else self

    def encode(self) -> bytes:
        """A msgpack array: [number, is_on]."""
        encoded: bytes = msgpack.packb([self.number, self.is_on])
        return encoded

    @classmethod
    def decode(cls, encoded: bytes) -> Halt:
        """Decode what `encode` has returned. Raise ValueError on anything else."""
        try:
            number, is_on = msgpack.unpackb(encoded)
        except (ValueError, TypeError, msgpack.UnpackException) as error:
            raise ValueError(f"not an encoded halt: {error!r}") from error
        if type(number) is not int or not 0 <= number <= NUMBER_MAX or type(is_on) is not bool:
            raise ValueError(f"not a halt: {number!r}, {is_on!r}")
        return cls(number, is_on)
