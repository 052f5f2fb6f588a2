"""An operator who salvages the cluster from images of its disks, while the cluster itself continues.

A salvage replays entries that the continuing cluster may drop. Its reads therefore don't join the run's history. They
end a copy of it, cut at the moment of the images, in which every operation in flight has an unknown outcome.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import NamedTuple

from raftkv.backup.errors import BackupError
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.shard_states import ShardState
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.shardkv.shards import Shard
from raftkv.machines.slots import shard_of
from raftkv.salvage.copies import Workspace
from raftkv.salvage.findings import Findings, examine
from raftkv.salvage.holders import Condition
from raftkv.salvage.sources import Source
from raftkv.sim.check.history import History, Operation
from raftkv.sim.check.verdict import Verdict
from raftkv.sim.cluster import Cluster, Group
from raftkv.sim.disk import Media, SimDisk
from raftkv.sim.loop import SimLoop
from raftkv.sim.salvage.images import Image, newest, some_majority
from raftkv.sim.salvage.oracle import Oracle
from raftkv.sim.scenario import draw
from raftkv.sim.workloads.backup_workload import pairs_of, read_keys, read_transactions
from raftkv.storage.memory import MemoryEngine

HOST = "salvage"
POLL_S = 0.005
WAITS = 0.8
"""The share of the moments that wait, for up to one more interval, until the cluster is in a rare state."""
KEEPS_MAJORITY = (0.0, 0.0, 0.5)
"""Each salvage from stale survivors draws one of these: the probability that a group keeps a current majority."""


class Moment(NamedTuple):
    """The images of all groups, the history and the transaction outcomes that clients have received, at `at_ns`."""

    at_ns: int
    images: list[list[Image]]
    operations: list[Operation]
    told: dict[bytes, bool]


class SalvageWorkload:
    """Salvages twice at each moment: from a majority of each group, and from stale survivors."""

    def __init__(self, cluster: Cluster, judge: Callable[[History], Verdict]) -> None:
        self._cluster = cluster
        self._judge = judge
        self._rng = cluster.world.rng("salvage")
        self._moments: list[Moment] = []
        self.is_busy = False

    async def main(self) -> None:
        cluster, rng = self._cluster, self._rng
        while True:
            await asyncio.sleep(draw(rng, cluster.scenario.backups.salvage_every_s))
            if rng.random() < WAITS:
                await self._until_rare(draw(rng, cluster.scenario.backups.salvage_every_s))
            if cluster.workload.stopping:
                return
            self.is_busy = True
            await self._at(self._take())
            self.is_busy = False

    async def _until_rare(self, timeout_s: float) -> None:
        is_reached = self._rng.choice((_has_frozen, _has_prepared))
        for _ in range(int(timeout_s / POLL_S)):
            if any(is_reached(group) or _has_diverged(group) for group in self._cluster.groups):
                return
            await asyncio.sleep(POLL_S)

    def _take(self) -> Moment:
        cluster = self._cluster
        recorder, transactions = cluster.recorder, cluster.transactions
        images = []
        for group in cluster.groups:
            commit_index = max((each.raft.commit_index for each in group.replicas), default=0)
            images.append([Image(process, _loop(), self._rng, commit_index) for process in group.processes])
        operations = [*recorder.history.operations, *recorder.in_flight(), *transactions.in_flight()]
        self._moments.append(Moment(recorder.now_ns(), images, operations, dict(transactions.told)))
        return self._moments[-1]

    async def _at(self, moment: Moment) -> None:
        rng = self._rng
        majorities = [some_majority(images, rng) for images in moment.images]
        if not all(majorities):
            self._cluster.probes.hit("salvage: a group has no majority")
            return
        if _has_discarded_shards(newest(majorities[0])):
            self._cluster.probes.hit("salvage: skipped after the last group left")
            return
        participants = await self._salvage(moment, majorities[rng.randrange(2) :], None)  # the controllers are first
        stale, keeps_majority = [], rng.choice(KEEPS_MAJORITY)
        for number, majority in enumerate(majorities):
            images = [image for each in self._moments[-3:] for image in each.images[number]]
            survivor = next(image for image in rng.sample(images, len(images)) if image.store is not None)
            stale.append(majority if rng.random() < keeps_majority else [survivor])
        await self._salvage(moment, stale[rng.randrange(2) :], participants)

    async def _salvage(
        self, moment: Moment, groups: Sequence[Sequence[Image]], participants: dict[bytes, set[int]] | None
    ) -> dict[bytes, set[int]]:
        """Salvage and check. `participants` is None for majorities; for stale survivors, it is what that returned."""
        cluster, oracle = self._cluster, Oracle(groups)
        disk = SimDisk(Media(self._rng, cluster.world.disk_profile), _loop(), lambda: None)

        def engine(directory: str) -> MemoryEngine:
            return MemoryEngine(disk, directory)

        sources = [Source(image.disk, image.path) for images in groups for image in images]
        try:
            async with examine(sources, Workspace(disk, "work", engine, engine)) as findings:
                violations = [*oracle.violations(findings, moment.told), *self._lost_writes(moment, findings)]
                if participants is not None:
                    violations += oracle.torn(findings, participants, cluster.probes)
                elif not findings.is_complete:
                    behind = {n: each for n, each in enumerate(findings.holdings) if each.reason}
                    violations.append(f"MajorityIsComplete: {behind or findings.transactions}")
                oracle.probe(findings, cluster.probes)
                cluster.probes.hit(
                    "salvage from majorities" if participants is None else "salvage from stale survivors"
                )
        except BackupError as error:
            violations = [f"HolderIsNewestCopy: {error}"] if oracle.holders else []
        for text in violations:
            cluster.violate(f"{text} (salvage of {[each.path for each in sources]} at {moment.at_ns / 1e9:.3f} s)")
        return oracle.participants()

    def _lost_writes(self, moment: Moment, findings: Findings) -> list[str]:
        """Check what is reported as complete against the history: the plain keys of such shards, or everything."""
        cluster, read_ns = self._cluster, moment.at_ns + 1
        found = pairs_of(findings.contents, cluster.violate)
        complete = findings.shards(Condition.COMPLETE)
        keys = [key for key in cluster.workload.keys if shard_of(key, len(findings.holdings)) in complete]
        reads = read_keys(cluster.recorder, HOST, found, keys, read_ns, read_ns)
        if findings.is_complete:
            reads += read_transactions(cluster.transactions, HOST, found, read_ns, read_ns)
        if not reads:
            return []
        verdict = self._judge(History(operations=moment.operations + reads))
        return [] if verdict.passed else [f"CompleteHasEveryWrite: {verdict}"]


def _has_discarded_shards(controller: Image) -> bool:
    """Whether the last group has ever left, as it may while the cluster is empty. The oracle doesn't model that."""
    machine = controller.machine
    assert isinstance(machine, ShardMapMachine)
    return any(machine.config(num).given_up_ms for num in range(1, machine.config_num + 1))


def _has_diverged(group: Group) -> bool:
    """Whether a longer log ends in an older term than a shorter one."""
    ends = [(each.raft.term_at(each.raft.last_index) or 0, each.raft.last_index) for each in group.replicas]
    return any(index > max(ends)[1] for _, index in ends)


def _has_frozen(group: Group) -> bool:
    return any(shard.state == ShardState.EXPORTING for shard in _shards(group))


def _has_prepared(group: Group) -> bool:
    return any(shard.locks.prepared for shard in _shards(group))


def _shards(group: Group) -> list[Shard]:
    machines = [each.machine for each in group.replicas if each.is_leader]
    return [shard for each in machines if isinstance(each, KvMachine) for shard in each.shards.here.values()]


def _loop() -> SimLoop:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, SimLoop)
    return loop
