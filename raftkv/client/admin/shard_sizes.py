"""Has replicas scan shards for their sizes (`InspectSizes`): all groups at once, each shard by shard."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, NamedTuple

from raftkv.client.admin.inspection import inspect
from raftkv.client.admin.shard_load import Layout, poll_layout
from raftkv.client.rpc.cluster import bad_reply
from raftkv.client.tasks import gather_ordered
from raftkv.protocol.errors import Denied, NotAuthenticated, RaftKVError
from raftkv.protocol.replies.inspection import LARGEST_KEYS, SizeReply
from raftkv.protocol.requests.inspection import InspectSizes

if TYPE_CHECKING:
    from raftkv.client.admin.controllers import Controllers

PAGE_TIMEOUT_S = 3.0
RETRY_S = 2.5
"""For how long after the last progress the remaining shards are retried. That outlasts an election or a handoff."""
RETRY_PAUSE_S = 0.25
GROUPS_AT_ONCE = 64


class TagSize(NamedTuple):
    """A hash tag's keys and bytes, which are lower bounds unless `is_exact`. `name` is None if it is hidden."""

    name: bytes | None
    keys: int
    size_bytes: int
    is_exact: bool


class KeySize(NamedTuple):
    """`key` is None if it is hidden."""

    key: bytes | None
    size_bytes: int
    shard: int


class ShardSize(NamedTuple):
    """A shard's keys and bytes, its largest hash tag, and its largest key."""

    keys: int
    size_bytes: int
    tag: TagSize | None
    key: KeySize | None


class SizeScan:
    """One measurement. Each shard with an owner ends up in `sizes`, or with the reason in `failures`.

    `on_progress` gets the number of finished shards and the bytes so far.
    """

    def __init__(self, client: Controllers, timeout_s: float, on_progress: Callable[[int, int], None]) -> None:
        self.sizes: dict[int, ShardSize] = {}
        self.largest: list[KeySize] = []
        self.failures: dict[int, str] = {}
        self._client = client
        self._timeout_s = timeout_s
        self._on_progress = on_progress
        self._scanned_bytes = 0

    async def run(self, layout: Layout, shards: Iterable[int]) -> None:
        """Raise RaftKVError if no controller responds, or the user is refused."""
        loop = asyncio.get_running_loop()
        pending = [shard for shard in shards if layout.gid_of(shard)]
        deadline_s = loop.time() + RETRY_S
        while True:
            self.failures = {shard: layout.gap(shard) for shard in pending}
            by_group: dict[int, list[int]] = {}
            for shard in pending:
                if shard in layout.servers:
                    by_group.setdefault(layout.servers[shard], []).append(shard)
            await gather_ordered([self._scan_group(layout, *each) for each in by_group.items()], GROUPS_AT_ONCE)
            if len(self.failures) < len(pending):
                deadline_s = loop.time() + RETRY_S
            pending = list(self.failures)
            if not pending or loop.time() > deadline_s:
                return
            await asyncio.sleep(RETRY_PAUSE_S)
            layout = await poll_layout(self._client, self._timeout_s)

    async def _scan_group(self, layout: Layout, gid: int, shards: list[int]) -> None:
        """Use the follower that has applied the most, and after a failure the next one. The leader comes last."""
        leader = layout.leaders[gid]
        answers = {at: answer for at in layout.groups[gid] if (answer := layout.answers.get(at)) and "load" in answer}
        addresses = sorted(answers, key=lambda at: (answers[at] is leader, -answers[at].get("applied_index", 0)))
        failure = f"group {gid} is not serving yet"
        for shard in shards:
            while addresses and shard not in self.sizes:
                try:
                    await self._scan_shard(addresses[0], shard, leader["commit_index"])
                except (Denied, NotAuthenticated):
                    raise
                except (RaftKVError, OSError) as error:
                    failure = f"group {gid} at {addresses.pop(0)}: {error}"
            if shard in self.sizes:
                del self.failures[shard]
            else:
                self.failures[shard] = failure

    async def _scan_shard(self, address: str, shard: int, index: int) -> None:
        page = size_bytes = 0
        timeout_s = min(self._timeout_s, PAGE_TIMEOUT_S)
        try:
            while shard not in self.sizes:
                reply: SizeReply = await inspect(
                    self._client, address, InspectSizes(shard, page, index), timeout_s=timeout_s
                )
                self._scanned_bytes += reply["size_bytes"] - size_bytes
                page, size_bytes = page + 1, reply["size_bytes"]
                if reply["done"]:
                    self._record(shard, reply)
                self._on_progress(len(self.sizes), self._scanned_bytes)
        except (KeyError, TypeError, ValueError) as error:
            raise error if isinstance(error, RaftKVError) else bad_reply("a sizes request") from None
        finally:
            if shard not in self.sizes:
                self._scanned_bytes -= size_bytes

    def _record(self, shard: int, reply: SizeReply) -> None:
        keys = [KeySize(key, size_bytes, shard) for key, size_bytes in reply["largest"]]
        tag = None if reply["tag"] is None else TagSize(*reply["tag"])
        self.sizes[shard] = ShardSize(reply["keys"], reply["size_bytes"], tag, keys[0] if keys else None)
        self.largest = sorted([*self.largest, *keys], key=lambda each: (-each.size_bytes, each.shard))[:LARGEST_KEYS]
