"""A client's `copy` and `move`: in one transaction, or in batches, each of which is a transaction.

`txn/copying.py` does the work within each transaction.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing

from raftkv.client.batches import BATCH_BYTES, BulkWrite, in_halves
from raftkv.client.collections import Collections
from raftkv.client.core import ClientCore
from raftkv.client.ranges.comparing import is_equal, matches
from raftkv.client.ranges.groups import Pair
from raftkv.client.ranges.scan import Tally
from raftkv.client.txn.attempts import transact
from raftkv.client.txn.copying import Copy, Step
from raftkv.client.txn.core import TransactionCore
from raftkv.client.values import Collection, as_key
from raftkv.protocol.errors import BadRequest, TargetExists, TooLarge

BATCH_KEYS = 500
BATCHES_AT_ONCE = 4


async def run_copy(kv: ClientCore, copy: Copy, batches: bool, progress: Callable[[int], object] | None) -> int:
    """Copy the keys, and return their number."""
    if batches and not copy.recursive:
        raise BadRequest("batches=True needs recursive=True")
    with kv._cluster.span("move" if copy.moves else "copy", copy.source):
        if batches:
            return await BatchedCopy(kv, copy, progress).run()
        return len(await transact(kv, copy.within))


class BatchedCopy:
    """One recursive copy in batches. Repeating it resumes it: moved keys are gone, and equal copies are skipped."""

    def __init__(self, kv: ClientCore, copy: Copy, progress: Callable[[int], object] | None = None) -> None:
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
        if not copy.overwrite and await self._kv._has_keys(copy.target):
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

        async def body(txn: TransactionCore) -> int:
            while scanned:  # only the first attempt uses the scan's values, which its commit validates
                key, found = scanned.pop()
                await txn._read(key, (found, found.version))
            values = await copy._read(txn, [key for key, _ in batch], resumes=not copy.moves)
            return len(copy._write(txn, values, dry_run=False))

        try:
            count = await self._bulk.step(lambda: transact(self._kv, body))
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
