"""Faults of machines, processes, disks and the network, and the operator's commands. `nemesis.py` runs them.

A fault destroys data only while every group can survive that. Any number of machines may be down or cut off.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple, TypeVar

from raftkv.client.admin import nodes
from raftkv.client.admin.controllers import Controllers
from raftkv.machines.nodes.facts import repair_delay_s
from raftkv.node.directory import DOWN_SUFFIX
from raftkv.protocol.node_records import CONTROLLERS, SHARDKV, GroupId, NodeState
from raftkv.sim.network import cut_between
from raftkv.sim.nodes.cluster import NodeCluster
from raftkv.sim.nodes.convergence import missing_replicas
from raftkv.sim.nodes.machine import DATA_DIR, FREE_BYTES, ChildProcess, Machine, Volume
from raftkv.sim.nodes.operator import Action
from raftkv.storage.errors import EngineFailed

T = TypeVar("T")
MACHINES_MAX = 6
LASTING_S = 45.0


class Until(NamedTuple):
    holds: Callable[[], object]
    timeout_s: float = 30.0


Script = Iterator[float | Until]


@dataclass
class Stage:
    """What the scripts share. `taken` are the machines whose power or disk a script controls."""

    cluster: NodeCluster
    rng: random.Random
    healed: bool = False
    taken: set[Machine] = field(default_factory=set)

    def pick(self, candidates: Sequence[T]) -> T | None:
        return self.rng.choice(candidates) if candidates and not self.healed else None

    @property
    def machines(self) -> list[Machine]:
        return [each for each in self.cluster.machines if each not in self.taken and each.node is not None]

    @property
    def replicas(self) -> list[ChildProcess]:
        return [child for machine in self.machines for child in machine.children if child.store]

    @property
    def delay_s(self) -> float:
        return repair_delay_s(self.cluster.census.table.policy)

    @property
    def is_directed(self) -> bool:
        """Whether the scenario has only one fault, so that nothing else can delay the cluster's response to it."""
        return len(self.cluster.scenario.nemesis.faults) == 1

    def some_time(self) -> float:
        """Draw less than an election timeout, less than the repair delay, or more."""
        return self.rng.choice((0.5, 0.5 * self.delay_s, self.delay_s + 8)) * self.rng.uniform(0.5, 1.3)

    def long_time(self) -> float:
        """Draw some time, or more than the cluster may take to become writable again."""
        return self.rng.choice((self.some_time(), LASTING_S))

    def expect(self, holds: Callable[[], object], timeout_s: float, violation: str) -> Script:
        """Wait until a condition holds. It must, if the scenario `is_directed`."""
        yield Until(holds, timeout_s)
        if not holds() and not self.healed and self.is_directed:
            self.cluster.violate(violation)

    def expendable(self) -> list[Machine]:
        return [machine for machine in self.machines if self.may_lose(machine)]

    def may_lose(self, machine: Machine) -> bool:
        return self.cluster.census.may_lose(self.cluster.census.stores_on(machine.volume))

    def command(self, text: str, action: Action) -> Until:
        outcome = self.cluster.human.run(text, action)
        return Until(lambda: outcome.is_done)

    def outage(self, machines: Sequence[Machine], wait: float | Until) -> Script:
        self.cluster.say(f"power failure of {_names(machines)}")
        self.taken.update(machines)
        for machine in machines:
            machine.power_off()
        yield wait
        for machine in self.rng.sample(machines, len(machines)):
            self.cluster.say(f"{machine} boots")
            machine.boot()
            self.taken.remove(machine)
            yield self.rng.random()

    def destroy(self, machine: Machine) -> Script:
        """Later a new machine arrives in its zone, at its address or at a new one."""
        cluster = self.cluster
        cluster.say(f"{machine} is destroyed")
        machine.power_off()
        cluster.census.lost.update(cluster.census.stores_on(machine.volume))
        cluster.machines.remove(machine)
        yield self.some_time()
        successor = cluster.add_machine(machine.zone, self.rng.choice((machine.address, None)))
        cluster.say(f"a new machine boots as {successor}")
        successor.boot()

    def partition(self, left: Sequence[Machine], right: Sequence[Machine], wait: float | Until) -> Script:
        self.cluster.say(f"{_names(left)} cut off from {_names(right)}")
        heal = cut_between(self.cluster.world.network, [each.host for each in left], [each.host for each in right])
        with ailing(left):
            yield wait
        heal()

    def isolate(self, machines: Sequence[Machine], wait: float | Until) -> Script:
        return self.partition(machines, [each for each in self.cluster.machines if each not in machines], wait)

    def hold_down(self, child: ChildProcess) -> Callable[[], None]:
        """Create the file that keeps a daemon stopped, and return a function that deletes it."""
        name = child.directory + DOWN_SUFFIX
        self.cluster.say(f"{child.host} gets {name}")
        child.volume.create_file(name)
        child.kill()
        return lambda: child.volume.media.delete(f"{DATA_DIR}/{name}") if name in child.volume.data.entries else None

    def mount(self, machine: Machine, volume: Volume | None) -> Volume:
        """Cut the power, and put in another volume, or an empty one. Return the previous one."""
        census, before = self.cluster.census, machine.volume
        machine.power_off()
        machine.volume = volume or Volume(self.cluster.world, f"volume {self.rng.getrandbits(64)}")
        census.lost.update(census.stores_on(before))
        census.lost.difference_update(set(census.stores_on(machine.volume)) - census.damaged)
        return before


