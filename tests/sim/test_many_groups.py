"""The controllers' load and the idle traffic grow no faster than the number of groups.

`python -m tests.sim.test_many_groups` prints the figures of docs/decisions/0044-throughput.md.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import pytest

from raftkv.sim.cluster import Cluster, Group, shards_of
from raftkv.sim.network import Pipe
from raftkv.sim.probes import Probes, listening
from raftkv.sim.scenario import ClusterPlan, Scenario, WorkPlan

FEW, MANY = 4, 32
SHARDS_PER_GROUP = 4
IDLE_S = 20.0
"""The longest period of a recurring exchange, the coordinators' safe point."""
JOIN_S = 2.0
SETTLE_S_MAX = 30.0


class Meter:
    """A simulated cluster without clients. A message is one write to a connection."""

    def __init__(self, groups: int, has_gateways: bool) -> None:
        plan = ClusterPlan(
            groups=groups,
            shards=SHARDS_PER_GROUP * groups,
            coordinators=3,
            snapshot_entries=(10_000, 10_000),
            snapshot_kib=(1024, 1024),
        )
        scenario = Scenario(name="many groups", cluster=plan, workload=WorkPlan(clients=0, redis=float(has_gateways)))
        self.cluster = cluster = Cluster("1", scenario, Probes())
        self._counts: Counter[str] = Counter()
        self._controllers = cluster.groups[0]
        self._controller_hosts = set(self._controllers.hosts)
        self._send = cluster.world.network.send
        cluster.world.network.send = self._count  # type: ignore[method-assign]
        for process in cluster.daemons:
            process.start()

    def _count(self, pipe: Pipe, data: bytes | None) -> None:
        ends = len(self._controller_hosts & {pipe.sender.interface.host, pipe.receiver.interface.host})
        for where in ("in total", *{1: ["to and from the controllers"], 2: ["among the controllers"]}.get(ends, [])):
            self._counts[f"messages {where}"] += 1
            self._counts[f"bytes {where}"] += len(data or b"")
        self._send(pipe, data)

    def measure(self, seconds: float) -> Counter[str]:
        self._counts = Counter()
        index = self._controllers.applied_index
        self._run(seconds)
        self._counts["controllers' log entries"] = self._controllers.applied_index - index
        return self._counts.copy()

    def join(self, groups: Sequence[Group]) -> None:
        async def main() -> None:
            operator = self.cluster.operator(SETTLE_S_MAX, self.cluster.world.rng(f"join {groups[0].gid}"))
            await operator.join({group.gid: list(group.addresses.values()) for group in groups})
            self.cluster.joined = True
            await operator.close()

        self.cluster.joined = False
        self.cluster.stranger(main)

    def settle(self) -> None:
        for _ in range(int(SETTLE_S_MAX)):
            self._run(1.0)
            if self.cluster.trouble() is None:
                return self._run(2.0)
        raise AssertionError(self.cluster.trouble())

    def _run(self, seconds: float) -> None:
        scheduler = self.cluster.world.scheduler
        scheduler.run_until(scheduler.now + seconds)
        assert not self.cluster.violations


def traffic(groups: int, idle_s: float, has_gateways: bool = False) -> dict[str, int]:
    """Return the counts for the Join of the last group, and for the idle cluster after it."""
    with listening(Probes(), None):
        meter = Meter(groups, has_gateways)
        try:
            *first, last = meter.cluster.serving_groups
            meter.join(first)
            meter.settle()
            meter.join([last])
            joining = meter.measure(JOIN_S)
            assert shards_of(last.processes[0]).shards.serving and meter.cluster._unsettled() is None
            idle = meter.measure(idle_s)
        finally:
            meter.cluster.dispose()
    return {
        **{f"idle for {idle_s:g} s: {name}": count for name, count in sorted(idle.items())},
        **{f"{JOIN_S:g} s with a Join: {name}": count for name, count in sorted(joining.items())},
    }


@pytest.mark.release
def test_traffic_grows_no_faster_than_the_number_of_groups() -> None:
    few, many = traffic(FEW, 3.0), traffic(MANY, 3.0)
    assert all(few.values())
    del many[f"{JOIN_S:g} s with a Join: bytes in total"]  # every group logs the whole new configuration, once
    assert {name: (few[name], count) for name, count in many.items() if count > few[name] * MANY / FEW} == {}
    assert all(many[name] <= few[name] + 1 for name in few if name.endswith("log entries"))


if __name__ == "__main__":
    for has_gateways in (False, True):
        print(f"{FEW} and {MANY} groups, {'with' if has_gateways else 'without'} Redis gateways")
        few, many = (traffic(groups, IDLE_S, has_gateways) for groups in (FEW, MANY))
        for name in few:
            print(f"{name:60} {few[name]:10,} {many[name]:10,} {many[name] / few[name]:6.1f} x")
