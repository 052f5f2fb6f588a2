"""Outages that last longer than a request may wait. One of them follows the random faults of a run.

The random faults are short and overlap, so `availability` could demand nothing during them. This phase has no other
fault, and its victims stay down to its end.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.node_records import GroupId
from raftkv.sim.availability import Working
from raftkv.sim.cluster import Cluster, Group, shards_of
from raftkv.sim.process import DaemonProcess

SETTLE_S = 2.0
WAIT_S = 4.0
"""How long an outage waits for the moment at which it should begin."""
LOOK_S = 0.002


class Outage:
    """Call `run` in a process of its own, after the nemesis has healed all faults."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._rng = cluster.world.rng("outage")
        self._victims: list[DaemonProcess] = []
        self._is_on = False
        self.has_struck = False

    def working(self, is_hasty: bool) -> Working:
        """Return the groups with a running majority. Outside the phase that proves nothing, so there are none."""
        working = {}
        for group in self._cluster.groups if self._is_on else ():
            replicas = [each.replica for each in group.processes if each.running and each.replica is not None]
            if 2 * len(replicas) > len(group.processes):
                working[GroupId(*group.key)] = max(replicas, key=lambda replica: replica.applied_index)
        return working

    async def run(self) -> None:
        kinds = [self._silent_leaders]
        if len(self._cluster.serving_groups) > 1:
            kinds += [self._leaderless_destination, self._removed_group]
        if len(self._cluster.coordinator_groups) > 1:
            kinds += [self._dead_coordinators] * 2
        strike = self._rng.choice(kinds)
        await asyncio.sleep(SETTLE_S)
        self._is_on = True
        self._cluster.note_fault()
        with suppress(RaftKVError):
            await strike()
            self._cluster.probes.hit(f"outage{strike.__name__.replace('_', ' ')}")
        self.has_struck = True

    def end(self) -> None:
        self._is_on = False
        for process in self._victims:
            if not process.running:
                process.start()

    async def _silent_leaders(self) -> None:
        for group in self._cluster.groups:
            if len(group.processes) > 2 and (leader := group.leader()) is not None:
                self._switch_off([leader])

    async def _leaderless_destination(self) -> None:
        async with self._cluster.operator(WAIT_S, self._rng) as controllers:
            latest = await controllers.query()
            group = self._rng.choice(self._cluster.serving_groups)
            self._stop_majority(group)
            if group.gid not in latest.groups:
                await controllers.join({group.gid: group.present_addresses})
                return
            for shard, owner in enumerate(latest.owners):
                if owner != group.gid and self._rng.random() < 0.7:
                    await controllers.move(shard, group.gid)

    async def _removed_group(self) -> None:
        async with self._cluster.operator(WAIT_S, self._rng) as controllers:
            joined = (await controllers.query()).groups
            if len(joined) > 1:
                group = self._rng.choice([each for each in self._cluster.serving_groups if each.gid in joined])
                self._cluster.outgoing.update(group.hosts)
                await controllers.leave([group.gid])
                await _until(lambda: (leader := group.leader()) is not None and not shards_of(leader).shards.here)
                self._stop_majority(group)

    async def _dead_coordinators(self) -> None:
        """All coordinator groups but one fail, if possible while one of them has votes without a decision."""
        survivor = self._rng.choice(self._cluster.coordinator_groups)

        def has_votes() -> bool:
            leaders = [leader for group in self._cluster.serving_groups if (leader := group.leader()) is not None]
            votes = [vote for leader in leaders for vote in shards_of(leader).participants.in_doubt()]
            return any(vote.coordinator != survivor.key[1] for vote in votes)

        await _until(has_votes)
        for group in self._cluster.coordinator_groups:
            if group is not survivor:
                self._stop_majority(group)

    def _stop_majority(self, group: Group) -> None:
        count = self._rng.randint(len(group.processes) // 2 + 1, len(group.processes))
        self._switch_off(self._rng.sample(group.processes, count))

    def _switch_off(self, processes: list[DaemonProcess]) -> None:
        for process in processes:
            self._cluster.events.append((self._cluster.world.scheduler.now, f"lasting outage of {process.host}"))
            self._victims.append(process)
            process.lose_power()


async def _until(condition: Callable[[], bool]) -> None:
    for _ in range(round(WAIT_S / LOOK_S)):
        if condition():
            return
        await asyncio.sleep(LOOK_S)
