"""Faults that wait for a rare moment, or that combine several failures."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import combinations

from raftkv.client.admin import nodes
from raftkv.client.admin.controllers import Controllers
from raftkv.node.directory import DOWN_SUFFIX
from raftkv.protocol.node_records import (
    CONTROLLERS,
    SHARDKV,
    Assignment,
    AssignmentState,
    GroupId,
    GroupState,
    NodeState,
    initial_assignments,
)
from raftkv.protocol.replies.nodes import Report
from raftkv.sim.loop import SimLoop
from raftkv.sim.network import cut_between
from raftkv.sim.nodes.faults import Script, Stage, Until, add_machine, script
from raftkv.sim.nodes.machine import FREE_BYTES, ChildProcess, Machine
from raftkv.sim.nodes.operator import Action

LONG_S = 20.0
"""Longer than anything that the reconciler or the invariants tolerate."""


def _machine_of(stage: Stage, row: Assignment) -> Machine | None:
    return next((each for each in stage.machines if each.node and each.node.file.id == row.node), None)


def _strike(stage: Stage, rows: Callable[[], list[Assignment]]) -> Script:
    """Wait for such an assignment. Soon after, destroy its machine if that is expendable, or else cut its power."""
    yield stage.rng.choice((0.0, 1.0, 2.5)) * stage.rng.random()
    if (row := stage.pick(rows())) and (machine := _machine_of(stage, row)):
        stage.cluster.probes.hit("nodes: forming member died" if row.is_initial else "nodes: target died")
        if stage.may_lose(machine) and stage.rng.random() < 0.5:
            yield from stage.destroy(machine)
        else:
            yield from stage.outage([machine], stage.some_time())


def _joining(stage: Stage) -> list[Assignment]:
    return [row for row in stage.cluster.census.table.assignments.values() if row.state is AssignmentState.JOINING]


def _await_move(stage: Stage) -> Script:
    if not _joining(stage):
        yield from add_machine(stage)
    yield Until(partial(_joining, stage), 15.0)


def _replicas_of(stage: Stage, group: GroupId) -> list[ChildProcess]:
    """Return the group's running replicas, with the leader last."""
    replicas = [child for child in stage.replicas if child.group == group]
    return sorted(replicas, key=lambda child: child.replica is not None and child.replica.is_leader)


@script
def kill_target(stage: Stage) -> Script:
    yield from _await_move(stage)
    yield from _strike(stage, partial(_joining, stage))


@script
def kill_forming_member(stage: Stage) -> Script:
    census = stage.cluster.census

    def forming() -> list[Assignment]:
        groups = [group.id for group in census.table.groups.values() if group.state is GroupState.FORMING]
        return [row for row in census.table.assignments.values() if row.group in groups]

    groups = census.table.policy.groups + 1
    if not forming() and groups <= stage.cluster.scenario.nodes.groups_max:
        stage.command(f"scale {groups}", partial(nodes.scale, groups=groups))
    yield Until(forming, 5.0)
    yield from _strike(stage, forming)


@script
def return_after_replacement(stage: Stage) -> Script:
    if (machine := stage.pick(stage.machines)) and (node := machine.node):
        census = stage.cluster.census

        def is_replaced() -> bool:
            return not any(row.is_live for row in census.table.of_node(node.file.id))

        yield from stage.outage([machine], Until(is_replaced))
        if is_replaced():
            stage.cluster.probes.hit("nodes: returned after replacement")


@script
def late_request(stage: Stage) -> Script:
    """A request to admit a replica arrives after its move was cancelled, while its daemon still runs."""
    cluster = stage.cluster
    yield from _await_move(stage)
    if (row := stage.pick(_joining(stage))) and (machine := _machine_of(stage, row)) and (process := machine.process):
        cluster.say(f"MEMBERS requests are delayed, and the node of {machine} is about to be paused")
        cluster.delays_members = True
        yield Until(lambda: any(each.id == row.id and each.store for each in _joining(stage)), 5.0)
        yield 0.6
        process.pause()
        yield Until(lambda: all(each.id != row.id for each in _joining(stage)), LONG_S)
        cluster.delays_members = False
        yield stage.rng.uniform(0.0, 4.0)
        process.resume()


@script
def fill_target(stage: Stage) -> Script:
    """A new replica's disk fills up, which cancels its move, perhaps just as the replica becomes a voter."""
    yield from _await_move(stage)
    if (row := stage.pick(_joining(stage))) and (machine := _machine_of(stage, row)):
        yield Until(lambda: any(each.id == row.id and each.store for each in _joining(stage)), 5.0)
        if machine.volume.free_bytes == FREE_BYTES:
            stage.cluster.say(f"{machine} has 100 MiB free")
            machine.volume.free_bytes = 100 << 20
            yield 3.0
            machine.volume.free_bytes = FREE_BYTES