@contextmanager
def ailing(machines: Sequence[Machine]) -> Iterator[None]:
    for machine in machines:
        machine.ailments += 1
    yield
    for machine in machines:
        machine.ailments -= 1


def _names(machines: Sequence[Machine]) -> str:
    return ", ".join(map(str, machines))


SCRIPTS: dict[str, Callable[[Stage], Script]] = {}


def script(function: Callable[[Stage], Script]) -> Callable[[Stage], Script]:
    """Register a fault under the name that scenarios use."""
    SCRIPTS[function.__name__] = function
    return function


# ---- machines and processes


@script
def reboot(stage: Stage) -> Script:
    if machine := stage.pick(stage.machines):
        stage.cluster.say(f"{machine} shuts down")
        stage.taken.add(machine)
        machine.stop_node()
        yield Until(lambda: machine.node is None)
        yield from stage.outage([machine], stage.rng.uniform(0.5, 0.5 * stage.delay_s))


@script
def power_loss(stage: Stage) -> Script:
    if machine := stage.pick(stage.machines):
        yield from stage.outage([machine], stage.some_time())


@script
def power_all(stage: Stage) -> Script:
    yield from stage.outage(stage.machines, stage.some_time())


@script
def kill_node(stage: Stage) -> Script:
    if (machine := stage.pick(stage.machines)) and machine.process is not None:
        stage.cluster.say(f"the node of {machine} is killed")
        machine.process.kill()
        yield stage.rng.choice((0.01, 1.0, stage.some_time()))
        if machine.children:
            stage.cluster.probes.hit("nodes: node restarted beside orphans")
        machine.start_node()


@script
def pause_node(stage: Stage) -> Script:
    """The node is silent, but its daemons work."""
    if (machine := stage.pick(stage.machines)) and (process := machine.process) is not None:
        stage.cluster.say(f"the node of {machine} is paused")
        process.pause()
        yield stage.some_time()
        process.resume()


@script
def kill_child(stage: Stage) -> Script:
    if child := stage.pick(stage.cluster.children):
        stage.cluster.say(f"{child.directory} on {child.host} is killed")
        child.kill()
        yield 0.0


@script
def misconfigure_child(stage: Stage) -> Script:
    if child := stage.pick(stage.replicas):
        stage.cluster.say(f"{child.directory} on {child.host} is killed, and misconfigured")
        child.machine.misconfigured.add(child.directory)
        child.kill()
        yield stage.some_time()
        child.machine.misconfigured.discard(child.directory)


@script
def destroy_machine(stage: Stage) -> Script:
    if machine := stage.pick(stage.expendable()):
        yield from stage.destroy(machine)


