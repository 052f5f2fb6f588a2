"""Daemon process faults: kills, power losses, pauses, slow CPUs and leadership transfers."""

from __future__ import annotations

from functools import partial

from raftkv.protocol.errors import RaftKVError
from raftkv.sim.nemesis.nemesis import Nemesis
from raftkv.sim.nemesis.table import RESTART_S, Undo, an_instant, fault, lasting, nothing, until_restart
from raftkv.sim.process import DaemonProcess
from raftkv.sim.scenario import draw

STOPPING_POLL_S = 0.5
"""How often `graceful_stop` looks whether the process has ended."""
READINESS_POLL_S = 0.01


@lasting(until_restart)
def kill(nemesis: Nemesis) -> Undo | None:
    process = nemesis.some_process()
    if process is None:
        return None
    nemesis.say(f"kill {process.host}")
    process.kill()
    return partial(nemesis.start_process, process)


@lasting(until_restart)
def kill_leader(nemesis: Nemesis) -> Undo | None:
    process = nemesis.some_group().leader()
    if process is None:
        return None
    nemesis.say(f"kill the leader {process.host}")
    process.kill()
    return partial(nemesis.start_process, process)


@lasting(until_restart)
def kill_group(nemesis: Nemesis) -> Undo | None:
    group = nemesis.some_group()
    nemesis.say(f"kill all of {group.name}")
    for process in group.processes:
        process.kill()
    return partial(nemesis.start_all, group.processes)


@lasting(until_restart)
def kill_all(nemesis: Nemesis) -> Undo | None:
    nemesis.say("kill all daemons")
    for process in nemesis.cluster.daemons:
        process.kill()
    return partial(nemesis.start_all, nemesis.cluster.daemons)


@lasting(until_restart)
def power_loss(nemesis: Nemesis) -> Undo | None:
    process = nemesis.some_process()
    if process is None:
        return None
    nemesis.say(f"power loss of {process.host}")
    process.lose_power()
    return partial(nemesis.start_process, process)


@lasting(until_restart)
def power_group(nemesis: Nemesis) -> Undo | None:
    group = nemesis.some_group()
    nemesis.say(f"power loss of all of {group.name}")
    for process in group.processes:
        process.lose_power()
    return partial(nemesis.start_all, group.processes)


@lasting(until_restart)
def power_all(nemesis: Nemesis) -> Undo | None:
    nemesis.say("power loss of all daemons")
    for process in nemesis.cluster.daemons:
        process.lose_power()
    return partial(nemesis.start_all, nemesis.cluster.daemons)


@lasting(until_restart)
def power_while_starting(nemesis: Nemesis) -> Undo | None:
    """A machine loses its power now, and again in the midst of its next start."""
    process = nemesis.some_process()
    if process is None:
        return None
    nemesis.say(f"power loss of {process.host}, and again while it starts")
    process.lose_power()
    process.power_lasts_steps = nemesis.rng.randint(0, 40)

    def start_twice() -> None:
        nemesis.start_process(process)
        nemesis.cluster.world.scheduler.after(draw(nemesis.rng, RESTART_S), nemesis.start_process, process)

    return start_twice


@lasting(until_restart)
def power_while_writing(nemesis: Nemesis) -> Undo | None:
    """A machine loses its power in the midst of one of the next changes of its disk."""
    process = nemesis.some_process()
    if process is None or process.disk is None:
        return None
    disk = process.disk
    disk.power_lasts_steps = nemesis.rng.randint(0, 8)
    nemesis.say(f"power loss of {process.host} after {disk.power_lasts_steps} steps")

    def undo() -> None:
        disk.power_lasts_steps = None
        nemesis.start_process(process)

    return undo