@script
def late_reports(stage: Stage) -> Script:
    """Reports from the time of a move arrive after it, as from a connection that a partition has held up."""
    census = stage.cluster.census
    yield from _await_move(stage)
    reports: dict[Report, None] = {}

    def collect() -> bool:
        reports.update(dict.fromkeys(contact.report for contact in census.contacts.values()))
        return not _joining(stage)

    yield Until(collect, 10.0)
    for report in stage.rng.sample(list(reports), min(len(reports), 20)):
        for leader in _replicas_of(stage, CONTROLLERS)[-1:]:
            observer = None if leader.reconciler is None else leader.reconciler._observer
            if observer is not None and not stage.healed and census.contacts[report.node.id].report.boot == report.boot:
                census.note_report(report)
                observer.heard(report, leader.clock.local(leader.world.scheduler.now))
        yield 0.2


@script
def lose_quorum(stage: Stage) -> Script:
    """A follower stops, and a second one a little later. A machine is added. They return in the opposite order."""
    gid = stage.pick(stage.cluster.census.joined)
    if gid and len(replicas := _replicas_of(stage, GroupId(SHARDKV, gid))) == 3:
        release_first = stage.hold_down(replicas[0])
        yield 3.0
        release_second = stage.hold_down(replicas[1])
        yield LONG_S / 2
        yield from add_machine(stage)
        yield LONG_S / 2
        release_second()
        yield 5.0
        release_first()


@script
def return_beside_outage(stage: Stage) -> Script:
    """A machine returns after its replacement, while repair is off and another machine is down."""
    census = stage.cluster.census
    if (first := stage.pick(stage.machines)) is None or (node := first.node) is None:
        return
    stage.cluster.say(f"power failure of {first}")
    stage.taken.add(first)
    first.power_off()
    yield Until(lambda: not any(row.is_live for row in census.table.of_node(node.file.id)))
    yield stage.command("repair off", partial(nodes.set_repair, is_on=False))
    second = stage.pick(stage.machines)
    outage = stage.outage([second] if second else [], 12.0)
    yield next(outage)
    first.boot()
    stage.taken.remove(first)
    yield 5.0
    yield from outage
    yield stage.command("repair on", partial(nodes.set_repair, is_on=True))


@script
def clone_machine(stage: Stage) -> Script:
    """A copy of a machine's disk boots at another address."""
    cluster = stage.cluster
    if machine := stage.pick(stage.machines):
        clone = cluster.add_machine(machine.zone)
        cluster.say(f"a clone of {machine} boots as {clone}")
        clone.volume.media.replace(machine.volume.media.copy())
        stage.taken.add(clone)
        clone.boot()
        yield 3.0
        clone.power_off()
        cluster.machines.remove(clone)


@script
def keyless_machine(stage: Stage) -> Script:
    """A node without the cluster key tries to join a cluster that has one."""
    cluster = stage.cluster
    if cluster.key is not None and (like := stage.pick(stage.machines)):
        machine = cluster.add_machine(like.zone)
        machine.options = replace(machine.options, shared=replace(machine.options.shared, cluster_key=None))
        cluster.say(f"{machine} boots without the cluster key")
        cluster.machines.remove(machine)
        machine.boot()
        yield 3.0
        if any(node.address == machine.address for node in cluster.census.table.nodes.values()):
            cluster.violate(f"OnlyKeyHoldersRegister: {machine} has joined")
        machine.power_off()


@script
def bad_orders(stage: Stage) -> Script:
    """For a while, the replies to a node have an assignment whose directory is outside the node's."""
    cluster = stage.cluster
    if (machine := stage.pick(stage.machines)) is None or (node := machine.node) is None:
        return
    cluster.say(f"{machine} gets bad orders")
    table = cluster.census.table
    bad = initial_assignments(GroupId("../other", 1), table.policy.next_assignment, [(node.node, 1)])
    cluster.bad_duties[node.file.id] = table.duties_of(node.node)._replace(revision=1 << 30, assignments=bad)
    yield 2.0
    cluster.bad_duties.pop(node.file.id, None)
    if node.file.revision > cluster.census.table.revision:
        cluster.violate(f"BadOrdersAreIgnored: {machine} has recorded {bad[0].directory}")


# ---- faults that need a scenario of their own


