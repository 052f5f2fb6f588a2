"""A simulated cluster in which a test can lose a group."""

from __future__ import annotations

from raftkv.client.admin.losses import Forecast
from raftkv.machines.shard_states import ShardState
from raftkv.machines.slots import shard_of
from raftkv.sim.cluster import Group, shards_of
from raftkv.sim.invariants import GroupInvariants
from raftkv.storage.memory import MemoryBacking
from tests.acceptance.kv_rig import Clerk, Rig
from tests.acceptance.rigs import NO_LIMIT

SHARDS = 10
KEYS = [next(key for key in (b"key-%d" % n for n in range(999)) if shard_of(key, SHARDS) == s) for s in range(SHARDS)]
"""A key of each shard."""


class LossRig(Rig):
    """Three groups, and a clerk that has written all KEYS."""

    def __init__(self, seed: int = 0, *, groups: int = 3, max_raft_state: int = NO_LIMIT) -> None:
        super().__init__(3, seed, groups=groups, shards=SHARDS, max_raft_state=max_raft_state)
        self.admin: Clerk = self.clerk(timeout_s=10.0)
        for key in KEYS:
            self.admin.do(self.admin.kv.put(key, b"old"))

    def group_of(self, gid: int) -> Group:
        return next(group for group in self.cluster.serving_groups if group.gid == gid)

    def lose(self, gid: int) -> None:
        """Kill all of the group's daemons."""
        for process in self.group_of(gid).processes:
            process.kill()

    def found_anew(self, gid: int) -> None:
        """Restart the group's daemons with empty disks, so that they bootstrap it again."""
        group = self.group_of(gid)
        for process in group.processes:
            process.media.replace(None)
            process.backing = MemoryBacking(process.world.rng(f"{process.host}/new engine"))
            process.start()
        processes = {process.options.replica: process for process in group.processes}
        self.cluster._invariants[group] = GroupInvariants(group.name, processes, self._probes)
        self.cluster._shards.forget(gid)
        group.applied_index = 0
        self.wait_until(lambda: group.leader() is not None, "it is formed")

    def foresee(self, *gids: int) -> Forecast:
        return self.admin.do(self.admin.controllers.foresee_loss(gids))

    def give_up(self, forecast: Forecast) -> int:
        return self.admin.do(self.admin.controllers.give_up_lost(forecast))

    def moving(self, *gids: int) -> list[list[int]]:
        """Return a row for each shard that is migrating to or from these groups."""
        machines = [shards_of(rig_leader) for rig_leader in (self.leader(self.group_of(gid)) for gid in gids)]
        rows = [row for machine in machines for row in machine.placement.held_shards() if row[1] != ShardState.SERVING]
        return rows + [[shard] for machine in machines for shard in machine.placement.awaited_shards()]

    def owned_by(self, gid: int) -> tuple[int, ...]:
        return tuple(self.admin.do(self.admin.controllers.query()).shards_of(gid))

    def values(self) -> list[bytes | None]:
        found = [self.admin.do(self.admin.kv.get(key)) for key in KEYS]
        return [None if value is None else value.value for value in found]

    def check_values(self, lost: tuple[int, ...]) -> None:
        assert self.values() == [None if shard in lost else b"old" for shard in range(SHARDS)]
