"""Damage that is never undone: the group repairs the replica, or an operator replaces it when it asks for that.

A group suffers one such fault at a time. Each is a *script*: a generator that yields the seconds until its next step.
Scripts continue after the other faults have healed.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from functools import wraps
from typing import TYPE_CHECKING

from raftkv.raft.quorum import quorum_size
from raftkv.sim.damaged_files import (
    add_bad_block,
    copied_tables,
    damage_incoming_table,
    engine_of,
    erase_from,
    garble,
    log_writes,
    mark_of,
)
from raftkv.sim.integrity import POLL_S, Harm, asks_for_replacement, live_replica
from raftkv.sim.nemesis.members import replace_disk, replace_machine
from raftkv.sim.nemesis.nemesis import Nemesis
from raftkv.sim.nemesis.table import Fault, Undo, fault, nothing
from raftkv.sim.network import cut_between
from raftkv.sim.process import DaemonProcess
from raftkv.sim.scenario import draw
from raftkv.storage.memory import BAD_BLOCK

if TYPE_CHECKING:
    from raftkv.sim.cluster import Group

Script = Iterator[float]

STEP_S = 0.001
WAIT_S_MAX = 2.0
"""How long a script waits for the moment at which it wants to strike."""
ABSENCE_S = (1.5, 3.0)
"""Long enough for an election."""
OPERATOR_S = (0.4, 3.0)
"""The operator's reaction time."""


def _run(nemesis: Nemesis, script: Script) -> None:
    if (delay_s := next(script, None)) is not None:
        nemesis.cluster.world.scheduler.after(delay_s, _run, nemesis, script)


def _until(nemesis: Nemesis, condition: Callable[[], object]) -> Generator[float, None, bool]:
    """Wait for a condition. Return False after a timeout, or if the faults have healed."""
    for _ in range(round(WAIT_S_MAX / STEP_S)):
        if nemesis.healed:
            break
        if condition():
            return True
        yield STEP_S
    return False


def _intact_groups(nemesis: Nemesis) -> list[Group]:
    return [
        group
        for group in nemesis.cluster.groups
        if group.formed and nemesis.cluster.can_find(group) and nemesis.damaged.keys().isdisjoint(group.processes)
    ]


def _harming(harm: Harm) -> Callable[[Callable[[Nemesis, DaemonProcess, DaemonProcess], Script]], Fault]:
    """Register a script as a fault. It gets a running victim and its group's leader, which may be the same."""

    def register(script: Callable[[Nemesis, DaemonProcess, DaemonProcess], Script]) -> Fault:
        @wraps(script)
        def begin(nemesis: Nemesis) -> Undo | None:
            pairs = [
                (process, leader)
                for group in _intact_groups(nemesis)
                if len(group.processes) > 2 and (leader := group.leader())
                for process in (leader, *group.processes)
                if live_replica(process)
            ]
            if not pairs:
                return None
            victim, leader = nemesis.rng.choice(pairs)
            nemesis.say(f"{script.__name__} at {victim.host}")
            _run(nemesis, _attend(nemesis, victim, harm, script(nemesis, victim, leader)))
            return nothing

        return fault(begin)

    return register


# ---- the operator


def _attend(nemesis: Nemesis, victim: DaemonProcess, harm: Harm, script: Script) -> Script:
    """Run the script that damages `victim`, and wait until the victim is repaired or has to be replaced."""
    harmed = nemesis.cluster.integrity.harmed
    nemesis.damage(victim)
    harmed[victim] = harm
    yield from script
    while not _is_repaired(victim):
        yield POLL_S
        if asks_for_replacement(victim):
            yield from _replace(nemesis, victim)
            return
        if victim.exit_text is not None:
            nemesis.start_process(victim)
    del harmed[victim]
    nemesis.repaired(victim)


def _is_repaired(process: DaemonProcess) -> bool:
    replica = live_replica(process)
    if replica is None or engine_of(replica).bad_block or asks_for_replacement(process):
        return False
    return not (replica.store.wal.is_marking or mark_of(process.media).is_doubtful)


