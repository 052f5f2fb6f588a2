"""Ablations of the rules for several coordinator groups. Those of the planner are in nodes/ablations.py."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from raftkv.client.ranges import pins
from raftkv.client.rpc.retry import Call
from raftkv.client.rpc.routing import Router
from tests.sim.ablations import Ablation
from tests.sim.range_ablations import RANGES
from tests.sim.txn_ablations import transacting


def retry_goes_to_another_group(patch: pytest.MonkeyPatch) -> None:
    route = Router.coordinators_route

    async def any_group(self: Router, call: Call, gid: int) -> Any:
        if call.command == "commit" and call.last_error is not None:
            gid = self._rng.choice(self.coordinator_gids)
        return await route(self, call, gid)

    patch.setattr(Router, "coordinators_route", any_group)


def any_group_makes_cuts(patch: pytest.MonkeyPatch) -> None:
    ask = pins._ask_coordinators
    patch.setattr(
        pins,
        "_ask_coordinators",
        lambda cluster, call, gid: ask(cluster, call, cluster.rng.choice(cluster.router.coordinator_gids)),
    )


SEVERAL = {"groups": 3, "shards": 6, "coordinators": 1, "coordinator_groups": 4}
FAILOVERS = transacting(
    "coordinator groups that fail during commits",
    {"crash_at_step": 10.0, "reset": 10.0, "kill_leader": 5.0},
    cluster=SEVERAL,
    workload={"workers": 1, "keys": 4, "think_s": 2.0, "timeout_s": 10.0},
    transactions={"users": 3, "think_s": 0.05},
    nemesis={"every_s": [0.1, 0.3], "at_once": 6},
    virtual_seconds=45,
)
SNAPSHOTS = replace(
    RANGES, name="snapshots with several coordinator groups", nemesis=replace(RANGES.nemesis, faults={"move": 1.0})
)

COORDINATOR_ABLATIONS = {
    "retry goes to another coordinator group": Ablation(
        retry_goes_to_another_group, FAILOVERS, ("OneGroupDrivesACommit",)
    ),
    "any coordinator group makes cuts": Ablation(any_group_makes_cuts, SNAPSHOTS, ("OneGroupMakesCuts",)),
}
