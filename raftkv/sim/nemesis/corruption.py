"""Data corruption faults: a replica restarts with an empty disk, stale data or a flipped bit.

They affect only one replica of a group at a time, because no store could survive a larger loss.
"""

from __future__ import annotations

import random

from raftkv.sim.disk import Directory, MediaFile
from raftkv.sim.nemesis.nemesis import Nemesis
from raftkv.sim.nemesis.table import Undo, fault, lasting, long_enough
from raftkv.sim.process import DaemonProcess
from raftkv.sim.scenario import draw
from raftkv.storage.memory import STATE_FILE, Write
from raftkv.storage.wal.format import BATCH_HEADER_BYTES, BATCH_MAGIC, BLOCK_BYTES

JUDGED_S = 2.0
"""Within this time a replica that came back with old data has heard from its leader whether it may stay."""


@fault
def wiped_disk(nemesis: Nemesis) -> Undo | None:
    """A replica starts with an empty disk; later it gets its own disk back."""
    process = nemesis.undamaged_victim()
    if process is None:
        return None
    nemesis.say(f"{process.host} starts with an empty disk")
    nemesis.damage(process)
    process.lose_power()
    before = process.media.replace(None)
    unflushed = process.backing.unflushed
    process.backing.unflushed = {}
    process.start()

    def undo() -> None:
        process.lose_power()
        process.media.replace(before)
        process.backing.unflushed = unflushed
        nemesis.repaired(process)

    return undo


@lasting(long_enough)
def old_disk(nemesis: Nemesis) -> Undo | None:
    """A follower starts with what its disk held some time ago; later it gets its own disk back.

    Its leader knows what the follower had acknowledged, and refuses it. No later leader knows that, so this fault
    is for scenarios in which leaders stay.
    """
    victim = nemesis.undamaged_victim()
    if victim is None or not victim.running:
        return None
    leader = nemesis.cluster.group_of(victim).leader()
    if leader is None or leader is victim:
        return None
    process = victim
    nemesis.say(f"a copy is made of the disk of {process.host}")
    nemesis.damage(process)
    old = process.media.copy()
    before: list[Directory] = []
    unflushed: list[dict[str, list[Write]]] = []
    scheduler = nemesis.cluster.world.scheduler
    judged_at_s = 0.0

    def bring_back() -> None:
        nonlocal judged_at_s
        judged_at_s = scheduler.now + JUDGED_S
        nemesis.say(f"{process.host} starts with its old disk")
        process.lose_power()
        before.append(process.media.replace(old))
        unflushed.append(process.backing.unflushed)
        process.backing.unflushed = {}
        nemesis.cluster.invariants_of(process).forget(process.options.replica)
        process.start()

    nemesis.later(draw(nemesis.rng, (0.1, 3.0)), bring_back)

    def undo() -> None:
        if before and process.exit_text is None and scheduler.now < judged_at_s:
            scheduler.after(judged_at_s - scheduler.now, undo)
            return
        if not before or process.exit_text is None:
            # The copy was never used, or the leader has accepted it: nothing that was acknowledged is missing.
            nemesis.excused(process)
            nemesis.damaged.pop(process, None)
            nemesis.start_process(process)
            return
        process.lose_power()
        process.media.replace(before[0])
        process.backing.unflushed = unflushed[0]
        nemesis.cluster.invariants_of(process).forget(process.options.replica)
        for other in nemesis.cluster.group_of(process).processes:
            other.kill()  # a leader that has refused a replica goes on refusing it until the leader starts again
            nemesis.start_process(other)
        nemesis.repaired(process)

    return undo


@fault
def flipped_bit(nemesis: Nemesis) -> Undo | None:
    """A bit on the disk of a replica flips while it is down. It starts with the damage; later the bit is set right."""
    process = nemesis.undamaged_victim()
    if process is None:
        return None
    process.lose_power()
    place = damageable(process, nemesis.rng)
    nemesis.damage(process)
    if place is None:
        nemesis.repaired(process)
        return None
    path, file, offset = place
    flip = process.media.flip(file, offset, nemesis.rng.randrange(8))
    nemesis.say(f"a bit of {process.host} flips, in {path} at {offset}")
    process.start()

    def undo() -> None:
        process.lose_power()
        process.media.undo(flip)
        nemesis.repaired(process)

    return undo


def damageable(process: DaemonProcess, rng: random.Random) -> tuple[str, MediaFile, int] | None:
    """Choose a byte of a replica's disk whose damage the replica must notice, and return (path, file, offset).

    It is in the engine's state or in the log; None if neither has one. The log's last batch is left out, because no log
    on one disk can tell damage there from a torn write. Only batches on the media count, not what a failed sync has
    left in the page cache.
    """
    files = process.media.files()
    states = [(path, file) for path, file in files if path.endswith(f"/{STATE_FILE}") and "/engine/" in path]
    if states and rng.random() < 0.3:
        path, file = rng.choice(states)
        return path, file, rng.randrange(len(file.content))
    batches = [
        (path, file, at)
        for path, file in files
        if path.endswith(".wal")
        for at in range(BLOCK_BYTES, len(file.durable), BLOCK_BYTES)
        if file.durable.startswith(BATCH_MAGIC, at)
        and any(file.durable[at + BATCH_HEADER_BYTES - 4 : at + BATCH_HEADER_BYTES])  # it has records
    ]
    if len(batches) < 2:
        return None
    path, file, at = rng.choice(batches[:-1])
    return path, file, at + rng.randrange(BATCH_HEADER_BYTES)


@fault
def flipped_snapshot(nemesis: Nemesis) -> Undo | None:
    """A bit flips in the next snapshot that a replica of some group makes or receives. No replica may install it."""
    group = nemesis.some_group()
    over = False
    nemesis.say(f"a bit of the next snapshot in {group.name} is to flip")

    def look() -> None:
        if over:
            return
        for process in group.processes:
            for path, file in process.media.files():
                if ("/checkpoints/" in path or "/incoming/" in path) and file.content and file.content == file.durable:
                    process.media.flip(file, nemesis.rng.randrange(len(file.content)), nemesis.rng.randrange(8))
                    nemesis.say(f"a bit of {process.host} flips, in {path}")
                    nemesis.cluster.probes.hit("snapshot damaged")
                    return
        nemesis.cluster.world.scheduler.after(0.002, look)

    look()

    def undo() -> None:
        nonlocal over
        over = True

    return undo