def _replace(nemesis: Nemesis, victim: DaemonProcess) -> Script:
    cluster, rng = nemesis.cluster, nemesis.rng
    group = cluster.group_of(victim)
    if BAD_BLOCK in (victim.exit_text or ""):
        cluster.probes.hit("bad block read")
    if rng.random() < 0.5:
        nemesis.start_process(victim)  # a supervisor that ignores the exit status
    if group.leader() is victim:
        while group.leader() is victim:
            yield POLL_S
        if victim.running:
            cluster.probes.hit("damaged leader handed over")
    yield draw(rng, OPERATOR_S)
    nemesis.excused(victim)
    cluster.probes.hit("damaged replica replaced")
    if rng.random() < 0.5:
        replace_machine(nemesis, victim)
    else:
        replace_disk(nemesis, victim)
        del cluster.integrity.harmed[victim]


# ---- the log


def _garble_log(nemesis: Nemesis, victim: DaemonProcess, position: int = -1) -> None:
    """Cut the power of a running replica, and garble the write at `position` in the list of its log's writes."""
    replica = live_replica(victim)
    if replica is None:
        return
    cluster = nemesis.cluster
    victim.lose_power()
    write = log_writes(victim.media)[position:][0]
    garble(victim.media, write, nemesis.rng)
    nemesis.say(f"{write.path} of {victim.host} is garbled at {write.position}")
    if write.has_vote:
        cluster.probes.hit("vote garbled")
    if write.first_index:
        cluster.invariants_of(victim).excuse_entries(replica.raft.replica, write.first_index)
        if write.first_index <= cluster.group_of(victim).applied_index:
            cluster.probes.hit("committed entry garbled")


def _restart(nemesis: Nemesis, victim: DaemonProcess) -> Script:
    """Start a replica. Half of the time it loses its power during or after recovery, and starts a second time."""
    if nemesis.rng.random() < 0.5 and not victim.running:
        victim.power_lasts_steps = nemesis.rng.randint(0, 20)
        victim.start()
        yield 0.1
        victim.lose_power()
        if mark_of(victim.media).is_doubtful:
            nemesis.cluster.probes.hit("restart while doubtful")
    nemesis.start_process(victim)


@_harming(Harm.LOG)
def garbled_tail(nemesis: Nemesis, victim: DaemonProcess, leader: DaemonProcess) -> Script:
    """A bare majority commits a write, and the victim's copy is garbled. Usually the intact copies are then absent."""
    rng, network = nemesis.rng, nemesis.cluster.world.network
    group = nemesis.cluster.group_of(victim)
    others = [process.host for process in group.processes if process not in (victim, leader)]
    lagging = rng.sample(others, len(group.processes) - quorum_size(len(group.processes)))
    intact = [host for host in group.hosts if host not in (victim.host, *lagging)]
    assert leader.replica is not None
    raft = leader.replica.raft
    missed_index = raft.last_index + rng.choice((1, 1, 3))
    end_lag = cut_between(network, lagging, [victim.host, *intact])
    is_committed = yield from _until(nemesis, lambda: raft.commit_index >= missed_index)
    absent = intact if is_committed and rng.random() < 0.8 else []
    end_absence = cut_between(network, absent, [victim.host, *lagging])
    _garble_log(nemesis, victim)
    end_lag()
    yield from _restart(nemesis, victim)
    yield draw(rng, ABSENCE_S)
    end_absence()


@_harming(Harm.LOG)
def garbled_vote(nemesis: Nemesis, victim: DaemonProcess, leader: DaemonProcess) -> Script:
    """The end of the log is garbled just after a new term or vote, or after a restart that has recovered one."""
    rng, network = nemesis.rng, nemesis.cluster.world.network
    hosts = nemesis.cluster.group_of(victim).hosts
    assert victim.replica is not None
    node = victim.replica.raft.state
    term = node.term
    reconnect = cut_between(network, [leader.host], hosts)
    yield from _until(nemesis, lambda: node.term > term)
    reconnect()
    yield from _until(nemesis, lambda: node.term > term)
    reconnect = cut_between(network, hosts, [victim.host], one_way=True)
    if rng.random() < 0.5:
        yield from _until(nemesis, lambda: node.after() == 0)
    else:
        victim.kill()
        victim.start()
    yield 0.05
    _garble_log(nemesis, victim, rng.choice((-1, -1, -2)))
    reconnect()
    yield from _restart(nemesis, victim)


