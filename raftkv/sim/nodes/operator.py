"""The operator of a cluster of nodes. Each command runs in a process of its own, as `raftkv-ctl` does."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from raftkv.client.admin import nodes
from raftkv.client.admin.controllers import Controllers
from raftkv.client.admin.drain import MustStay
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.node_records import NodeState
from raftkv.sim.nodes.convergence import missing_replicas
from raftkv.sim.scenario import draw

if TYPE_CHECKING:
    from raftkv.sim.nodes.cluster import NodeCluster

TIMEOUT_S = 5.0
RETRY_S = 0.5
CLEAN_UP_DELAY_MS = 9_000
INTERRUPT_S = (0.005, 3.0)

Action = Callable[[Controllers], Awaitable[object]]


@dataclass
class Outcome:
    is_done: bool = False
    error: Exception | None = None


class Operator:
    def __init__(self, cluster: NodeCluster) -> None:
        self._cluster = cluster
        self._rng = cluster.world.rng("operator")
        self._repair_after_ms = round(1000 * draw(self._rng, cluster.scenario.nodes.repair_after_s))
        self._commands: list[Outcome] = []

    def run(self, text: str, action: Action, addresses: tuple[str, ...] | None = None) -> Outcome:
        """Start a command. The cluster may refuse it, and it may time out."""
        cluster, outcome = self._cluster, Outcome()

        async def main() -> None:
            cluster.say(f"the operator runs {text}")
            try:
                await self._execute(action, addresses)
            except (RaftKVError, nodes.AlreadyInitialized, MustStay) as error:
                outcome.error = error
                cluster.say(f"{text} failed: {error}")
            outcome.is_done = True

        cluster.stranger(main)
        self._commands.append(outcome)
        return outcome

    async def _execute(self, action: Action, addresses: tuple[str, ...] | None = None) -> None:
        cluster = self._cluster
        known = addresses or cluster.present_controllers()
        async with Controllers(known, timeout_s=TIMEOUT_S, rng=self._rng, cluster_key=cluster.key) as client:
            await action(client)

    async def _insist(self, action: Action, addresses: tuple[str, ...] | None = None) -> None:
        while True:
            try:
                return await self._execute(action, addresses)
            except nodes.AlreadyInitialized:
                return None
            except RaftKVError:
                await asyncio.sleep(RETRY_S)

    async def init(self, client: Controllers) -> None:
        plan = self._cluster.scenario.cluster
        await nodes.initialize(client, plan.groups, plan.replicas, plan.shards)

    async def create_cluster(self) -> None:
        """Run `init`, in some seeds after an attempt that is interrupted, perhaps by a power failure."""
        cluster, rng = self._cluster, self._rng
        if rng.random() < cluster.scenario.nodes.interrupted_init:
            with suppress(TimeoutError):
                async with asyncio.timeout(draw(rng, INTERRUPT_S)):
                    await self._insist(self.init, cluster.controllers)
            cluster.probes.hit("nodes: init interrupted")
            for machine in rng.sample(cluster.machines, rng.randrange(3)):
                cluster.say(f"{machine} loses its power during init")
                machine.power_off()
                cluster.world.scheduler.after(rng.uniform(0.1, 3.0), machine.boot)
        await self._insist(self.init, cluster.controllers)
        await self._insist(lambda client: nodes.set_repair(client, True, self._repair_after_ms))

    async def clean_up(self) -> None:
        """After the faults, turn on a quick repair, replace missing machines, and decommission those that are gone.

        Repair must need no command, so the last step waits for full redundancy, unless repair is paused.
        """
        cluster = self._cluster
        while True:
            with suppress(RaftKVError):
                policy = cluster.census.table.policy
                if not policy.repairs or policy.repair_after_ms > CLEAN_UP_DELAY_MS:
                    after_ms = min(policy.repair_after_ms, CLEAN_UP_DELAY_MS)
                    await self._execute(partial(nodes.set_repair, is_on=True, after_ms=after_ms))
                self._add_missing_machines()
                await self._decommission_missing_machines()
            await asyncio.sleep(RETRY_S)

    def _add_missing_machines(self) -> None:
        cluster, table = self._cluster, self._cluster.census.table
        if any(machine.node is None for machine in cluster.machines):
            return
        leaving = {node.id for node in table.nodes.values() if node.state in (NodeState.LEAVING, NodeState.REMOVED)}
        zones = [machine.zone for machine in cluster.machines if machine.node and machine.node.file.id not in leaving]
        missing = sorted({node.zone.lower() for node in table.nodes.values() if node.id not in leaving} - set(zones))
        if missing or len(zones) < table.policy.replicas:
            cluster.add_machine((missing or zones or [""])[0]).boot()

    async def _decommission_missing_machines(self) -> None:
        cluster = self._cluster
        addresses = {machine.address for machine in cluster.machines}
        present = {machine.node.file.id for machine in cluster.machines if machine.node is not None}
        if len(present) < len(addresses):
            return
        listed = [node for node in cluster.census.table.nodes.values() if node.state is not NodeState.REMOVED]
        gone = [node for node in listed if node.id not in present and node.state is not NodeState.LEAVING]
        silent = {node.address for node in gone if node.state is NodeState.ACTIVE}
        if 3 * len(silent) > len({node.address for node in listed if node.state is not NodeState.DEAD}):
            cluster.probes.hit("nodes: pause overridden")
        elif any(missing_replicas(cluster)):
            return
        else:
            succeeded = {node.address for node in listed if node.id in present}  # the cluster forgets those itself
            gone = [node for node in gone if node.address not in succeeded]
        if gone:
            await self._execute(lambda client: nodes.decommission(client, gone[0].id.hex()))

    @property
    def is_busy(self) -> bool:
        return not all(outcome.is_done for outcome in self._commands)
