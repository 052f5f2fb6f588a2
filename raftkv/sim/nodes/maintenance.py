"""Planned work on machines: drains and restarts, new disks, and the replacement of every machine."""

from __future__ import annotations

import asyncio
from functools import partial

from raftkv.client.admin import nodes
from raftkv.client.admin.controllers import Controllers
from raftkv.client.admin.drain import drain
from raftkv.client.kv import RaftKV
from raftkv.machines.nodes.permits import PERMIT_S
from raftkv.protocol.node_records import NodeState
from raftkv.sim.nodes.faults import LASTING_S, Script, Stage, Until, script
from raftkv.sim.nodes.machine import Machine, NodeProcess
from raftkv.sim.nodes.operator import Outcome


def _drain(stage: Stage, machine: Machine, timeout_s: float) -> Outcome:
    async def act(client: Controllers) -> None:
        await drain(client, machine.address, timeout_s)

    return stage.cluster.human.run(f"drain {machine}", act)


def _check_stop(stage: Stage, machine: Machine, stopping: list[Machine]) -> None:
    """Check a machine whose drain has just returned, while those that are `stopping` haven't restarted yet."""
    cluster = stage.cluster
    staying = [each for each in cluster.machines if each is not machine and each not in stopping]
    ready = {child.store for each in staying for child in each.children if child.started and child.replica}
    for child in machine.children if stage.is_directed else ():
        voters = cluster.census.group(child.group).voters
        if 2 * len(ready.intersection(voters)) <= len(voters):
            cluster.violate(f"DrainKeepsAMajority: {machine} may stop, and {child.group} needs it")
        if child.replica is not None and child.replica.is_leader:
            cluster.violate(f"DrainMovesLeaders: {machine} may stop, and leads {child.group}")


@script
def drain_and_restart(stage: Stage) -> Script:
    """All machines run `drain` at the same moment. Each restarts its node a little after that has returned."""
    scheduler = stage.cluster.world.scheduler
    waiting = {machine: _drain(stage, machine, LASTING_S) for machine in stage.machines}
    stopping: dict[Machine, tuple[NodeProcess | None, float]] = {}
    while (waiting or stopping) and not stage.healed:
        yield 0.05
        for machine in [each for each, outcome in waiting.items() if outcome.is_done]:
            if waiting.pop(machine).error is None:
                _check_stop(stage, machine, list(stopping))
                stopping[machine] = machine.process, scheduler.now + stage.rng.uniform(0.0, 3.0)
            else:
                yield from stage.expect(lambda: False, 0.0, f"DrainEnds: {machine} got no permit")
        for machine, (process, stop_s) in list(stopping.items()):
            if machine in stage.taken or machine.process is not process or process is None or not process.running:
                del stopping[machine]
                if machine not in stage.taken:
                    machine.start_node()
            elif scheduler.now >= stop_s:
                machine.stop_node()
    for machine in stopping:
        scheduler.after(LASTING_S / 2, machine.start_node)


@script
def abandon_permit(stage: Stage) -> Script:
    """An operator drains a machine, and never stops it. Another machine must get its turn."""
    if len(machines := [each for each in stage.machines if each.children]) < 2:
        return
    first, second = stage.rng.sample(machines, 2)
    abandoned = _drain(stage, first, 10.0)
    yield Until(lambda: abandoned.is_done)
    if not stage.healed:
        outcome = _drain(stage, second, PERMIT_S + 15.0)
        violation = f"PermitExpires: {second} is still waiting"
        yield from stage.expect(lambda: outcome.is_done and outcome.error is None, PERMIT_S + 15.0, violation)


@script
def replace_disk(stage: Stage) -> Script:
    """A machine gets an empty disk, and the operator decommissions the previous node by its ID."""
    if (machine := stage.pick(stage.expendable())) is None or (previous := machine.node) is None:
        return
    cluster, stores = stage.cluster, set(stage.cluster.census.stores_on(machine.volume))
    cluster.say(f"{machine} boots with an empty disk")

    def is_rebuilt() -> bool:
        return all(stores.isdisjoint(cluster.census.group(each).voters) for each in cluster.census.table.groups)

    def is_ready_early() -> bool:
        return machine.node is not None and not machine.node.problems() and not is_rebuilt()

    stage.taken.add(machine)
    stage.mount(machine, None)
    machine.boot()
    yield Until(is_ready_early, 6.0)
    yield from stage.expect(lambda: not is_ready_early(), 0.0, f"NewDiskIsNotReady: {machine} has rebuilt nothing")
    name = previous.file.id.hex()
    yield stage.command(f"decommission {name}", partial(nodes.decommission, node=name))
    stage.taken.remove(machine)
    yield from stage.expect(is_rebuilt, LASTING_S, f"PreviousNodeCanBeDecommissioned: {machine}")


@script
def replace_every_machine(stage: Stage) -> Script:
    """Machines are replaced one by one, while a client that knows only the first ones reads. All else must be calm."""
    cluster, originals = stage.cluster, stage.machines
    is_over = False

    async def read(_: Controllers) -> None:
        known = [machine.address for machine in originals]
        async with RaftKV(known, timeout_s=20.0, rng=stage.rng, cluster_key=cluster.key) as kv:
            while True:
                was_over = is_over
                await kv.get("key")
                if was_over:
                    return
                await asyncio.sleep(1.0)

    def is_removed(machine: Machine) -> bool:
        listed = cluster.census.table.nodes.values()
        return all(each.state is NodeState.REMOVED for each in listed if each.address == machine.address)

    reader = cluster.human.run("a reader", read)
    for machine in originals:
        if not stage.healed:
            cluster.add_machine(machine.zone).boot()
            yield 3.0
            yield stage.command(f"decommission {machine}", partial(nodes.decommission, node=machine.address))
            yield Until(partial(is_removed, machine))
        if is_removed(machine):
            machine.power_off()
            cluster.machines.remove(machine)
    is_over = True
    yield from stage.expect(lambda: reader.is_done and reader.error is None, 25.0, "ReaderFollowsTheCluster: it failed")
