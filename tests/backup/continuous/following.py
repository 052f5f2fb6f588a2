"""A follower of a simulated cluster, and its place in memory."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Coroutine
from itertools import chain
from typing import Any

from raftkv.backup.at_rest import SavedCollection
from raftkv.backup.catalog import Catalog
from raftkv.backup.clocks import dated_after
from raftkv.backup.contents import Contents
from raftkv.backup.continuous.follower import Follower, Schedule
from raftkv.backup.continuous.merging import CutContents
from raftkv.backup.continuous.points import Point, find_point, tied_to
from raftkv.backup.continuous.retention import backups_to_keep
from raftkv.backup.instant import take
from raftkv.backup.requests import BackupClient
from raftkv.client.kv import RaftKV
from raftkv.sim.disk import Media, SimDisk
from raftkv.sim.workloads.backup_workload import download
from tests.acceptance.kv_rig import Rig
from tests.backup.continuous.stored import MemoryShelf, catalog_of
from tests.machines.support import DictEngine


class Following:
    """A `Place`, and the follower that uses it. `login` has the clients' credentials."""

    def __init__(self, rig: Rig, keep_s: int = 10**6, **login: Any) -> None:
        self.rig, self.clerk = rig, rig.clerk()
        self.client = BackupClient(rig.cluster.controllers, rng=self.clerk.rng, **login)
        self.kv = RaftKV(rig.cluster.controllers, rng=self.clerk.rng, **login)
        self.shelf = MemoryShelf()
        self.backups: list[Contents] = []
        self.notes: list[str] = []
        self._keep_s = keep_s

    async def catalog(self) -> Catalog:
        return catalog_of(*(each.manifest for each in self.backups))

    async def back_up(self) -> None:
        catalog, media = await self.catalog(), Media(random.Random(0), self.rig.cluster.world.disk_profile)
        async with take(self.client) as instant:
            contents = await download(self.client, instant, SimDisk(media, self.clerk.process.loop, lambda: None))
        manifest = dated_after(await tied_to(self.shelf, contents.manifest), catalog.manifests.values())
        contents.manifest = manifest._replace(number=catalog.last_number + 1)
        self.backups = [*self.backups, contents][-backups_to_keep(catalog, manifest, 1000 * self._keep_s) :]

    def do(self, work: Coroutine[Any, Any, Any]) -> Any:
        return self.clerk.do(work)

    def start(self, trail_bytes_max: int = 0, **schedule: float) -> Following:
        """Start a follower, and let it store its first cuts."""

        async def start() -> None:
            follower = Follower(self.client, self.kv, self, self.notes.append, Schedule(**schedule), trail_bytes_max)
            self.task = asyncio.ensure_future(outcome(follower.run()))

        self.do(start())
        self.rig.sleep(1.5)
        return self

    def stop(self) -> None:
        async def stop() -> None:
            assert not self.task.done(), self.task.result()
            self.task.cancel()

        self.do(stop())

    @property
    def chains(self) -> list[bytes]:
        return sorted({id for id, _ in self.shelf.files})

    def point(self, at_ms: int | None = None) -> tuple[Contents, Point | None]:
        """Return the full backup and the cut that restore a time."""
        catalog = self.do(self.catalog())
        point = self.do(find_point(self.shelf, catalog, at_ms))
        base = point.base if point else catalog.latest(at_ms)
        return next(each for each in self.backups if each.manifest == base), point

    def contents(self, at_ms: int | None = None) -> Contents:
        base, point = self.point(at_ms)
        if point is None:
            return base
        contents = self.do(CutContents.open(base, point))
        self.do(contents.merge_into(DictEngine(), None, lambda _: None))
        return contents

    def restored(self, at_ms: int | None = None) -> dict[bytes, Any]:
        return pairs_in(self.contents(at_ms))


def pairs_in(contents: Contents) -> dict[bytes, Any]:
    return {
        saved.key: [*chain(*saved.chunks())] if isinstance(saved, SavedCollection) else saved.value
        for _, saved in contents.pairs()
    }


async def outcome(work: Coroutine[Any, Any, Any]) -> Any:
    """Return the result or the error. The simulator takes an exception in a task for a crash."""
    try:
        return await work
    except Exception as error:
        return error
