"""Partial failures, which neither crash nor cut off everything: of processes, disks, names and ports.

A script marks the machines that it strikes as ailing, so that `availability.py` knows when writes must succeed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from raftkv.client.admin import nodes
from raftkv.client.admin.controllers import Controllers
from raftkv.client.kv import RaftKV
from raftkv.daemons.shardkv.disk_reserve import GRACE_S, POLL_S_MAX
from raftkv.protocol.addresses import parse_address
from raftkv.protocol.errors import Aborted, Busy, RaftKVError, Timeout
from raftkv.protocol.node_records import CONTROLLERS, SHARDKV, NodeState
from raftkv.sim.nodes.faults import LASTING_S, Script, Stage, Until, ailing, script
from raftkv.sim.nodes.machine import FREE_BYTES, ChildProcess, Machine
from raftkv.sim.process import ClientProcess

DETECTION_S = 15.0


def _leading(stage: Stage) -> Machine | None:
    """Choose a machine, preferably one with several leaders."""
    return stage.pick([each.machine for each in stage.replicas if each.replica is not None and each.replica.is_leader])


def _is_replaced(stage: Stage, child: ChildProcess) -> Callable[[], bool]:
    return lambda: child.store not in stage.cluster.census.group(child.group).voters


def _expect_no_move(stage: Stage, duration_s: float) -> Script:
    census, violation = stage.cluster.census, "CommonCauseMovesNothing: a replica was moved"
    before = census.table.policy.next_assignment
    yield duration_s
    yield from stage.expect(lambda: census.table.policy.next_assignment == before, 0.0, violation)


# ---- processes


@script
def hang_child(stage: Stage) -> Script:
    if child := stage.pick(stage.replicas):
        stage.cluster.say(f"{child.directory} on {child.host} hangs")
        child.hangs = True
        stage.cluster.census.hung.add(int(child.directory.rpartition("-")[2]))
        child.pause()
        with ailing([child.machine]):
            yield from stage.expect(lambda: not child.running, LASTING_S, f"HungDaemonIsKilled: {child.directory}")
        if not child.running:
            stage.cluster.probes.hit("nodes: hung daemon killed")
        child.hangs = False
        child.resume()


@script
def starve_machines(stage: Stage) -> Script:
    """The daemons of one machine, or of all, get no CPU. Their nodes do."""
    machines = stage.rng.choice((stage.machines, stage.rng.sample(stage.machines, min(1, len(stage.machines)))))
    children = [child for machine in machines for child in machine.children if not child.paused]
    stage.cluster.say(f"the daemons of {', '.join(map(str, machines))} are starved")
    for child in children:
        child.pause()
    with ailing(machines):
        yield stage.long_time()
    for child in children:
        child.resume()


@script
def crash_loop(stage: Stage) -> Script:
    """A daemon dies a few seconds after each start, or its whole node does."""
    if (child := stage.pick(stage.replicas)) is None:
        return
    machine, is_node = child.machine, stage.rng.random() < 0.3
    is_replaced = _is_replaced(stage, child)
    stage.cluster.say(f"{'the node of ' if is_node else ''}{child.directory} on {machine} is in a crash loop")

    def running() -> list[ChildProcess]:
        return [each for each in machine.children if each.directory == child.directory and each.started]

    end_s = stage.cluster.world.scheduler.now + stage.delay_s + 2 * DETECTION_S
    with ailing([machine]):
        while stage.cluster.world.scheduler.now < end_s and not stage.healed and not is_replaced():
            for each in machine.children if is_node else running():
                each.kill()
            if is_node and machine.process is not None and machine in stage.machines:
                machine.process.kill()
                machine.start_node()
            yield Until(running, DETECTION_S)
            yield stage.rng.uniform(2.0, 4.0)
        yield from stage.expect(is_replaced, 0.0, f"CrashLoopIsRepaired: {child.directory} is still a voter")


# ---- disks


@script
def read_only_disk(stage: Stage) -> Script:
    """In half of the cases, the operator decommissions the machine."""
    if (machine := stage.pick(stage.machines)) is None or (node := machine.node) is None:
        return
    cluster, media = stage.cluster, machine.volume.media
    cluster.say(f"the disk of {machine} is read-only")

    def is_removed() -> bool:
        listed = cluster.census.table.nodes.get(node.file.id)
        return listed is not None and listed.state is NodeState.REMOVED

    media.is_read_only = True
    with ailing([machine]):
        if stage.rng.random() < 0.5:
            yield stage.long_time()
        else:
            yield stage.command(f"decommission {machine}", partial(nodes.decommission, node=machine.address))
            yield from stage.expect(is_removed, LASTING_S, f"DecommissionEnds: {machine} is still leaving")
    media.is_read_only = False
    if is_removed() and machine in stage.machines and machine.node is node:
        machine.power_off()
        cluster.machines.remove(machine)


@script
def slow_reads(stage: Stage) -> Script:
    """The machine's data doesn't fit in memory, and its disk is slow."""
    if machine := _leading(stage):
        read_s = stage.rng.choice((0.01, 0.1, 0.5))
        stage.cluster.say(f"a read on {machine} takes {read_s} s")
        machine.set_read_s(read_s)
        with ailing([machine]):
            yield stage.long_time()
        machine.set_read_s(stage.cluster.world.read_s)


@script
def fill_disks(stage: Stage) -> Script:
    """One disk reaches its reserve, and then all do."""
    cluster, volumes = stage.cluster, [machine.volume for machine in stage.machines]

    def attempt(name: str) -> Callable[[], bool]:
        async def act(_: Controllers) -> None:
            known = cluster.present_controllers()
            async with RaftKV(known, timeout_s=5.0, rng=stage.rng, cluster_key=cluster.key) as kv:
                if name == "retain":
                    await kv.put("session", "")
                    await kv.retain("session", 60)
                    return
                if name == "expire":
                    await kv.expire("session", 600)
                    return
                if name != "transaction":
                    await (kv.put("filler", "") if name == "put" else kv.delete("filler"))
                    return
                with suppress(Aborted, Busy, Timeout):
                    async with kv.transaction() as txn:
                        for number in range(16):
                            await txn.put(f"filler/{number}", "")

        outcome = cluster.human.run(name, act)
        return lambda: outcome.is_done and outcome.error is None

    if (first := stage.pick([child.machine for child in stage.replicas if child.group.role == SHARDKV])) is None:
        return
    if stage.is_directed:
        yield from stage.expect(attempt("retain"), 8.0, "FullMinorityStopsNothing: a put has failed")
    cluster.say(f"the disk of {first} is nearly full, and soon all are")
    first.volume.free_bytes = 100 << 20
    yield 12.0
    yield from stage.expect(attempt("put"), 8.0, "FullMinorityStopsNothing: a put has failed")
    for volume in volumes:
        volume.free_bytes = 100 << 20
    yield POLL_S_MAX + GRACE_S + 2.0
    has_put = attempt("put")
    yield from stage.expect(attempt("delete"), 8.0, "ReserveIsForDeletions: a delete has failed")
    yield 1.0
    yield from stage.expect(lambda: not has_put(), 0.0, "ReserveIsForDeletions: a put has used it")
    if stage.is_directed:
        has_renewed = attempt("expire")
        yield 2.0
        yield from stage.expect(lambda: not has_renewed(), 0.0, "ReserveIsForDeletions: a journal may use it")
    yield from stage.expect(attempt("transaction"), 8.0, "RefusalIsDefinite: a transaction's outcome is unknown")
    groups = [each for each in stage.replicas if each.group.role == SHARDKV]
    leaders = [each for each in groups if each.replica is not None and each.replica.is_leader]
    if stage.is_directed and not stage.healed:
        for leader in leaders:
            leader.pause()  # its successor waits seconds for its answer
        has_put = attempt("put")
        yield 5.0
        for leader in leaders:
            leader.resume()
        yield from stage.expect(lambda: not has_put(), 0.0, "NewLeaderKeepsTheReserve: a put has used it")
    for volume in volumes:
        volume.free_bytes = FREE_BYTES


# ---- names and ports


def _undialable(stage: Stage, machine: Machine) -> Script:
    stage.cluster.say(f"{machine} accepts no new connections")
    children = [child for child in machine.children if child.store]
    with ailing([machine]):
        yield stage.long_time()
        for child in children if stage.is_directed else ():
            yield from stage.expect(_is_replaced(stage, child), LASTING_S, f"UnreachableIsRepaired: {machine}")


@script
def wrong_name(stage: Stage) -> Script:
    """A name resolves to nothing, to an address where nothing answers, or to another machine."""
    names = stage.cluster.world.network.wrong_names
    if (machine := _leading(stage)) and machine.host not in names:
        other = stage.rng.choice([each.host for each in stage.cluster.machines if each is not machine])
        names[machine.host] = stage.rng.choice((None, "nowhere", other))
        yield from _undialable(stage, machine)
        del names[machine.host]


@script
def swap_names(stage: Stage) -> Script:
    """While a node restarts, the name of the controllers' leader resolves to a follower. Then it is corrected."""
    cluster, names = stage.cluster, stage.cluster.world.network.wrong_names
    controllers = [each for each in stage.replicas if each.group == CONTROLLERS and each.replica is not None]
    controllers.sort(key=lambda each: each.replica is not None and each.replica.is_leader)
    if len(controllers) < 3 or controllers[-1].host in names or (process := controllers[0].machine.process) is None:
        return
    machine, leader = controllers[0].machine, controllers[-1].host
    cluster.say(f"{leader} resolves to {controllers[1].host}, and the node of {machine} restarts")
    names[leader] = controllers[1].host
    with ailing([machine, controllers[-1].machine]):
        for each in (*machine.children, process):
            each.kill()
        machine.start_node()
        yield 2.0
    del names[leader]
    yield 3.0

    def has_contact() -> bool:
        return machine.node is not None and not machine.node.contact_problem

    yield from stage.expect(has_contact, DETECTION_S, f"WrongRecordIsForgotten: {machine} still can't report")