@fault
def rolling_restart(nemesis: Nemesis) -> Undo | None:
    """An operator restarts the replicas of a group in turn, each as soon as the one before says that it is ready.

    A replica that says so must have applied all that the group had committed when it started.
    """
    group = nemesis.some_group()
    if not group.formed:
        return None
    waiting = nemesis.rng.sample(group.processes, len(group.processes))

    def stop_next() -> None:
        if waiting:
            process = waiting.pop()
            nemesis.say(f"rolling restart of {process.host}")
            process.stop()
            nemesis.later(draw(nemesis.rng, RESTART_S), partial(start, process))

    def start(process: DaemonProcess) -> None:
        process.kill()
        committed = max((replica.raft.commit_index for replica in group.replicas), default=0)
        nemesis.start_process(process)
        await_readiness(process, committed)

    def await_readiness(process: DaemonProcess, committed: int) -> None:
        daemon = process.daemon if process.started else None
        if daemon is None or daemon.replica is None or any(check.problem for check in daemon.readiness()):
            nemesis.later(READINESS_POLL_S, partial(await_readiness, process, committed))
        elif (applied := daemon.replica.applied_index) < committed:
            nemesis.cluster.violate(f"ReadyOnlyWhenCaughtUp: {process.host} is ready at entry {applied} of {committed}")
        else:
            nemesis.cluster.probes.hit("restarted replica became ready")
            stop_next()

    stop_next()
    return nothing


@fault
def restart_storm(nemesis: Nemesis) -> Undo | None:
    """Several processes of a group are killed and started again and again."""
    group = nemesis.some_group()
    nemesis.say(f"restart storm in {group.name}")
    at_s = 0.0
    for _ in range(nemesis.rng.randint(3, 10)):
        process = nemesis.rng.choice(group.processes)
        nemesis.later(at_s, process.kill if nemesis.rng.random() < 0.5 else process.lose_power)
        nemesis.cluster.world.scheduler.after(at_s + nemesis.rng.random() * 0.6, nemesis.start_process, process)
        at_s += nemesis.rng.random() * 0.8
    return partial(nemesis.start_all, group.processes)


@lasting(an_instant)
def graceful_stop(nemesis: Nemesis) -> Undo | None:
    process = nemesis.some_process()
    if process is None:
        return None
    nemesis.say(f"stop {process.host}")
    process.stop()
    incarnation = process.incarnation
    scheduler = nemesis.cluster.world.scheduler

    def start_again() -> None:
        if process.running and process.incarnation == incarnation:  # it may take its time, above all if it is paused
            scheduler.after(STOPPING_POLL_S, start_again)
        else:
            nemesis.start_process(process)

    scheduler.after(draw(nemesis.rng, (0.5, 8.0)), start_again)
    return nothing


@fault
def pause(nemesis: Nemesis) -> Undo | None:
    process = nemesis.some_process()
    if process is None or process.paused:
        return None
    nemesis.say(f"pause {process.host}")
    process.pause()
    return process.resume


@fault
def slow_cpu(nemesis: Nemesis) -> Undo | None:
    process = nemesis.some_process()
    if process is None:
        return None
    slowness = nemesis.rng.choice((10.0, 50.0, 300.0))
    nemesis.say(f"{process.host} is {slowness:g} times slower")
    process.set_slowness(slowness)
    return partial(process.set_slowness, 1.0)


@lasting(an_instant)
def long_entry(nemesis: Nemesis) -> Undo | None:
    """Applying the next entry blocks each replica of a group for about an election timeout, or longer."""
    group = nemesis.some_group()
    seconds = nemesis.rng.uniform(0.3, 2.5)
    nemesis.say(f"the next entry of {group.name} takes {seconds:.1f} s")
    for process in group.processes:
        process.long_entries.append(seconds * nemesis.rng.uniform(0.5, 1.0))
    return nothing


@lasting(an_instant)
def transfer(nemesis: Nemesis) -> Undo | None:
    """A leader is asked to hand its leadership over, to the best replica or a random one."""
    group = nemesis.some_group()
    leader = group.leader()
    if leader is None or leader.daemon is None or leader.loop is None or leader.daemon.replica is None:
        return None
    replica = leader.daemon.replica
    target = nemesis.rng.choice([None, *group.addresses])
    nemesis.say(f"{leader.host} hands over")

    def ask() -> None:
        try:
            replica.transfer(target)
        except RaftKVError:
            nemesis.say("the transfer is refused")
        else:
            nemesis.cluster.probes.hit("leadership transfer begun")

    leader.loop.post(ask)
    return nothing