@script
def cut_client_from_leader(stage: Stage) -> Script:
    """A client that knows a node without a controller, and a follower, must get through. All else must be calm."""
    cluster = stage.cluster
    hosts = [child.machine for child in _replicas_of(stage, CONTROLLERS)]
    if len(hosts) < 3 or (front := stage.pick([each for each in stage.machines if each not in hosts])) is None:
        return

    async def query(client: Controllers) -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, SimLoop)
        cut_between(cluster.world.network, [loop.name], [hosts[-1].host])
        await client.query()

    outcome = cluster.human.run("query", query, (front.address, hosts[0].address))
    yield Until(lambda: outcome.is_done)
    if outcome.error is not None:
        cluster.violate(f"RedirectsLeadToAController: {outcome.error}")


@script
def init_unmounted_seeds(stage: Stage) -> Script:
    """All nodes in --join boot without their volumes, and the operator runs `init`. Another node must be running."""
    cluster = stage.cluster
    volumes = {each: stage.mount(each, None) for each in stage.machines if each.address in cluster.controllers}
    cluster.say("the nodes in --join boot without their volumes")
    for machine in volumes:
        machine.boot()
    yield 8.0
    outcome = cluster.human.run("init", cluster.human.init, cluster.controllers)
    yield Until(lambda: outcome.is_done)
    for machine, volume in volumes.items():
        stage.mount(machine, volume)
        machine.boot()
    yield 8.0


@script
def give_up_group(stage: Stage) -> Script:
    """The operator stops a group and declares it lost. That discards its shards, so there must be no clients."""
    cluster = stage.cluster
    if len(cluster.census.joined) < 2 or (gid := stage.pick(cluster.census.joined)) is None:
        return

    async def give_up(client: Controllers) -> None:
        await client.give_up_lost(await client.foresee_loss([gid]))
        cluster.invariants.given_up.add(GroupId(SHARDKV, gid))

    releases = [stage.hold_down(child) for child in _replicas_of(stage, GroupId(SHARDKV, gid))]
    yield stage.command(f"leave {gid} --lost", give_up)
    for release in releases:
        release()


@script
def twin_node(stage: Stage) -> Script:
    """A clone claims the original's address, as behind NAT. Its daemons are held down: peers have their own check."""
    cluster = stage.cluster
    if (machine := stage.pick(stage.machines)) is None or (node := machine.node) is None:
        return
    twin = cluster.add_machine(machine.zone)
    cluster.machines.remove(twin)
    twin.options = replace(twin.options, shared=replace(twin.options.shared, advertise=machine.address))
    twin.volume.media.replace(machine.volume.media.copy())
    for child in machine.children:
        twin.volume.create_file(child.directory + DOWN_SUFFIX)
    cluster.say(f"a clone of {machine} boots on {twin}, with the same address")
    booted_s = cluster.census.contacts[node.file.id].booted_s
    twin.boot()
    yield 4.0
    if cluster.census.contacts[node.file.id].booted_s != booted_s:
        cluster.violate(f"OneProcessPerNode: the controllers accept reports from {machine} and its clone")
    twin.power_off()


@script
def fail_leaving_replica(stage: Stage) -> Script:
    """A group leaves while all destinations are down, and then loses a replica."""
    census = stage.cluster.census
    if len(census.joined) < 2 or (gid := stage.pick(census.joined)) is None:
        return
    leaving = GroupId(SHARDKV, gid)
    destinations = [child for child in stage.replicas if child.group.role == SHARDKV and child.group != leaving]
    releases = [stage.hold_down(child) for child in destinations]

    async def leave(client: Controllers) -> None:
        await client.leave([gid])

    yield stage.command(f"leave {gid}", leave)
    victim = _replicas_of(stage, leaving)[0]
    releases.append(stage.hold_down(victim))
    yield Until(lambda: victim.store not in census.group(leaving).voters)
    if victim.store in census.group(leaving).voters and not stage.healed:
        stage.cluster.violate(f"LeavingGroupIsRepaired: {victim.directory} is still a voter")
    for release in releases:
        release()


