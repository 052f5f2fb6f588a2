"""The follower's requests to the groups: starts, trims and ends the trails, and reads their changes from a snapshot.

Functions raise RaftKVError.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

import msgspec

from raftkv.backup.continuous import increments
from raftkv.backup.continuous.increments import add_changes, weight_of
from raftkv.client.core import ClientCore
from raftkv.client.pinned import PinnedClient
from raftkv.client.rpc.cluster import bad_reply
from raftkv.client.tasks import gather_ordered
from raftkv.machines.commands.base import NO_SESSION
from raftkv.machines.commands.keys import SetTrail, TrailCommand, TrimTrail
from raftkv.protocol import typed
from raftkv.protocol.limits import PAGES_SHARDS_MAX
from raftkv.protocol.replies.trails import Changes, TrailPage, TrailPages
from raftkv.protocol.requests.reads import NO_FLAGS, TRAIL_PAGE_BYTES_MAX, ReadTrails, ReadUsers

WRITES_AT_ONCE: Final = 32
READS_AT_ONCE: Final = 8
PAGE_BYTES_MIN: Final = 512
READING_S: Final = 0.2
"""A page delays every write at the leader. So pages are only as large as it takes to finish within this time."""
PAGE_BYTES_MAX: Final = 4 * 1024
PAGES_PER_BACKLOG: Final = 16
"""Larger pages than PAGE_BYTES_MAX are only for a backlog that takes this many of them."""


class TrailBroken(Exception):
    """A shard has not recorded all of its changes, so the chain can't go on."""

    def __init__(self, shard: int) -> None:
        super().__init__(f"shard {shard} has stopped recording its changes")


async def set_trails(kv: ClientCore, chain: bytes, bytes_max: int) -> list[int]:
    """Begin the trails of a chain in all shards, or end all trails if `bytes_max` is 0. Return their positions."""
    writes = (_write(kv, shard, SetTrail(*NO_SESSION, chain, bytes_max)) for shard in range(await kv.shard_count()))
    return await gather_ordered(writes, WRITES_AT_ONCE)


async def trim_trails(kv: ClientCore, chain: bytes, positions: Mapping[int, int]) -> None:
    writes = (_write(kv, shard, TrimTrail(*NO_SESSION, chain, position)) for shard, position in positions.items())
    await gather_ordered(writes, WRITES_AT_ONCE)


async def _write(kv: ClientCore, shard: int, command: TrailCommand) -> int:
    call = kv._cluster.call(f"change of the trail of shard {shard}", is_write=True)
    await kv._cluster.router.shard_map(call)  # brings the cluster time, for the command's timestamp
    return await kv._cluster.write(call, shard, command, int)


class Capture:
    """Reads the changes in one snapshot since the `positions` of a chain, which it advances.

    `clocks_ms`, `users_num` and `rules` describe the snapshot, and are complete once it `is_done`.
    """

    def __init__(self, snapshot: PinnedClient, chain: bytes, positions: Sequence[int]) -> None:
        self.positions = list(positions)
        self.clocks_ms = [0] * len(positions)
        self.users_num = 0
        self.rules: set[tuple[bytes, int]] = set()
        self._snapshot = snapshot
        self._chain = chain
        self._users_shard = 0
        """A shard of the group that has the newest user table."""
        self._backlogs = dict.fromkeys(range(len(positions)), 0)
        """How many bytes of each unfinished trail are known to be left."""
        self._changes: dict[int, Changes] = {}
        self._weight = 0

    @property
    def is_done(self) -> bool:
        return not self._backlogs

    async def next_changes(self) -> dict[int, Changes]:
        """Return the next changes by shard, as many as fit into an increment. Raise TrailBroken."""
        self._changes, self._weight = {}, 0
        of_group: defaultdict[int, list[int]] = defaultdict(list)
        for shard in self._backlogs:
            of_group[self._snapshot.pins.owners[shard]].append(shard)
        parts = [
            shards[start : start + PAGES_SHARDS_MAX]
            for shards in of_group.values()
            for start in range(0, len(shards), PAGES_SHARDS_MAX)
        ]
        await gather_ordered(map(self._read_all, parts), READS_AT_ONCE)
        return self._changes

    async def users(self) -> bytes:
        """Return the user table `users_num`, as an encoded `UpdateUsers`."""
        call = self._snapshot._cluster.call("backup of the users")
        call.has_hashes = True
        request = ReadUsers(NO_FLAGS, self._users_shard)
        (table,) = await self._snapshot._read(call, request, partial(typed.decode, list[bytes]))
        return table

    async def _read_all(self, shards: list[int]) -> None:
        loop = asyncio.get_running_loop()
        began_s, pages_read, page_bytes, backlog_bytes = loop.time(), 0, PAGE_BYTES_MIN, 0
        while shards and self._weight < increments.WEIGHT_MAX:
            positions = [(shard, self.positions[shard]) for shard in shards]
            request = ReadTrails(NO_FLAGS, shards[0], self._chain, positions, page_bytes)
            call = self._snapshot._cluster.call("read of the trails")
            reply = await self._snapshot._read(call, request, partial(typed.decode, TrailPages))
            if reply.broken:
                raise TrailBroken(reply.broken[0])
            if [page.shard for page in reply.pages] != shards:
                raise bad_reply("a read of the trails")
            for page in reply.pages:
                self._add(page)
            self.rules.update(reply.rules)
            if reply.users_num > self.users_num:
                self.users_num, self._users_shard = reply.users_num, shards[0]
            shards = [shard for shard in shards if shard in self._backlogs]
            backlog_bytes = max(backlog_bytes, sum(self._backlogs[shard] for shard in shards))
            pages_read += 1
            page_bytes = _page_bytes(backlog_bytes, (loop.time() - began_s) / pages_read)

    def _add(self, page: TrailPage) -> None:
        if page.changes:
            try:
                later = msgspec.msgpack.decode(page.changes, type=Changes)
            except msgspec.DecodeError:
                raise bad_reply("a read of the trails") from None
            self._weight += weight_of(later, len(page.changes))
            if self._changes.setdefault(page.shard, later) is not later:
                add_changes(self._changes[page.shard], later)
        self.positions[page.shard], self.clocks_ms[page.shard] = page.position, page.clock_ms
        self._backlogs[page.shard] = page.end - page.position
        if page.position == page.end:
            del self._backlogs[page.shard]


def _page_bytes(backlog_bytes: int, read_s: float) -> int:
    """Return the size of the next page, if a read takes `read_s`."""
    bytes_max = min(max(PAGE_BYTES_MAX, backlog_bytes // PAGES_PER_BACKLOG), TRAIL_PAGE_BYTES_MAX)
    return min(max(PAGE_BYTES_MIN, int(backlog_bytes * read_s / READING_S)), bytes_max)
