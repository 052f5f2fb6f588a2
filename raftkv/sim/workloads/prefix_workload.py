"""Clients that fill a prefix, scan, count, list and delete it, and the check that each result is exact.

Only one user writes under each prefix, so it knows every key. A transaction inserts the last keys just before each
request, which then finds them committed but still prepared. After a failed write the user abandons the prefix.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from itertools import count
from typing import TYPE_CHECKING, Any

from raftkv.client.kv import RaftKV
from raftkv.client.ranges.deleting import PrefixDeletion
from raftkv.client.ranges.groups import Reply, Span
from raftkv.client.ranges.names import name_batches
from raftkv.client.ranges.scan import Scanner, Tally, key_range
from raftkv.client.tasks import gather_ordered
from raftkv.machines.key_ranges import KeyRange
from raftkv.protocol.errors import Aborted, Busy, Conflict, Locked, OutcomeUnknown, Unavailable, WrongPeer
from raftkv.sim.scenario import draw

if TYPE_CHECKING:
    from raftkv.sim.cluster import Cluster


class _SmallPages(Scanner):
    """Asks for `keys_max` keys at a time, so that a few keys take many requests."""

    keys_max = 1

    async def _range(self, range_flags: int, span: Span, pairs_max: int, bytes_max: int) -> Reply:
        return await super()._range(range_flags, span, min(pairs_max, self.keys_max), bytes_max)


class _SmallSlices(PrefixDeletion):
    """Likewise, for slices."""

    keys_max = 1

    async def _delete_slice(self, shard: int, low: bytes, keys_max: int, slots: Any = None) -> bytes | None:
        return await super()._delete_slice(shard, low, min(keys_max, self.keys_max), slots)


async def run_prefix_users(cluster: Cluster, number: int, kv: RaftKV) -> None:
    """Run the users of client process `number` until the workload stops."""
    process = cluster.workload.processes[number]
    names = [f"{process.host}.{process.incarnation}.{user}" for user in range(cluster.scenario.prefixes.users)]
    await asyncio.gather(*(PrefixUser(cluster, kv, name).main() for name in names))


class PrefixUser:
    """One sequential user. It takes a new prefix for each cycle."""

    def __init__(self, cluster: Cluster, kv: RaftKV, name: str) -> None:
        self._cluster = cluster
        self._plan = cluster.scenario.prefixes
        self._kv = kv
        self._name = name.encode()
        self._rng: random.Random = cluster.world.rng(f"prefixes of {name}")
        self._numbers = count()
        self._prefix = b""
        self._keys: list[bytes] = []
        self._deleted: list[bytes] = []
        """The prefixes whose deletion was acknowledged."""

    async def main(self) -> None:
        while not self._cluster.workload.stopping:
            with suppress(Unavailable, OutcomeUnknown, Busy, Locked, Conflict, Aborted, WrongPeer):
                await self._cycle()
            await asyncio.sleep(draw(self._rng, self._plan.think_s))
        for prefix in self._deleted:  # a migration must not have brought any key back
            with suppress(Unavailable, Busy, Locked, WrongPeer):
                self._expect("the final count", prefix, await self._kv.count(prefix), 0)

    async def _cycle(self) -> None:
        rng, kv = self._rng, self._kv
        tag = b"{%d}" % rng.randrange(100) if rng.random() < 0.2 else b""
        self._prefix, self._keys = b"p/%s/%d/%s" % (self._name, next(self._numbers), tag), []
        await kv.put_many((key, key) for key in self._new_keys(round(draw(rng, self._plan.keys))))
        for step in (self._scan, self._scan, self._count, self._list, self._scan, self._delete):
            if rng.random() < 0.5:
                async with kv.transaction() as txn:
                    for key in self._new_keys(3):
                        await txn.put(key, key)
            scanner = _SmallPages(kv._cluster, kv._read, KeyRange(self._prefix), keys_only=step != self._scan)
            scanner.keys_max = round(draw(rng, self._plan.page_keys))
            await step(scanner)
            self._cluster.recorder.completed += 1

    def _new_keys(self, number: int) -> list[bytes]:
        keys = [b"%s%d.%d" % (self._prefix, self._rng.randrange(100), next(self._numbers)) for _ in range(number)]
        self._keys = sorted(self._keys + keys)
        return keys

    async def _scan(self, scanner: Scanner) -> None:
        rng = self._rng
        after, limit = rng.choice([None, None, rng.choice(self._keys)]), rng.choice([None, None, rng.randint(1, 20)])
        reverse = rng.random() < 0.5
        scanner.keys = key_range(self._prefix, after=after, reverse=reverse)
        found = [(key, value.value) async for batch in scanner.batches(limit, reverse) for key, value in batch]
        expected = sorted([(key, key) for key in self._keys if scanner.keys.holds(key)], reverse=reverse)[:limit]
        self._expect("a scan", self._prefix, found, expected)

    async def _count(self, scanner: Scanner) -> None:
        await scanner.count(tally := Tally(None))
        self._expect("a count", self._prefix, tally.total, len(self._keys))

    async def _list(self, scanner: Scanner) -> None:
        delimiter, start = self._rng.choice([b".", b"1", b"1."]), len(self._prefix)
        found = [each.name async for batch in name_batches(scanner, (delimiter,)) for each in batch]
        expected = {self._prefix + b"".join(key[start:].partition(delimiter)[:2]) for key in self._keys}
        self._expect("a listing", self._prefix, found, sorted(expected))

    async def _delete(self, scanner: _SmallPages) -> None:
        kv = self._kv
        deletion = _SmallSlices(kv._cluster, scanner, kv.delete, None)
        deletion.keys_max = scanner.keys_max
        deleted, _ = await gather_ordered([deletion.run(), self._lock_briefly()], 2)
        self._expect("the deletion", self._prefix, deleted, len(self._keys))
        self._deleted.append(self._prefix)

    async def _lock_briefly(self) -> None:
        if self._rng.random() < 0.3:
            async with self._kv.transaction() as txn:
                await txn.lock(self._keys[-1])
                await asyncio.sleep(draw(self._rng, self._plan.think_s))

    def _expect(self, what: str, prefix: bytes, found: object, expected: object) -> None:
        if found != expected:
            self._cluster.violate(f"PrefixesAreExact: {what} of {prefix!r} returned {found}, not {expected}")
