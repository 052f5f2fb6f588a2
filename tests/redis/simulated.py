"""A simulated cluster whose daemons have Redis gateways."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raftkv.daemons.options import DaemonOptions
from raftkv.machines.slots import shard_of
from raftkv.sim.cluster import redis_address
from raftkv.sim.workloads.redis_user import Gateways
from tests.acceptance.kv_rig import Rig
from tests.acceptance.rigs import Task


class GatewayRig(Rig):
    """Each group has one replica. `other` is a native client."""

    def __init__(self, groups: int = 2, coordinators: int = 1, mode: str = "plain", **options: Any) -> None:
        def configure(daemon: DaemonOptions) -> DaemonOptions:
            if daemon.role != "shardkv":
                return daemon
            return replace(daemon, redis_listen=redis_address(daemon.listen), redis_mode=mode)

        super().__init__(1, 0, groups=groups, coordinators=coordinators, daemon_options=configure, **options)
        self.other = self.clerk()
        self.sleep(2)

    def keys_of(self, gid: int, count: int) -> list[str]:
        owners = self.other.do(self.other.controllers.query()).owners
        keys = (f"k{number}" for number in range(100 * count))
        return [key for key in keys if owners[shard_of(key.encode(), self.shards)] == gid][:count]

    def send(self, *commands: str | list[str], gid: int = 1) -> Task[list[Any]]:
        """Start a pipeline at this group's daemon. A string is split at its blanks, and an error becomes a str."""
        clerk = self.clerk()
        (host,) = next(group.hosts for group in self.cluster.serving_groups if group.gid == gid)
        split = [[word.encode() for word in (each.split() if isinstance(each, str) else each)] for each in commands]

        async def run() -> list[Any]:
            gateway = Gateways(lambda: [host], clerk.rng, 60)
            await gateway.connect()
            return [str(each) if isinstance(each, Exception) else each for each in await gateway.pipeline(split)]

        return clerk.spawn(run())

    def call(self, *commands: str | list[str], gid: int = 1) -> list[Any]:
        return self.replies(self.send(*commands, gid=gid))

    def replies(self, task: Task[list[Any]]) -> list[Any]:
        self.finish_all([task], 60)
        return task.result
