"""A simulated cluster with watchers, which record their events."""

from __future__ import annotations

import asyncio
from typing import Any

from raftkv.client.kv import RaftKV
from raftkv.client.watch.events import Change, Changes, Event, Progress, Reset, Synced
from raftkv.daemons.shardkv.watches.requests import Watches
from raftkv.machines.slots import shard_of
from raftkv.sim.cluster import Group, shards_of
from raftkv.sim.process import DaemonProcess
from tests.acceptance.kv_rig import Clerk
from tests.acceptance.rigs import NO_LIMIT
from tests.daemons.shardkv.loss_rig import KEYS, SHARDS, LossRig

__all__ = ["KEYS", "LOG_BYTES", "SHARDS", "WatchRig", "Watcher", "by_shard", "watches_of"]

LOG_BYTES = 4096


class Watcher:
    """Consumes a watch in its own process, except while `is_paused`."""

    def __init__(self, rig: WatchRig, prefix: bytes, timeout_s: float, reads: Any, options: dict[str, Any]) -> None:
        self.rig = rig
        self.clerk: Clerk = rig.clerk(timeout_s)
        self.kv = RaftKV(rig.cluster.controllers, timeout_s=timeout_s, rng=self.clerk.rng, reads=reads)
        self.watch = self.kv.watch(prefix, **options)
        self.events: list[Event] = []
        self.is_paused = False
        self.clerk.do(self.watch.__aenter__())
        self.task = self.clerk.spawn(self._consume())

    async def _consume(self) -> None:
        async for event in self.watch:
            self.events.append(event)
            while self.is_paused:
                await asyncio.sleep(0.05)

    @property
    def changes(self) -> list[Change]:
        return [change for event in self.events if isinstance(event, Changes) for change in event]

    @property
    def values(self) -> list[bytes | None]:
        return [change.value for change in self.changes]

    @property
    def resets(self) -> list[str]:
        return [event.reason for event in self.events if isinstance(event, Reset)]

    @property
    def as_of(self) -> float:
        return max((event.as_of for event in self.events if isinstance(event, Progress)), default=-1e18)

    @property
    def is_synced(self) -> bool:
        return any(isinstance(event, Synced) for event in self.events)

    @property
    def pairs(self) -> dict[bytes, bytes | None]:
        """The cache that the events add up to."""
        pairs: dict[bytes, bytes | None] = {}
        for event in self.events:
            if isinstance(event, Reset):
                pairs.clear()
            for change in event if isinstance(event, Changes) else ():
                pairs[change.key] = change.value
                if change.kind in ("delete", "expire"):
                    del pairs[change.key]
        return pairs

    def clock_s(self) -> float:
        assert self.clerk.process.loop is not None
        return self.clerk.process.loop.time()

    def catch_up(self) -> Watcher:
        """Wait until the watch promises that it has delivered all writes so far."""
        now_s = self.clock_s()
        self.rig.wait_until(lambda: self.task.done or self.as_of >= now_s, "progress", 30)
        assert not self.task.done, self.task.error
        return self

    def close(self) -> str:
        """Return the token of the last event."""
        self.clerk.do(self.watch.close())
        return self.watch.token


class WatchRig(LossRig):
    """Groups of three replicas. Each of KEYS has the value "old"."""

    def __init__(self, groups: int = 1, *, log_bytes: int = NO_LIMIT) -> None:
        super().__init__(groups=groups, max_raft_state=log_bytes)

    def trim_logs(self) -> list[Change]:
        """Write enough that logs of LOG_BYTES lose their present entries. Return the changes."""
        written = [self.put(KEYS[0], bytes([number]) * (LOG_BYTES // 4)) for number in range(20)]
        self.sleep(0.2)
        return written

    def watch(self, prefix: bytes = b"", *, timeout_s: float = 4.0, reads: str = "leader", **options: Any) -> Watcher:
        return Watcher(self, prefix, timeout_s, reads, options)

    def token(self, prefix: bytes = b"", **options: Any) -> str:
        return self.watch(prefix, **options).close()

    def put(self, key: bytes, value: bytes) -> Change:
        """Return the change that watchers must see."""
        return Change("put", key, value, self.admin.do(self.admin.kv.put(key, value)), shard_of(key, SHARDS))

    def put_many(self, pairs: dict[bytes, bytes]) -> None:
        """Write keys of one shard in one transaction."""

        async def write(txn: Any) -> None:
            for key, value in pairs.items():
                await txn.put(key, value)

        self.admin.do(self.admin.kv.run_transaction(write))

    def stored(self, prefix: bytes = b"") -> dict[bytes, bytes]:
        async def scan() -> dict[bytes, bytes]:
            return {key: found.value async for key, found in self.admin.kv.scan(prefix)}

        return self.admin.do(scan())

    def owner(self, shard: int) -> Group:
        return self.group_of(self.admin.do(self.admin.controllers.query()).owner(shard))

    def move(self, shard: int, gid: int) -> None:
        self.admin.do(self.admin.controllers.move(shard, gid))
        self.wait_until(lambda: shards_of(self.leader(self.group_of(gid))).serves(shard), "arrival")

    def join_again(self, gid: int) -> None:
        self.admin.do(self.admin.controllers.join({gid: list(self.group_of(gid).addresses.values())}))

    def followers(self, gid: int = 1) -> list[DaemonProcess]:
        leader = self.leader(self.group_of(gid))
        return [process for process in self.group_of(gid).processes if process is not leader]

    def reboot(self, process: DaemonProcess) -> None:
        process.kill()
        process.start()
        self.wait_equal()


def watches_of(process: DaemonProcess) -> Watches:
    daemon: Any = process.daemon
    watches: Watches = daemon.role.watches
    return watches


def by_shard(changes: list[Change]) -> list[Change]:
    """Sort by shard only, which keeps the order within each."""
    return sorted(changes, key=lambda change: change.shard)
