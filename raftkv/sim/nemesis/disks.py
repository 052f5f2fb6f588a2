"""Disk faults that don't corrupt data: slow, stalled, failing and full disks."""

from __future__ import annotations

import errno
import random

from raftkv.sim.nemesis.nemesis import Nemesis
from raftkv.sim.nemesis.table import Undo, fault, lasting

HUNG_S_MIN = 11.0
"""`hung_disk` lasts at least so long: longer than `RaftConfig.write_timeout_ms`, after which the leader steps down."""


def _longer_than_a_leader_waits(rng: random.Random) -> float:
    return HUNG_S_MIN + 4 * rng.random()


@fault
def slow_disk(nemesis: Nemesis) -> Undo | None:
    process = nemesis.rng.choice(nemesis.cluster.daemons)
    process.media.slow_s = slow_s = nemesis.rng.choice((0.02, 0.1, 0.5))
    nemesis.say(f"the disk of {process.host} is {slow_s:g} s slower")

    def undo() -> None:
        process.media.slow_s = 0.0

    return undo


@fault
def stalled_disk(nemesis: Nemesis) -> Undo | None:
    process = nemesis.some_process()
    if process is None:
        return None
    process.media.stalled = True
    nemesis.say(f"the disk of {process.host} stalls")

    def undo() -> None:
        process.media.stalled = False

    return undo


@lasting(_longer_than_a_leader_waits)
def hung_disk(nemesis: Nemesis) -> Undo | None:
    """The disk of a leader stalls for so long that the leader steps down."""
    leader = nemesis.some_group().leader()
    if leader is None:
        return None
    leader.media.stalled = True
    nemesis.say(f"the disk of {leader.host} hangs")

    def undo() -> None:
        leader.media.stalled = False

    return undo


@fault
def slow_reads(nemesis: Nemesis) -> Undo | None:
    """The rows of a group's replicas are no longer cached, and take long to read."""
    group, read_s = nemesis.some_group(), nemesis.rng.choice((0.01, 0.03, 0.1))
    processes = list(group.processes)
    for process in processes:
        process.read_s = read_s
    nemesis.say(f"reads of {group.name} take {read_s:g} s")

    def undo() -> None:
        for process in processes:
            process.read_s = nemesis.cluster.world.read_s

    return undo


@lasting(_longer_than_a_leader_waits)
def hung_reads(nemesis: Nemesis) -> Undo | None:
    """The reads that miss a leader's cache hang for so long that it is replaced."""
    leader = nemesis.some_group().leader()
    if leader is None:
        return None
    leader.reads_hang_until = nemesis.cluster.world.scheduler.now + HUNG_S_MIN
    nemesis.say(f"the reads of {leader.host} hang")

    def undo() -> None:
        leader.reads_hang_until = 0.0

    return undo


@fault
def failing_sync(nemesis: Nemesis) -> Undo | None:
    process = nemesis.some_process()
    if process is None or process in nemesis.damaged:
        return None
    process.media.failing = errno.EIO
    process.excuses += 1
    nemesis.say(f"the next sync of {process.host} fails")

    def undo() -> None:
        process.media.failing = None
        nemesis.excused(process)

    return undo


@fault
def full_disk(nemesis: Nemesis) -> Undo | None:
    process = nemesis.some_process()
    if process is None or process in nemesis.damaged:
        return None
    process.media.capacity_bytes = process.media.used_bytes() + nemesis.rng.choice((0, 5_000, 50_000))
    process.excuses += 1
    nemesis.say(f"the disk of {process.host} is almost full")

    def undo() -> None:
        process.media.capacity_bytes = None
        nemesis.excused(process)

    return undo


@fault
def stalled_engine(nemesis: Nemesis) -> Undo | None:
    """The storage engine takes no writes for a while."""
    process = nemesis.some_process()
    if process is None:
        return None
    process.engine_stalls = True
    nemesis.say(f"the engine of {process.host} stalls")

    def undo() -> None:
        process.engine_stalls = False

    return undo
