"""Takes a backup of a simulated cluster, and returns its keys and values."""

from __future__ import annotations

from raftkv.backup.instant import take
from raftkv.backup.requests import BackupClient
from raftkv.sim.disk import Media, SimDisk
from raftkv.sim.workloads.backup_workload import download
from tests.daemons.coordinator.rig import TxnClient


async def backed_up(client: TxnClient) -> dict[bytes, bytes]:
    process = client.clerk.process
    assert process.loop is not None
    disk = SimDisk(Media(client.rng, process.world.disk_profile), process.loop, lambda: None)
    controllers = list(client.rig.cluster.groups[0].addresses.values())
    async with (
        BackupClient(controllers, rng=client.rng) as backups,
        take(backups) as instant,
    ):
        return {pair.key: pair.value for _, pair in (await download(backups, instant, disk)).pairs()}