@script
def drop_new_connections(stage: Stage) -> Script:
    hosts = stage.cluster.world.network.without_new_connections
    if (machine := _leading(stage)) and machine.host not in hosts:
        hosts.add(machine.host)
        yield from _undialable(stage, machine)
        hosts.remove(machine.host)


def _listed(stage: Stage, hosts: set[str], machines: Sequence[Machine], text: str, wait: Script) -> Script:
    stage.cluster.say(f"{', '.join(map(str, machines))}: {text}")
    hosts.update(machine.host for machine in machines)
    with ailing(machines):
        yield from wait
    hosts.difference_update(machine.host for machine in machines)


@script
def late_name(stage: Stage) -> Script:
    if machine := _leading(stage):
        hosts = stage.cluster.world.network.late_names
        yield from _listed(stage, hosts, [machine], "its name resolves late", iter([stage.long_time()]))


@script
def break_resolver(stage: Stage) -> Script:
    """The resolver of a leader breaks, or that of a follower which then becomes the leader."""
    if (child := stage.pick(stage.replicas)) is None:
        return

    def leads() -> bool:
        return child.replica is not None and child.replica.is_leader

    def wait() -> Script:
        for other in stage.replicas:
            if other.group == child.group and other.replica is not None and child.replica is not None and not leads():
                with suppress(RaftKVError):
                    other.replica.transfer(child.replica.raft.replica)
        yield stage.long_time()
        violation = f"BrokenResolverEndsLeadership: {child.directory} on {child.host} still leads"
        yield from stage.expect(lambda: not leads(), DETECTION_S, violation)

    hosts = stage.cluster.world.network.without_resolver
    yield from _listed(stage, hosts, [child.machine], "no name resolves there", wait())