# ---- disks


@script
def late_mount(stage: Stage) -> Script:
    """The node starts on an empty directory. The original returns, unless the groups have come to depend on that."""
    if machine := stage.pick(stage.expendable()):
        stage.cluster.say(f"{machine} boots without its volume")
        stage.taken.add(machine)
        original = stage.mount(machine, None)
        machine.boot()
        yield stage.some_time()
        if stage.may_lose(machine):
            stage.cluster.say(f"{machine} boots with its volume")
            stage.cluster.probes.hit("nodes: volume returned")
            stage.mount(machine, original)
            machine.boot()
        stage.taken.remove(machine)


def _doomed_replica(stage: Stage) -> ChildProcess | None:
    """Choose a replica whose store its node has recorded, and count that as lost."""
    census = stage.cluster.census
    recorded = {each.store for machine in stage.machines if machine.node for each in machine.node.file.replicas}
    child = stage.pick([each for each in stage.replicas if each.store in recorded and census.may_lose([each.store])])
    if child is not None:
        census.lost.add(child.store)
        census.damaged.add(child.store)
    return child


@script
def damage_replica(stage: Stage) -> Script:
    """The daemon finds its table unreadable when it restarts."""
    if child := _doomed_replica(stage):
        stage.cluster.say(f"{child.directory} on {child.host} is damaged")
        child.kill()
        for path, file in child.media.files():
            if path.startswith(f"{child.options.data_dir}/") and path.endswith((".wal", "/STATE")):
                file.overwrite(stage.rng.randbytes(len(file.content)))
        yield 0.0


@script
def bad_table(stage: Stage) -> Script:
    """The daemon finds damage while it runs, as a scrub does, and goes on voting."""
    if (child := _doomed_replica(stage)) and (replica := child.replica) and child.loop is not None:
        stage.cluster.say(f"{child.directory} on {child.host} finds a bad table")
        stage.cluster.census.suspected.add(child.store)
        child.loop.post(
            replica.store.note_failure, EngineFailed(child.directory, "Corruption: block checksum mismatch")
        )
        yield 0.0


@script
def delete_replica(stage: Stage) -> Script:
    if child := _doomed_replica(stage):
        stage.cluster.say(f"{child.directory} on {child.host} is deleted by mistake")
        child.kill()
        child.media.delete(child.options.data_dir)
        yield 0.0


@script
def low_disk(stage: Stage) -> Script:
    """There is too little space for a new copy, or even for one in progress."""
    machine = stage.pick(stage.machines)
    if machine and machine.volume.free_bytes == FREE_BYTES:  # `shrink_disks` relies on the sizes that it sets
        volume = machine.volume
        volume.free_bytes = stage.rng.choice((100 << 20, 200 << 20))
        stage.cluster.say(f"{machine} has {volume.free_bytes >> 20} MiB free")
        yield stage.delay_s + stage.some_time()
        volume.free_bytes = FREE_BYTES


@script
def full_disk(stage: Stage) -> Script:
    if machine := stage.pick(stage.machines):
        stage.cluster.say(f"the disk of {machine} is full")
        media = machine.volume.media
        media.capacity_bytes = 0
        yield stage.some_time()
        media.capacity_bytes = None


# ---- the network


@script
def isolate_machine(stage: Stage) -> Script:
    if machine := stage.pick(stage.machines):
        yield from stage.isolate([machine], stage.some_time())


