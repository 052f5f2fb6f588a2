"""The place of a continuous backup, in memory. It outlives the follower's process."""

from __future__ import annotations

import asyncio
import errno
import random
from collections.abc import Sequence

from raftkv.backup.catalog import Catalog
from raftkv.backup.clocks import dated_after
from raftkv.backup.contents import Contents
from raftkv.backup.continuous.points import tied_to
from raftkv.backup.continuous.shelves import Shelf
from raftkv.backup.instant import take
from raftkv.backup.manifest import Manifest
from raftkv.sim.cluster import Cluster
from raftkv.sim.disk import Media, SimDisk
from raftkv.sim.follower.oracle import Oracle, Snapshot
from raftkv.sim.loop import SimLoop
from raftkv.sim.scenario import draw
from raftkv.sim.workloads.backup_workload import download

PLACE = "memory"
BACKUPS_KEPT = 3
CREATE_S, SLOW_CREATE_S = (0.002, 0.03), (0.1, 1.0)
FAULTY_SHARE = 0.2


def new_disk(cluster: Cluster, rng: random.Random) -> SimDisk:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, SimLoop)
    return SimDisk(Media(rng, cluster.world.disk_profile), loop, lambda: None)


def catalog_of(manifests: Sequence[Manifest]) -> Catalog:
    return Catalog(PLACE, {manifest.file_name: manifest.encode() for manifest in manifests})


class MemoryShelf:
    """A `Shelf` without faults."""

    def __init__(self, objects: dict[tuple[bytes, int], bytes]) -> None:
        self.place = PLACE
        self.objects = objects

    async def chains(self) -> list[bytes]:
        return sorted({chain for chain, _ in self.objects})

    async def numbers(self, chain: bytes) -> range:
        numbers = [number for each, number in self.objects if each == chain]
        return range(min(numbers), max(numbers) + 1) if numbers else range(0)

    async def read(self, chain: bytes, number: int, start: int, length: int) -> bytes | None:
        content = self.objects.get((chain, number))
        return None if content is None else content[start : start + length]

    async def create(self, chain: bytes, number: int, content: bytes) -> bool:
        raise NotImplementedError

    async def delete(self, chain: bytes, numbers: Sequence[int]) -> None:
        for number in numbers:
            self.objects.pop((chain, number), None)


class SimPlace(MemoryShelf):
    """A `Place` that is its own shelf. The follower sets `snapshot` to the one whose changes it is storing."""

    def __init__(self, cluster: Cluster, oracle: Oracle) -> None:
        super().__init__({})
        self.shelf: Shelf = self
        self.backups: list[Contents] = []
        self.snapshot: Snapshot | None = None
        self.creates = 0
        self._cluster = cluster
        self._oracle = oracle
        self._rng = cluster.world.rng("follower's place")

    async def create(self, chain: bytes, number: int, content: bytes) -> bool:
        """Like a request to a bucket, this may take effect after it has failed, or after its sender has died."""
        rng, snapshot, created = self._rng, self.snapshot, list[bool]()
        self.creates += 1

        def arrive() -> None:
            if number not in self._oracle.chains[chain].stored:
                self.objects[chain, number] = content
                self._oracle.stored(content, snapshot)
                created.append(True)

        is_faulty = rng.random() < FAULTY_SHARE and not self._cluster.workload.stopping
        fault = rng.choice(("slow", "failed", "timed out", "repeated")) if is_faulty else None
        delay_s = draw(rng, SLOW_CREATE_S if fault == "slow" else CREATE_S)
        if fault != "failed":
            self._cluster.world.scheduler.after(delay_s + (3 * rng.random() if fault == "timed out" else 0), arrive)
        await asyncio.sleep(delay_s + 0.002)
        if fault is not None:
            self._cluster.probes.hit(f"follower: create {fault}")
        if fault in ("failed", "timed out"):
            raise OSError(errno.EIO, f"the request {fault}")
        if not created and number not in self._oracle.chains[chain].stored:  # the process's clock is fast
            arrive()
        return bool(created) and fault != "repeated"

    async def catalog(self) -> Catalog:
        return catalog_of([each.manifest for each in self.backups])

    async def back_up(self) -> None:
        async with self._cluster.integrity.connect(self._rng) as client, take(client) as instant:
            contents = await download(client, instant, new_disk(self._cluster, self._rng))
        earlier = [each.manifest for each in self.backups]
        manifest = dated_after(await tied_to(self, contents.manifest), earlier)
        contents.manifest = manifest._replace(number=earlier[-1].number + 1 if earlier else 1)
        self.backups = [*self.backups, contents][-BACKUPS_KEPT:]
        self._oracle.backed_up(contents)
