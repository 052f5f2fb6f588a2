"""What has moved away takes no room any more: after a storm of moves the disks hold little more than the data.

Measured are the tables of all engines after a graceful stop of everything. The logs are left out: each keeps some
entries for followers, whatever is in them, and for this little data that would be most of it.
"""

from __future__ import annotations

import asyncio
import random
import time
from pathlib import Path

import pytest

from raftkv.client.admin.controllers import Controllers
from raftkv.client.kv import RaftKV
from raftkv.client.tasks import gather_ordered
from tests.system.cluster import Cluster, running, status_of
from tests.system.engines import engine_bytes, misplaced, total_bytes
from tests.waiting import HANG_S, wait_until

MEGABYTES = 20
VALUE_BYTES = 10_000
GROUPS = 3
COMPACTED_RATIO_MAX = 1.2
STOPPED_RATIO_MAX = 1.5
"""Of the tables to the data. The stop flushes what was still in memory."""
OPTIONS = ("--snapshot-bytes", "2000000")
"""Flushes as often as that: with the usual 16 MiB most of the data would still be in memory."""


def addresses(cluster: Cluster, gid: int) -> list[str]:
    return [process.address for process in cluster.groups[gid]]


def data_dirs(cluster: Cluster) -> dict[int, list[Path]]:
    return {gid: [process.data_dir for process in group] for gid, group in cluster.groups.items()}


async def load(cluster: Cluster) -> None:
    rng = random.Random(1)
    async with RaftKV(cluster.controller_addresses, timeout_s=HANG_S) as kv:
        values = [(b"key-%d" % n, rng.randbytes(VALUE_BYTES)) for n in range(MEGABYTES * 1_000_000 // VALUE_BYTES)]
        await gather_ordered([kv.put(key, value) for key, value in values], 32)


async def arrived(cluster: Cluster, controllers: Controllers) -> tuple[int, ...]:
    """Until every replica has what the map gives it, and nothing else. The owners."""
    latest = await controllers.query()
    deadline_s = time.monotonic() + HANG_S
    while True:
        reports = [await status_of(process.address) for group in cluster.groups.values() for process in group]
        if all(
            report["config_num"] == latest.num
            and report["shards"] == [[shard, "serving"] for shard in latest.shards_of(report["gid"])]
            and not report["migrations"]
            for report in reports
        ):
            return latest.owners
        assert time.monotonic() < deadline_s, "the shards have not arrived"
        await asyncio.sleep(0.1)


async def storm(cluster: Cluster, controllers: Controllers, changes: int, rng: random.Random) -> None:
    """Changes of the map; each second one comes while shards are on their way."""
    for number in range(changes):
        latest = await controllers.query()
        members, absent = list(latest.groups), [gid for gid in cluster.groups if gid not in latest.groups]
        kind = rng.choice(["join"] * bool(absent) + ["leave", "move", "move"] * (len(members) > 1))
        if kind == "join":
            await controllers.join({gid: addresses(cluster, gid) for gid in absent})
        elif kind == "leave":
            await controllers.leave([rng.choice(members)])
        else:
            await controllers.move(rng.randrange(latest.shards), rng.choice(members))
        if number % 2:
            await arrived(cluster, controllers)
        else:
            await asyncio.sleep(0.3 * rng.random())


@pytest.mark.release
@pytest.mark.parametrize(("replicas", "changes"), [(1, 6), pytest.param(3, 30, marks=pytest.mark.release)])
def test_after_a_storm_of_moves_the_disks_hold_only_the_data(folder: Path, replicas: int, changes: int) -> None:
    cluster = Cluster(folder, groups=GROUPS, replicas=replicas, controllers=replicas, options=OPTIONS)
    data_bytes = replicas * MEGABYTES * 1_000_000

    async def main() -> tuple[int, ...]:
        async with Controllers(cluster.controller_addresses, timeout_s=HANG_S) as controllers:
            await controllers.join({1: addresses(cluster, 1)})
            await load(cluster)
            await storm(cluster, controllers, changes, random.Random(7))
            if absent := cluster.groups.keys() - (await controllers.query()).groups.keys():
                await controllers.join({gid: addresses(cluster, gid) for gid in absent})
            return await arrived(cluster, controllers)

    with running(cluster, join=False):
        owners = asyncio.run(main())
        directories = data_dirs(cluster)
        wait_until(lambda: total_bytes(directories) <= COMPACTED_RATIO_MAX * data_bytes, pause_s=0.2)
        for process in (process for group in cluster.groups.values() for process in group):
            assert process.terminate() == 0
        problems, rows = misplaced(directories, owners)
        assert not problems, "\n".join(problems)
        assert rows >= MEGABYTES * 1_000_000 // VALUE_BYTES
        assert total_bytes(directories) <= STOPPED_RATIO_MAX * data_bytes


@pytest.mark.release
def test_a_replica_that_was_stopped_first_gives_the_room_back_when_it_is_started_again(folder: Path) -> None:
    with running(Cluster(folder, groups=2, replicas=1, controllers=1, options=OPTIONS), join=False) as cluster:
        (process,) = cluster.groups[1]

        async def main() -> None:
            async with Controllers(cluster.controller_addresses, timeout_s=HANG_S) as controllers:
                await controllers.join({1: addresses(cluster, 1)})
                await load(cluster)
                await controllers.join({2: addresses(cluster, 2)})
                await controllers.leave([1])
                await arrived(cluster, controllers)

        asyncio.run(main())
        assert process.terminate() == 0
        if engine_bytes(process.data_dir) < MEGABYTES * 500_000:
            pytest.skip("it was given back before the stop")
        process.start()
        process.wait_ready()
        wait_until(lambda: total_bytes({1: [process.data_dir]}) <= MEGABYTES * 50_000)
