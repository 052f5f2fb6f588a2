"""The nemesis: what goes wrong in a simulated cluster, when, and how it ends.

A scenario names faults and gives each a weight. A fault begins, lasts, and is undone. The function that begins it is in
the file of its kind:

    processes    killed, without power, hanging, slow; leaders that hand over
    clients      killed, or misled about the shard map
    partitions   hosts that don't reach each other
    connections  slow, lossy, broken and silent connections, and nonsense on them
    disks        slow, hanging, failing and full ones
    corruption   empty disks, old data, flipped bits
    members      disks that die for good, and operators who replace, add and remove replicas
    moves        changes of the shard map, and faults in the midst of a shard's move
    failpoints   deaths and stalls at certain steps of a transaction
    halts        deaths and stalls while a backup has halted the groups
    releases     daemons that change to another release
    clocks       at another rate, or jumping

`table.py` has all faults by name, and `nemesis.py` the class that chooses, begins and ends them. It draws every choice
from a random generator of its own. So what the store does changes the faults of a seed only where they look at it, for
instance for a leader or for the daemons that run.
"""

# The imports of the files by kind fill the table.
from raftkv.sim.nemesis import (
    clients,
    clocks,
    connections,
    corruption,
    disks,
    failpoints,
    halts,
    members,
    moves,
    partitions,
    processes,
    releases,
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
    "disks",
    "failpoints",
    "fault",
    "halts",
    "machine",
    "members",
    "moves",
    "partitions",
    "processes",
    "releases",
]

globals().update(FAULTS)  # so that `from raftkv.sim.nemesis import kill` works, too