@script
def decommission_during_pause(stage: Stage) -> Script:
    """Two machines that share no group fail, which pauses repair. The operator decommissions one."""
    groups = {machine: {child.group for child in machine.children} for machine in stage.machines}
    pairs = [(one, other) for one, other in combinations(groups, 2) if groups[one] and not groups[one] & groups[other]]
    if (pair := stage.pick(pairs)) is None:
        return
    address = pair[0].address

    def is_listed() -> bool:
        present = stage.cluster.census.table.nodes.values()
        return any(node.address == address and node.state is not NodeState.REMOVED for node in present)

    outage = stage.outage(pair, 8.0)
    yield next(outage)
    yield stage.command(f"decommission {address}", partial(nodes.decommission, node=address))
    yield Until(lambda: not is_listed())
    if is_listed() and not stage.healed:
        stage.cluster.violate(f"DecommissionOverridesThePause: {address} still has replicas")
    stage.cluster.machines.remove(pair[0])
    pair[1].boot()
    stage.taken.difference_update(pair)


@script
def pause_leaders_node(stage: Stage) -> Script:
    """The node of a group's leader hangs, so the leader can't report. Then the group loses a follower."""
    census = stage.cluster.census
    if (gid := stage.pick(census.joined)) is None or len(replicas := _replicas_of(stage, GroupId(SHARDKV, gid))) < 3:
        return
    victim, *_, leader = replicas
    if (process := leader.machine.process) is None:
        return

    def is_voter() -> bool:
        return victim.store in census.group(victim.group).voters

    stage.cluster.say(f"the node of {leader.machine} is paused")
    process.pause()
    release = stage.hold_down(victim)
    yield Until(lambda: not is_voter())
    if is_voter() and not stage.healed:
        stage.cluster.violate(f"HungNodeDoesNotBlockRepair: {victim.directory} is still a voter")
    release()
    process.resume()


@script
def raise_replicas_while_forming(stage: Stage) -> Script:
    census = stage.cluster.census
    groups, replicas = census.table.policy.groups + 1, census.table.policy.replicas + 2
    if groups <= stage.cluster.scenario.nodes.groups_max:
        yield stage.command(f"scale {groups}", partial(nodes.scale, groups=groups))
        yield stage.command(f"scale --replicas {replicas}", partial(nodes.raise_replicas, replicas=replicas))
        yield Until(lambda: len(census.joined) == groups)


@script
def raise_replicas_during_outage(stage: Stage) -> Script:
    replicas = stage.cluster.census.table.policy.replicas + 2
    if replicas < len(stage.machines):
        action = partial(nodes.raise_replicas, replicas=replicas)
        yield from _command_during_outage(stage, f"scale --replicas {replicas}", action)


@script
def scale_during_outage(stage: Stage) -> Script:
    groups = stage.cluster.scenario.nodes.groups_max
    yield from _command_during_outage(stage, f"scale {groups}", partial(nodes.scale, groups=groups))


def _command_during_outage(stage: Stage, text: str, action: Action) -> Script:
    if machine := stage.pick([each for each in stage.machines if each.children]):

        def run() -> None:
            stage.cluster.human.run(text, action)

        stage.cluster.world.scheduler.after(12.0, run)
        yield from stage.outage([machine], 20.0)


def _strike_after_pop(stage: Stage, strike: Callable[[Machine], Script], *, forwards: bool = True) -> Script:
    """Wait for a machine whose Redis client has not confirmed a blocking pop, and strike it."""

    def candidates() -> list[Machine]:
        hosts = stage.cluster.queues.unconfirmed_hosts() if stage.cluster.queues else []
        return [each for each in stage.machines if each.host in hosts and each.forwards == forwards]

    yield Until(candidates, 3.0)
    if machine := stage.pick(candidates()):
        yield stage.rng.uniform(0.0, 0.5)
        if machine in stage.machines and not stage.healed:
            yield from strike(machine)


def _restart_node(stage: Stage, machine: Machine, *, kills: bool) -> Script:
    stage.cluster.say(f"the node of {machine} is {'killed' if kills else 'stopped'} after a blocking pop")
    assert machine.process is not None
    stage.taken.add(machine)
    if not kills:
        machine.stop_node()
        yield Until(lambda: machine.node is None)
    if machine.process.running:
        machine.process.kill()
    yield stage.rng.random()
    machine.start_node()
    stage.taken.remove(machine)


@script
def kill_forwarder(stage: Stage) -> Script:
    return _strike_after_pop(stage, partial(_restart_node, stage, kills=True))


@script
def stop_forwarder(stage: Stage) -> Script:
    return _strike_after_pop(stage, partial(_restart_node, stage, kills=False))


@script
def power_off_forwarder(stage: Stage) -> Script:
    return _strike_after_pop(stage, lambda machine: stage.outage([machine], stage.rng.uniform(0.5, 2.0)))


@script
def stop_gateway(stage: Stage) -> Script:
    return _strike_after_pop(stage, partial(_restart_node, stage, kills=False), forwards=False)