@script
def lose_names(stage: Stage) -> Script:
    """Only one machine's name still resolves. Leaders may move there, and must then stay."""
    cluster, names = stage.cluster, stage.cluster.world.network.wrong_names
    if (spared := _leading(stage)) is None or names:
        return
    lost = [machine for machine in cluster.machines if machine is not spared]
    cluster.say(f"no name resolves but that of {spared}")
    names.update(dict.fromkeys(machine.host for machine in lost))
    with ailing(lost):
        yield DETECTION_S
        elections = cluster.elections
        yield DETECTION_S
        yield from stage.expect(lambda: cluster.elections == elections, 0.0, "LeadersSettle: a leader changed again")
    for machine in lost:
        del names[machine.host]


@script
def break_name_server(stage: Stage) -> Script:
    """No name resolves anywhere. Leaders and replicas must stay where they are, for the clients that are connected."""
    cluster, elections = stage.cluster, stage.cluster.elections
    wait = _expect_no_move(stage, stage.delay_s + DETECTION_S)
    yield from _listed(stage, cluster.world.network.without_resolver, list(cluster.machines), "no name resolves", wait)
    yield from stage.expect(lambda: cluster.elections == elections, 0.0, "CommonCauseMovesNothing: a leader changed")


@script
def new_ip(stage: Stage) -> Script:
    """A machine reboots with another IP address, and the previous one stays cached."""
    names = stage.cluster.world.network.wrong_names
    if (machine := stage.pick([each for each in stage.machines if each.children])) and machine.host not in names:

        def is_back() -> bool:
            node = machine.node
            statuses = [] if node is None else [child.report().status for child in node.children.values()]
            return bool(statuses) and all(status is not None and status.problem is None for status in statuses)

        names[machine.host] = "nowhere"
        with ailing([machine]):
            yield from stage.outage([machine], 1.0)
            yield from stage.expect(is_back, DETECTION_S, f"NewAddressIsFound: {machine} is still out of its groups")
        del names[machine.host]


