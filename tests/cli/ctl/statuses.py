"""Made-up status replies of replicas, and the cluster health that results from them."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from raftkv.cli.ctl.status.command import cluster_health
from raftkv.cli.ctl.status.health import ClusterHealth
from raftkv.machines.shard_map import ShardMap
from raftkv.protocol.cluster_versions import PRESENT
from tests.cli.fakes import FakeControllers

COMMON: Mapping[str, Any] = {
    "peers": {},
    "cluster_id": "",
    "version": PRESENT.name,
    "levels": list(PRESENT.first),
    "level": PRESENT.highest,
    "code": "",
    "zone": None,
    "not_ready": [],
    "doubles": [],
    "foreign": None,
    "damaged": None,
    "auth": {"mode": "off", "table": 0, "ready": False, "keys": []},
}
"""Fields that every daemon reports, as those of a healthy one."""


def answer(
    gid: int, replica: int, state: str, *, term: int = 1, commit: int = 10, applied: int = 10, serving: bool = True
) -> Mapping[str, Any]:
    shards = [[shard, "serving" if serving else "importing"] for shard in range(10)]
    return {
        **COMMON,
        "role": "shardkv" if gid else "controller",
        "gid": gid,
        "replica": replica,
        "state": state,
        "term": term,
        "commit_index": commit,
        "applied_index": applied,
        "shards": shards if gid else [],
        **({"locks": [], "prepared": 0} if gid else {}),
        "address": f"g{gid}:{replica + 1}",
        "members": members(gid),
    }


def members(gid: int) -> dict[str, str]:
    return {str(replica): f"g{gid}:{replica + 1}" for replica in range(3)}


def healthy() -> FakeControllers:
    """Three controllers and group 1 of three."""
    fake = FakeControllers(ShardMap(1, (1,) * 10, {1: ("g1:1", "g1:2", "g1:3")}))
    for gid in (0, 1):
        for replica in range(3):
            state = "leader" if replica == 0 else "follower"
            fake.statuses[f"g{gid}:{replica + 1}"] = answer(gid, replica, state)
    return fake


CONTROLLERS = ("g0:1", "g0:2", "g0:3")


def health(fake: FakeControllers) -> ClusterHealth:
    return asyncio.run(cluster_health(fake, CONTROLLERS, 5))
