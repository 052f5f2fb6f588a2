"""`delete_prefix`: deletes the keys of each shard in slices, in all groups concurrently, and counts them exactly.

The servers find the keys (`DeleteSlice`).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial

from raftkv.client.batches import BulkWrite
from raftkv.client.ranges.groups import PAGE_BYTES_MAX, REQUESTS_AT_ONCE
from raftkv.client.ranges.scan import FIRST_PAGES_AT_ONCE, Page, Scanner, Tally
from raftkv.client.rpc.cluster import Cluster, bad_reply
from raftkv.client.tasks import gather_ordered
from raftkv.machines.commands.base import NO_SESSION
from raftkv.machines.commands.keys import DeleteSlice
from raftkv.protocol.frames import first_fields
from raftkv.protocol.limits import SLICE_KEYS_MAX

FEW_KEYS = SLICE_KEYS_MAX // FIRST_PAGES_AT_ONCE
"""Shards with at most this many keys get small slices, several of which a leader logs together."""
SLICES_PER_GROUP = 5
"""How many full slices are in flight at each group, to hide the round trips. The group's leader paces them."""


class PrefixDeletion:
    """One call of `RaftKV.delete_prefix`. `scanner` lists the keys; `delete` is the client's."""

    def __init__(
        self,
        cluster: Cluster,
        scanner: Scanner,
        delete: Callable[[bytes], Awaitable[bool]],
        progress: Callable[[int], object] | None,
    ) -> None:
        self._cluster = cluster
        self._scanner = scanner
        self._prefix = scanner.prefix
        self._delete = delete
        self._call = cluster.call("delete_prefix", is_write=True)
        self._bulk = BulkWrite(self._call.name)
        self._tally = Tally(progress)

    async def run(self, only: int | None = None) -> int:
        """Delete the keys in all shards, or in the shard `only`."""
        with self._bulk, self._cluster.unsettled(self._call):
            groups = await self._scanner.by_group() if only is None else [[only]]
            await gather_ordered(map(self._delete_in_group, groups), REQUESTS_AT_ONCE)
        return self._tally.total

    async def _delete_in_group(self, shards: list[int]) -> None:
        """Delete the keys of these shards. A read comes first, so that nothing is logged for the empty ones."""
        scanner = self._scanner
        pages = await scanner.first_pages(shards, scanner.after, FEW_KEYS)
        slots = asyncio.Semaphore(SLICES_PER_GROUP)

        async def delete(shard: int, page: Page | None) -> None:
            page = page or await scanner.page(shard, scanner.after, FEW_KEYS, PAGE_BYTES_MAX)
            pairs, last_key = scanner.within_bounds(page)
            low = next((key for key, _ in pairs), last_key)
            if low is not None and last_key is None:
                low = await self._delete_slice(shard, low, FEW_KEYS)
            while low is not None:
                low = await self._delete_slice(shard, low, SLICE_KEYS_MAX, slots)

        await gather_ordered((delete(shard, pages.pop(shard, None)) for shard in shards), FIRST_PAGES_AT_ONCE)

    async def _delete_slice(
        self, shard: int, low: bytes, keys_max: int, slots: asyncio.Semaphore | None = None
    ) -> bytes | None:
        """Delete the shard's next keys from `low` on. Return where the next slice begins, or None at the end."""
        cluster, high = self._cluster, self._scanner.keys.high
        locked: list[bytes] = []
        resume: bytes | None = None

        async def write() -> int:
            nonlocal locked, resume
            call = cluster.call(self._call.name, self._prefix or None, is_write=True)
            result = await cluster.write(call, shard, DeleteSlice(*NO_SESSION, self._prefix, low, high, keys_max), list)
            deleted, locked, resume = first_fields(result, 3)
            is_valid = type(deleted) is int and (resume is None or (type(resume) is bytes and resume > low))
            if not is_valid or type(locked) is not list or not all(self._is_in_range(key) for key in locked):
                raise bad_reply("a write")
            return int(deleted)

        async with slots or contextlib.nullcontext():
            self._call.unknown = self._bulk.has_begun = True
            deleted = await self._bulk.step(write)
        await self._tally.add(deleted)
        await self._delete_singly(locked)
        return None if resume == high else resume

    def _is_in_range(self, key: object) -> bool:
        return type(key) is bytes and self._scanner.keys.holds(key)

    async def _delete_singly(self, keys: list[bytes]) -> None:
        """Delete keys with a request each, which waits for the key's lock."""
        deletes = (self._bulk.step(partial(self._delete, key)) for key in keys)
        await self._tally.add(sum(await gather_ordered(deletes, REQUESTS_AT_ONCE)))
