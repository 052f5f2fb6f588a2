"""Finds and reads the increments of one chain. Methods raise BackupError and OSError.

A missing increment below a higher number is damage, not the end of the chain. Damage must never change the result of a
search silently, but it only matters if the restore needs that increment.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing, suppress
from itertools import islice
from typing import Final, NamedTuple

from raftkv.backup.continuous import increments
from raftkv.backup.continuous.increments import Body, Header, add_changes, has_reached, weight_of
from raftkv.backup.continuous.shelves import Shelf, name_of
from raftkv.backup.errors import IncrementDamaged
from raftkv.backup.manifest import utc_text
from raftkv.protocol.replies.trails import Changes

HEADER_READ_BYTES: Final = 4096
FIRST_READ_BYTES: Final = 1 << 20
READS_AT_ONCE: Final = 16
"""The beginnings of so many increments are read ahead, which for most is all of them."""


class Step(NamedTuple):
    """The sum of some increments up to number `last`."""

    changes: dict[int, Changes]
    last: Header


class Chain:
    """The chain `id`, whose increments had these `numbers` when it was opened."""

    def __init__(self, shelf: Shelf, id: bytes, numbers: range) -> None:
        self.id = id
        self.numbers = numbers
        self._shelf = shelf

    @classmethod
    async def open(cls, shelf: Shelf, id: bytes) -> Chain:
        return cls(shelf, id, await shelf.numbers(id))

    def where(self, number: int) -> str:
        return f"{self._shelf.place}/{name_of(self.id, number)}"

    # ---- single increments

    async def header(self, number: int) -> Header:
        header, _ = await self._beginning(number, HEADER_READ_BYTES)
        return header

    async def read(self, number: int) -> tuple[Header, Body]:
        header, content = await self._beginning(number, FIRST_READ_BYTES)
        return header, increments.decode_body(await self._rest(header, content), self.where(number))

    async def _beginning(self, number: int, length: int) -> tuple[Header, bytes]:
        where, content = self.where(number), await self._part(number, 0, length)
        if (end := increments.body_offset(content, where)) > len(content) == length:
            content += await self._part(number, length, end - length)
        header = increments.decode_header(content, where)
        if (header.chain, header.number) != (self.id, number):
            raise IncrementDamaged(where, f"has been replaced by {name_of(header.chain, header.number)}")
        return header, content

    async def _rest(self, header: Header, content: bytes) -> memoryview:
        """Return the verified body, given the result of `_beginning` for FIRST_READ_BYTES."""
        where = self.where(header.number)
        left_bytes = increments.body_offset(content, where) + header.body_bytes - len(content)
        if len(content) >= FIRST_READ_BYTES and left_bytes >= 0:
            content += await self._part(header.number, len(content), left_bytes + 1)  # one more shows a longer file
        return increments.checked_body(header, content, where)

    async def _part(self, number: int, start: int, length: int) -> bytes:
        if (content := await self._shelf.read(self.id, number, start, length)) is None:
            raise IncrementDamaged(self.where(number), "is missing")
        return content

    # ---- searching

    async def _last_where(self, holds: Callable[[Header], bool], stop: int | None = None) -> Header | None:
        """Bisect for the last increment below `stop` of which something `holds` that is true of all earlier ones.

        If the result is too early because of damage, the increment after it can't be read.
        """
        found, low, high = None, self.numbers.start, self.numbers.stop if stop is None else stop
        while low < high:
            middle = (low + high) // 2
            header = await self._readable_from(middle, high)
            if header is None:
                high = middle
            elif holds(header):
                found, low = header, header.number + 1
            else:
                high = header.number
        return found

    async def _readable_from(self, start: int, stop: int) -> Header | None:
        """Return the header of `start`, or else of a later increment. This gets past a hole of any length."""
        while start < stop:
            with suppress(IncrementDamaged):
                return await self.header(start)
            start = (start + stop + 1) // 2
        return None

    async def last_by(self, at_ms: int | None) -> Header | None:
        return await self._last_where(lambda header: at_ms is None or header.made_ms <= at_ms)

    async def last_cut(self, at_ms: int | None) -> Header | None:
        """Return the latest cut, or the latest that was made by `at_ms`; None if the shelf has no such cut."""
        found = await self.last_by(at_ms)
        if found is not None and found.last_cut in self.numbers:
            cut = found if found.is_cut else await self.header(found.last_cut)
        else:
            cut = None
        following = self.numbers.start if found is None else found.number + 1
        if following in self.numbers and (found is None or found.made_ms != at_ms):  # or the next one is later
            try:
                await self.header(following)
            except IncrementDamaged as damage:
                raise _with_advice(damage, cut) from None
        return cut

    async def first_after(self, positions: Sequence[int], stop: int | None = None) -> int | None:
        """Return the number from which a full backup with these positions needs the increments; None if it is gone."""
        found = await self._last_where(lambda header: has_reached(positions, header.starts), stop)
        return None if found is None else found.number

    # ---- reading in order

    async def verify(self, numbers: range, advance: Callable[[int], None]) -> None:
        """Read these increments, and raise IncrementDamaged at the first that is damaged. `advance` counts them."""
        async with aclosing(self._verified(numbers)) as bodies:
            async for _ in bodies:
                advance(1)

    async def steps(self, numbers: range, base: Sequence[int]) -> AsyncGenerator[Step]:
        """Yield the changes in these increments, except those that a full backup with the positions `base` has."""
        changes: dict[int, Changes] = {}
        weight = 0
        async with aclosing(self._verified(numbers)) as bodies:
            async for header, encoded in bodies:
                weight += len(encoded)
                for shard, later in increments.decode_body(encoded, self.where(header.number)).changes.items():
                    if header.positions[shard] > base[shard]:
                        weight += weight_of(later)
                        if changes.setdefault(shard, later) is not later:
                            add_changes(changes[shard], later)
                if weight >= increments.WEIGHT_MAX or header.number == numbers[-1]:
                    yield Step(changes, header)
                    changes, weight = {}, 0

    async def _verified(self, numbers: range) -> AsyncGenerator[tuple[Header, memoryview]]:
        reads = (asyncio.ensure_future(self._beginning(number, FIRST_READ_BYTES)) for number in numbers)
        ahead = deque(islice(reads, READS_AT_ONCE))
        previous: Header | None = None
        cut: Header | None = None
        try:
            while ahead:
                header, content = await ahead[0]
                ahead.popleft()
                ahead.extend(islice(reads, 1))
                if previous is not None and header.starts != previous.positions:
                    raise IncrementDamaged(self.where(header.number), "does not continue the increment before it")
                yield header, await self._rest(header, content)
                previous, cut = header, header if header.is_cut else cut
        except IncrementDamaged as damage:
            raise _with_advice(damage, cut) from None
        finally:
            for read in ahead:
                read.cancel()
            await asyncio.gather(*ahead, return_exceptions=True)


def _with_advice(damage: IncrementDamaged, intact: Header | None) -> IncrementDamaged:
    """Name the time of the last cut before the damage, with its milliseconds."""
    if intact is None:
        return damage
    at = utc_text(intact.made_ms, has_ms=True)
    return IncrementDamaged(damage.where, damage.problem, f"restore the state before it with --at {at}")
