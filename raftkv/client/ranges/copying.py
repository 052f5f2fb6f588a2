"""`copy` and `move`: in one transaction, or in batches, each of which is a transaction.

A source key is deleted only by a commit that has validated its version and writes its target. So no interruption and no
concurrent write loses a value.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing
from typing import TYPE_CHECKING, NamedTuple

from raftkv.client.batches import BATCH_BYTES, BulkWrite, in_halves
from raftkv.client.collections import Collections
from raftkv.client.ranges.comparing import Match, Side, is_equal, matches
from raftkv.client.ranges.groups import Pair
from raftkv.client.ranges.scan import Tally, key_range
from raftkv.client.txn.replacing import BY_EXPORT, collections_of, replace, with_elements
from raftkv.client.txn.scanned import ScanOptions
from raftkv.client.values import Collection, Value, as_key
from raftkv.protocol.errors import BadRequest, Conflict, TargetExists, TooLarge, show

if TYPE_CHECKING:
    from raftkv.client.kv import RaftKV
    from raftkv.client.txn.transaction import Transaction

BATCH_KEYS = 500
BATCHES_AT_ONCE = 4
IN_BATCHES = "pass batches=True, which is not atomic"


class Step(NamedTuple):
    """One key of a copy."""

    source: bytes
    target: bytes


class Copy(NamedTuple):
    """The arguments of `copy` or `move`. With `recursive`, `source` and `target` are prefixes."""

    source: bytes
    target: bytes
    recursive: bool
    overwrite: bool
    moves: bool

    @classmethod
    def of(cls, source: bytes | str, target: bytes | str, recursive: bool, overwrite: bool, moves: bool) -> Copy:
        """Validate the arguments. Raise TypeError, TooLarge or BadRequest."""
        source, target = as_key(source, "source"), as_key(target, "target")
        if recursive and (source.startswith(target) or target.startswith(source)):
            raise BadRequest(f"the prefixes {show(source)} and {show(target)} overlap: one begins with the other")
        if not target:
            raise BadRequest("the target is empty; name the key to write to")
        if source == target:
            raise BadRequest(f"the source and the target are the same key, {show(source)}")
        return cls(source, target, recursive, overwrite, moves)

    def target_of(self, key: bytes) -> bytes:
        return as_key(self.target + key[len(self.source) :])

    def sides(self, collections: Collections) -> tuple[Side, Side]:
        return Side.scanned(collections, self.source), Side.scanned(collections, self.target)

    async def run(self, kv: RaftKV, batches: bool, progress: Callable[[int], object] | None) -> int:
        """Copy the keys, and return their number."""
        if batches and not self.recursive:
            raise BadRequest("batches=True needs recursive=True")
        with kv._cluster.span("move" if self.moves else "copy", self.source):
            if batches:
                return await BatchedCopy(kv, self, progress).run()
            return len(await kv.run_transaction(self.within))

    async def within(self, txn: Transaction, *, dry_run: bool = False) -> list[Step]:
        """Add the whole copy to a transaction, or raise and add no write."""
        try:
            while True:
                own = self._own_writes(txn)
                if self.recursive:
                    keys = [key for key, _ in await txn._scan(key_range(self.source), ScanOptions(None, False, False))]
                else:
                    keys = [self.source]
                values = await self._read(txn, keys)
                if own == self._own_writes(txn):  # else another task has written one of the keys meanwhile
                    return self._write(txn, values, dry_run)
        except TooLarge as error:
            if error.advice != BY_EXPORT:
                error.advice = IN_BATCHES if self.recursive and error.what != "the key" else ""
            raise

    def _own_writes(self, txn: Transaction) -> dict[bytes, object]:
        return {key: item for key, item in txn._writes.items() if key.startswith((self.source, self.target))}

    async def _read(self, txn: Transaction, keys: list[bytes], *, resumes: bool = False) -> dict[bytes, Value]:
        """Return the values of the keys that exist. Raise TargetExists, but if it `resumes`, not for an equal one."""
        await txn.read_ahead([*keys, *(() if self.overwrite else map(self.target_of, keys))])
        values = {key: found for key in keys if (found := await txn._get(key)) is not None}
        sides = self.sides(collections_of(txn))
        for key in () if self.overwrite else list(values):
            if (target := await txn._get(self.target_of(key))) is not None:
                if not resumes or not await is_equal(*sides, Match(key[len(self.source) :], values[key], target)):
                    raise TargetExists(target.version, self.target_of(key))
                del values[key]
        try:
            return await with_elements(txn, values)
        except Conflict as conflict:
            await txn._fail(conflict)

    def _write(self, txn: Transaction, values: dict[bytes, Value], dry_run: bool) -> list[Step]:
        steps = [Step(key, self.target_of(key)) for key in values]
        writes: dict[bytes, Value | None] = {target: values[source] for source, target in steps}
        replace(txn, writes | dict.fromkeys(values if self.moves else ()), dry_run=dry_run)
        return steps


class BatchedCopy:
    """One recursive copy in batches. Repeating it resumes it: moved keys are gone, and equal copies are skipped."""

    def __init__(self, kv: RaftKV, copy: Copy, progress: Callable[[int], object] | None = None) -> None:
        self._kv = kv
        self._copy = copy
        self._collections = Collections(kv)
        self._call = kv._cluster.call("move" if copy.moves else "copy", is_write=True)
        self._bulk = BulkWrite(self._call.name)
        self._tally = Tally(progress)
        self._too_large: TooLarge | None = None

    @property
    def has_begun(self) -> bool:
        """Whether a batch may have been written."""
        return self._bulk.has_begun

    async def steps(self) -> AsyncGenerator[Step, None]:
        """Yield what `run` would do now. Raise TargetExists."""
        copy = self._copy
        source, target = copy.sides(self._collections)
        async with aclosing(matches(source, target, skips_equal=False)) as batches:
            async for batch in batches:
                for match in batch:
                    if match.old is None:
                        continue
                    if match.new is None or copy.overwrite:
                        yield Step(copy.source + match.name, as_key(copy.target + match.name))
                    elif copy.moves or not await is_equal(source, target, match):
                        raise TargetExists(match.new.version, copy.target + match.name)

    async def run(self) -> int:
        """Return how many keys were written. A target that exists at the start is refused before any write.

        A key that no transaction can write stays behind, and raises TooLarge after all others are written.
        """
        copy = self._copy
        if not copy.overwrite and [key async for key, _ in self._kv.scan(copy.target, limit=1, keys_only=True)]:
            async for _ in self.steps():
                pass
        running: deque[asyncio.Task[None]] = deque()
        with self._bulk, self._kv._cluster.unsettled(self._call):
            try:
                async with aclosing(self._collections.scan(copy.source)) as pages:
                    async for page in pages:
                        for batch in _batches(page, len(copy.target)):
                            if len(running) == BATCHES_AT_ONCE:
                                await running.popleft()
                            self._call.unknown = self._bulk.has_begun = True
                            running.append(asyncio.get_running_loop().create_task(in_halves(self._copy_batch, batch)))
                while running:
                    await running.popleft()
            finally:
                for task in running:
                    task.cancel()
                await asyncio.gather(*running, return_exceptions=True)
        if self._too_large is not None:
            raise self._too_large
        return self._tally.total

    async def _copy_batch(self, batch: list[Pair]) -> None:
        copy, scanned = self._copy, batch.copy()

        async def body(txn: Transaction) -> int:
            while scanned:  # only the first attempt uses the scan's values, which its commit validates
                key, found = scanned.pop()
                await txn._read(key, (found, found.version))
            values = await copy._read(txn, [key for key, _ in batch], resumes=not copy.moves)
            return len(copy._write(txn, values, dry_run=False))

        try:
            count = await self._bulk.step(lambda: self._kv.run_transaction(body))
        except TooLarge as error:
            if len(batch) > 1:
                raise
            self._too_large = self._too_large or error
        else:
            await self._tally.add(count)


def _batches(page: list[Pair], target_bytes: int) -> Iterator[list[Pair]]:
    """Split a page by size. A collection's size is unknown until it is read."""
    batch: list[Pair] = []
    size_bytes = 0
    for key, found in page:
        batch.append((key, found))
        size_bytes += (
            2 * len(key) + target_bytes + (BATCH_BYTES // 32 if type(found) is Collection else len(found.value))
        )
        if len(batch) == BATCH_KEYS or size_bytes >= BATCH_BYTES:
            yield batch
            batch, size_bytes = [], 0
    if batch:
        yield batch
