"""The nemesis: fault injection for the simulated cluster.

A scenario lists faults and gives each a weight. A fault is injected, lasts for some time, and is then healed. The
functions that inject faults are grouped by kind:

    processes    kills, power losses, pauses, slow CPUs, leadership transfers
    clients      killed, paused and stranded clients, and clients with a wrong shard map
    partitions   network partitions
    connections  slow, lossy, reset and half-open connections; garbage input
    disks        slow, stalled, failing and full disks
    corruption   wiped disks, stale data, flipped bits
    damage       permanent damage to logs and tables, and the operator who replaces the replica
    members      permanent disk failures and membership changes (replace, add, remove)
    moves        shard map changes, and faults during a shard migration
    failpoints   crashes and stalls at specific steps of a transaction
    write_barriers
                 crashes and stalls during a backup's write barrier
    releases     rolling upgrades and rollbacks
    revocations  partitions and crashes that keep a revocation from replicas
    clocks       clock drift and jumps; wrong wall clocks

`table.py` registers all faults by name, and `nemesis.py` has the class that chooses, injects and heals them. The
nemesis has its own random generator. The store's behaviour therefore affects a seed's faults only where a fault
inspects the cluster, for example to find a leader or the running daemons.
"""

# The imports of the files by kind fill the table.
from raftkv.sim.nemesis import (
    clients,
    clocks,
    connections,
    corruption,
    damage,
    disks,
    failpoints,
    members,
    moves,
    partitions,
    processes,
    releases,
    revocations,
    write_barriers,
)
from raftkv.sim.nemesis.nemesis import Nemesis
from raftkv.sim.nemesis.partitions import machine
from raftkv.sim.nemesis.table import FAULTS, Fault, Undo, check_faults, fault

__all__ = [
    "FAULTS",
    "Fault",
    "Nemesis",
    "Undo",
    "check_faults",
    "clients",
    "clocks",
    "connections",
    "corruption",
    "damage",
    "disks",
    "failpoints",
    "fault",
    "machine",
    "members",
    "moves",
    "partitions",
    "processes",
    "releases",
    "revocations",
    "write_barriers",
]

globals().update(FAULTS)  # so that `from raftkv.sim.nemesis import kill` works, too
