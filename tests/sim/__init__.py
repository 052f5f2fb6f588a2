"""Runs the simulator's scenarios and ablations. Together the scenarios inject these faults:

    processes         kills, pauses, slowdowns, entries that take seconds to apply, shutdowns and power loss, also
                      during startup or a write; singly, by group or all together
    disks             lost unsynced data, torn writes, bit flips, slowness, stalls, cache misses, slow and hung reads,
                      no space, fsync failures, wipes, stale data
    permanent damage  garbled acknowledged writes and votes, with lagging and absent replicas; a lost end of the log;
                      power failures that leave garbage; bad blocks in tables and in arriving snapshots
    network           full, one-way and partial partitions; loss, delay, resets, lost replies, malformed bytes
    clocks            drift, jumps, strobing; in the scenario `undo`, wall clocks that differ and step both ways
    clients           crashes, pauses, partitions, invalid shard maps
    migrations        leader crashes at shard installation, late release requests; mistyped and corrected Joins
    transactions      a crash or pause at each step in `daemons/failpoints.py`; coordinator groups that start late, and
                      resolve each other's commits
    backups           crashes and hangs during the write barrier; interrupted, cancelled and restarted restores
    salvage           power-failure images of all disks; a majority of each group survives, or one stale directory
    releases          rolling upgrades and rollbacks, then a cluster version upgrade
    floor             groups raise themselves to a release's floor, with crashes at each step
    membership        permanent disk loss, relocated, added and removed replicas, concurrent operators, unmounted
                      volumes, cloned data directories
    machines          in the scenario `nodes`: reboots, power loss, destruction, late mounts, clones and partitions of
                      machines whose processes share a disk; damaged and deleted replicas, full disks, late requests and
                      reports, bad orders; hangs, crash loops, starved daemons, read-only and slow disks, wrong and late
                      names, taken ports, drains
    growth            in the scenario `nodes-growth`: more replicas, groups and coordinator groups while machines fail
    forwarding        in the scenario `queues-nodes`: a node dies, stops or loses power right after a blocking pop,
                      and disks run low under producers and consumers
    journals          in the scenario `undo-nodes`: disks run low while large retained values are replaced
    authentication    power loss right after a revocation, groups that leave and rejoin with a stale user table,
                      replaced replicas that keep running, clients that pose as daemons

docs/internals/testing.md lists the checks. Where several tasks share a transaction or a snapshot, some order of their
calls must also explain the results and the stored keys, and a reported outcome must be final.
"""
