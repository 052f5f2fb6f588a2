"""Deterministic simulation: production daemons and clients on virtual time. A seed always produces the same history.

    scheduler   virtual time, event ordering, the trace hash
    loop        the asyncio event loop of one process incarnation; clocks, pauses, slow CPUs
    network     TCP between hosts: latency, partitions, resets, half-open connections, backpressure
    disk        durability across kills and power losses; slow, stalled, failing, full and corrupted disks
    cold_reads  an engine's cache, and its slow and hung reads
    process     daemons and clients as processes that crash and restart
    cluster     the controllers, groups and clients of one run, and the final health check
    workloads/  the client processes and their operations
    workers     the worker processes in which the daemons run Lua scripts
    salvage/    salvage from power-failure images of the disks, checked against a plain replay and the history
    auth/       an admin who grants and revokes, and clients that try what they must not be allowed
    watch/      watchers, writers and lock holders, checked against the committed changes
    undo/       retention rules and undos, checked against the committed changes
    queues/     Redis clients that use collections as job queues, and the check that conserves their elements
    follower/   the continuous backup, whose cuts and restores are checked against their snapshots
    nodes/      a cluster of nodes on machines that fail as a whole, its operator, and the invariants of placement
    recorder    records the history of client operations
    nemesis/    fault injection
    invariants  safety invariants, checked after every event-loop iteration (also txn_invariants)
    availability
                checks that the cluster serves every request that it can; outages has the faults for that
    integrity   invariants about damaged replicas, and a client that runs `verify`
    damaged_files
                edits the log and the tables on a simulated disk
    probes      coverage counters for rare states
    scenario    the settings of a run, read from scenarios/*.toml
    run, main   one seed's run, and the work of `raftkv sim`: many seeds and their summary
    next_release
                a mock future release, for testing rolling upgrades
    commands    the commands that exist only in simulations
    check/      history checkers

To reproduce a failure, run the same scenario with the same seed on the same code.
"""