@script
def take_port(stage: Stage) -> Script:
    """While a machine reboots, another program takes the port of one of its daemons, or its Redis port."""
    if (child := stage.pick(stage.replicas)) is None:
        return
    cluster, machine = stage.cluster, child.machine
    address = machine.options.shared.redis_listen or child.options.listen
    cluster.say(f"{machine} reboots, and another program takes {address}")

    async def squat() -> None:
        await asyncio.get_running_loop().create_server(asyncio.Protocol, *parse_address(address))

    def is_ready() -> bool:
        return machine.node is not None and not machine.node.problems()

    stage.taken.add(machine)
    machine.power_off()
    machine.boot(starts_node=False)
    squatter = ClientProcess(cluster.world, machine.host, cluster.failed)
    squatter.kernel = machine.kernel
    squatter.launch(squat)
    cluster.launched.append(squatter)
    with ailing([machine]):
        yield 0.1
        machine.start_node()
        yield Until(is_ready, stage.long_time())
        if machine.options.shared.redis_listen and is_ready() and not stage.healed:
            cluster.violate(f"ReadyNodeServes: {machine} is ready, although {address} is taken")
        squatter.kill()
    stage.taken.remove(machine)


@script
def copy_settings(stage: Stage) -> Script:
    """A new machine claims the address of a running node, in the same spelling or in another."""
    if (machine := stage.pick(stage.machines)) is None:
        return
    cluster, address = stage.cluster, stage.rng.choice((machine.address, machine.address.upper()))
    twin = cluster.add_machine(machine.zone)
    cluster.machines.remove(twin)
    twin.options = replace(twin.options, shared=replace(twin.options.shared, advertise=address))
    cluster.say(f"a new node boots on {twin}, and claims to be {address}")
    twin.boot()
    yield 4.0
    is_registered = twin.node is not None and twin.node.file.id in cluster.census.table.nodes
    yield from stage.expect(lambda: not is_registered, 0.0, f"OneNodePerAddress: two run as {address}")
    twin.power_off()