@_harming(Harm.LOG)
def lost_log_end(nemesis: Nemesis, victim: DaemonProcess, leader: DaemonProcess) -> Script:
    """The log disappears from the last write below the mark on."""
    if nemesis.rng.random() < 0.5:
        victim.stop()
        yield from _until(nemesis, lambda: not victim.running)
    victim.lose_power()
    victim.media.forget_unsynced()
    mark = mark_of(victim.media)
    if marked := [write for write in log_writes(victim.media) if write.offset < mark.offset]:
        erase_from(victim.media, marked[-1], nemesis.rng)
        nemesis.cluster.probes.hit("log end lost below the mark")
    yield from _restart(nemesis, victim)


def _garble_write_in_flight(nemesis: Nemesis, process: DaemonProcess) -> Script:
    media = process.media
    media.stalled = True  # so that there probably is one
    yield 0.3
    media.garbles = True
    process.lose_power()
    media.garbles = media.stalled = False
    yield nemesis.rng.uniform(0.1, 0.5)
    yield from _restart(nemesis, process)


@_harming(Harm.UNACKNOWLEDGED_WRITE)
def garbling_power_loss(nemesis: Nemesis, victim: DaemonProcess, leader: DaemonProcess) -> Script:
    """One machine loses its power during a write. A follower returns doubtful, and in the same term."""
    yield from _garble_write_in_flight(nemesis, victim)


@fault
def garbling_power_failure(nemesis: Nemesis) -> Undo | None:
    """All machines of all undamaged groups lose their power, which leaves random bytes in the writes in flight."""

    def script(process: DaemonProcess, group: Group) -> Script:
        yield from _garble_write_in_flight(nemesis, process)
        yield POLL_S
        if all(mark_of(each.media).is_doubtful for each in group.processes):
            nemesis.cluster.probes.hit("all replicas doubtful")

    groups = _intact_groups(nemesis)
    for group in groups:
        nemesis.say(f"a power failure is to garble the writes of {group.name}")
        for process in group.processes:
            _run(nemesis, _attend(nemesis, process, Harm.UNACKNOWLEDGED_WRITE, script(process, group)))
    return nothing if groups else None


# ---- tables


def _damage_table(nemesis: Nemesis, victim: DaemonProcess) -> Script:
    def damage() -> bool:
        replica = live_replica(victim)
        if replica is None or not add_bad_block(victim.media, replica, nemesis.rng):
            return False
        nemesis.say(f"{victim.host} has a bad block at {engine_of(replica).bad_block}")
        nemesis.cluster.probes.hit(f"bad block on a {'leader' if replica.is_leader else 'follower'}")
        if copied_tables(victim.media):
            nemesis.cluster.probes.hit("bad block in a copy")
        return True

    yield from _until(nemesis, damage)


def _force_snapshot(nemesis: Nemesis, follower: DaemonProcess, leader: DaemonProcess) -> Script:
    """Keep a follower down until the leader has compacted the entries that it needs."""
    assert leader.replica is not None
    raft = leader.replica.raft
    last_index = raft.last_index
    follower.kill()
    yield from _until(nemesis, lambda: raft.start_index > last_index)
    nemesis.start_process(follower)


@_harming(Harm.UNACKNOWLEDGED_WRITE)
def garbled_snapshot(nemesis: Nemesis, victim: DaemonProcess, leader: DaemonProcess) -> Script:
    """A follower's disk damages a snapshot while it is written."""
    if victim is not leader:
        yield from _force_snapshot(nemesis, victim, leader)
        if (yield from _until(nemesis, lambda: damage_incoming_table(victim.media))):
            nemesis.cluster.probes.hit("bad block in an incoming snapshot")


@_harming(Harm.TABLE)
def bad_block(nemesis: Nemesis, victim: DaemonProcess, leader: DaemonProcess) -> Script:
    """A table gets a bad block. If the victim leads, a follower first falls behind, so that it needs a snapshot.

    Half of the time, the damage occurs while the victim reads its next copy.
    """
    rng, group = nemesis.rng, nemesis.cluster.group_of(victim)
    if victim is leader:
        follower = rng.choice([each for each in group.processes if each is not leader])
        yield from _force_snapshot(nemesis, follower, leader)
    if rng.random() < 0.5:
        earlier = set(copied_tables(victim.media))
        yield from _until(nemesis, lambda: not earlier.issuperset(copied_tables(victim.media)))
        yield rng.uniform(0.0, 0.01)
    yield from _damage_table(nemesis, victim)
