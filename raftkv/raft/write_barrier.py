"""The write barrier (`WriteBarrier`): briefly pauses a group, so that a backup is a consistent snapshot of all groups.

A `WRITE_BARRIER` entry sets or releases the barrier. While it is set, no entry changes the state machine: no command
takes effect, and group time stops, so no key expires. Barriers have unique, increasing numbers. A barrier that lasts
too long is released automatically; a client that then tries to release it is told that it has already ended.
"""

from __future__ import annotations

from dataclasses import dataclass

import msgpack

NUMBER_MAX = 1 << 62


@dataclass(frozen=True, slots=True)
class WriteBarrier:
    """In an entry: a request to set or release barrier `number`. As a state: the last barrier, and if it is set."""

    number: int = 0
    is_on: bool = False

    def then(self, wanted: WriteBarrier) -> WriteBarrier:
        """Return the state after an entry that requests `wanted`.

        A barrier is set at most once, even if its entry is duplicated or late. While one is set, no other can be.
        """
        if self.is_on:
            return WriteBarrier(self.number) if wanted == WriteBarrier(self.number) else self
        return wanted if wanted.number > self.number else self

    def encode(self) -> bytes:
        """A msgpack array: [number, is_on]."""
        encoded: bytes = msgpack.packb([self.number, self.is_on])
        return encoded

    @classmethod
    def decode(cls, encoded: bytes) -> WriteBarrier:
        """Decode the output of `encode`. Raise ValueError on anything else."""
        try:
            number, is_on = msgpack.unpackb(encoded)
        except (ValueError, TypeError, msgpack.UnpackException) as error:
            raise ValueError(f"can't decode write barrier: {error!r}") from error
        if type(number) is not int or not 0 <= number <= NUMBER_MAX or type(is_on) is not bool:
            raise ValueError(f"invalid write barrier: {number!r}, {is_on!r}")
        return cls(number, is_on)
