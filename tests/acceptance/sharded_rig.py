"""The simulated cluster of the sharding scenarios."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.slots import shard_of
from raftkv.sim.cluster import Group, shards_of
from tests.acceptance.kv_rig import Clerk, Rig
from tests.acceptance.rigs import Task

SETTLE_S = 20.0


class ShardedRig(Rig):
    """One controller and three groups of three, none of which has joined; `values` are what the keys must hold."""

    def __init__(self, seed: int, *, unreliable: bool = False, max_raft_state: int = -1) -> None:
        super().__init__(3, seed, groups=3, join=False, unreliable=unreliable, max_raft_state=max_raft_state)
        self.admin = self.clerk()
        self.values: dict[bytes, bytes] = {}

    def group_of(self, gid: int) -> Group:
        return self.cluster.groups[gid]

    def join_gids(self, *gids: int) -> None:
        self.admin.do(self.admin.controllers.join({gid: list(self.group_of(gid).addresses.values()) for gid in gids}))

    def leave(self, *gids: int) -> None:
        self.admin.do(self.admin.controllers.leave(gids))

    def put_keys(self, clerk: Clerk, count: int, size_bytes: int = 5) -> None:
        for number in range(count):
            key, value = b"%d" % number, self.rng.randbytes(size_bytes)
            clerk.do(clerk.put(key, value))
            self.values[key] = value

    def round(self, clerk: Clerk, append: bool = True) -> None:
        for key in self.values:
            found = clerk.do(clerk.get(key))
            assert found is not None and found.value == self.values[key], f"seed {self.seed}: {key!r}"
            if append:
                clerk.do(clerk.append(key, b"+%d" % len(self.values[key])))
                self.values[key] += b"+%d" % len(self.values[key])

    def stop_groups(self, *gids: int) -> None:
        for gid in gids:
            for process in self.group_of(gid).processes:
                if process.running:
                    self.crash(process)

    def start_groups(self, *gids: int) -> None:
        for gid in gids:
            for process in self.group_of(gid).processes:
                process.start()

    def settle(self, within_s: float = SETTLE_S) -> None:
        """Until every shard is where it belongs, and nowhere else."""
        self.cluster.joined = True
        self.wait_until(lambda: self.cluster.trouble() is None, "end of the moves", within_s)
        assert self.cluster.left_behind() is None

    def machine(self, gid: int) -> KvMachine:
        return shards_of(self.leader(self.group_of(gid)))

    def keys_at(self, gid: int) -> list[bytes]:
        latest = self.admin.do(self.admin.controllers.query())
        return [key for key in self.values if latest.owner(shard_of(key, latest.shards)) == gid]

    def appenders(self, count: int, pause_s: float) -> tuple[list[Task[int]], list[bool]]:
        """Clerks that append to a key of their own until told; each append must be there once, in order."""
        stop: list[bool] = []

        async def append(clerk: Clerk, key: bytes) -> int:
            done = 0
            while not stop:
                await clerk.append(key, b"x %d y" % done)
                done += 1
                await asyncio.sleep(pause_s)
            return done

        tasks = [clerk.spawn(append(clerk, b"%d" % n)) for n, clerk in enumerate(self.clerks_of(count))]
        return tasks, stop

    def check_appends(self, tasks: Sequence[Task[int]], stop: list[bool]) -> None:
        stop.append(True)
        self.finish_all(tasks, 60)
        for number, task in enumerate(tasks):
            found = self.admin.do(self.admin.get(b"%d" % number))
            expected = b"".join(b"x %d y" % n for n in range(task.result))
            assert (found.value if found is not None else b"") == expected