@script
def isolate_over_a_third(stage: Stage) -> Script:
    machines = stage.cluster.machines
    yield from stage.isolate(stage.rng.sample(machines, len(machines) // 3 + 1), stage.delay_s + stage.some_time())


@script
def cut_from_controllers(stage: Stage) -> Script:
    """A machine reaches all others except those of the controllers, or except one of those."""
    hosts = [child.machine for child in stage.cluster.children if child.group == CONTROLLERS]
    if hosts and (machine := stage.pick([each for each in stage.machines if each not in hosts])):
        yield from stage.partition([machine], stage.rng.choice((hosts, hosts, hosts[:1])), stage.some_time())


# ---- the operator


@script
def scale(stage: Stage) -> Script:
    present, highest = stage.cluster.census.table.policy.groups, stage.cluster.scenario.nodes.groups_max
    if groups := stage.pick([count for count in range(1, highest + 1) if count != present]):
        yield stage.command(f"scale {groups}", partial(nodes.scale, groups=groups))


@script
def scale_and_wait(stage: Stage) -> Script:
    """As `raftkv-ctl scale` does."""

    async def run(client: Controllers) -> None:
        await nodes.scale(client, groups)
        while not (await nodes.overview(client)).is_scaled:  # noqa: ASYNC110
            await asyncio.sleep(1.0)

    groups = stage.cluster.scenario.nodes.groups_max
    if stage.cluster.census.table.policy.groups != groups:
        yield stage.command(f"scale {groups}", run)


@script
def set_replicas(stage: Stage) -> Script:
    """The operator asks for any number of replicas. If the controllers accept it, the groups must reach it."""
    census = stage.cluster.census
    before = census.table.policy.replicas
    if replicas := stage.pick([count for count in (1, 3, 5) if count != before]):
        yield stage.command(f"scale --replicas {replicas}", partial(nodes.raise_replicas, replicas=replicas))
        if census.table.policy.replicas != before:
            violation = f"GrowthEnds: not all groups have {replicas} voters"
            yield from stage.expect(lambda: not any(missing_replicas(stage.cluster)), 30.0, violation)


@script
def add_machine(stage: Stage) -> Script:
    cluster = stage.cluster
    if len(cluster.machines) < MACHINES_MAX and (like := stage.pick(cluster.machines)):
        machine = cluster.add_machine(like.zone)
        cluster.say(f"a new machine boots as {machine}")
        machine.boot()
        yield 0.0


@script
def decommission(stage: Stage) -> Script:
    """The operator cancels the command, or switches the machine off once it is empty."""
    cluster = stage.cluster
    if (machine := stage.pick(stage.machines)) is None or (node := machine.node) is None:
        return

    def state() -> NodeState | None:
        listed = cluster.census.table.nodes.get(node.file.id)
        return None if listed is None else listed.state

    yield stage.command(f"decommission {machine}", partial(nodes.decommission, node=machine.address))
    if stage.rng.random() < 0.3:
        yield stage.rng.uniform(0.0, 3.0)
        yield stage.command(
            f"decommission {machine} --cancel", partial(nodes.decommission, node=machine.address, cancel=True)
        )
    yield Until(lambda: state() is not NodeState.LEAVING)
    if state() is NodeState.REMOVED and machine in stage.machines and machine.node is node:
        cluster.say(f"{machine} is switched off")
        machine.power_off()
        cluster.machines.remove(machine)


@script
def repair_off(stage: Stage) -> Script:
    yield stage.command("repair off", partial(nodes.set_repair, is_on=False))
    yield stage.some_time()
    yield stage.command("repair on", partial(nodes.set_repair, is_on=True))


@script
def leave_group(stage: Stage) -> Script:
    """The operator removes a managed group by hand, while another command runs, and may join it again."""
    census = stage.cluster.census
    if len(census.joined) > 1 and (gid := stage.pick(census.joined)):
        left = stage.command(f"leave {gid}", lambda client: client.leave([gid]))
        yield stage.rng.uniform(0.0, 0.01)
        after_ms = census.table.policy.repair_after_ms ^ 1
        yield stage.command(f"repair --after {after_ms}ms", partial(nodes.set_repair, is_on=None, after_ms=after_ms))
        yield left
        addresses = census.table.addresses_of(GroupId(SHARDKV, gid))
        if stage.rng.random() < 0.5 and addresses and not stage.healed:
            yield stage.command(f"join {gid}", lambda client: client.join({gid: addresses}))


@script
def second_init(stage: Stage) -> Script:
    if machine := stage.pick(stage.machines):
        outcome = stage.cluster.human.run("init", stage.cluster.human.init, (machine.address,))
        yield Until(lambda: outcome.is_done)
