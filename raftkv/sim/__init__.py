"""Deterministic simulation: the production daemons and clients on virtual time. A seed always gives the same history.

    scheduler   virtual time, the order of events, the hash of the trace
    loop        asyncio's event loop for one process, from its start to its end; clocks, pauses, slow CPUs
    network     TCP between hosts: latency, cuts, resets, half-open connections, back-pressure
    disk        what survives a kill and a power loss; slow, stalled, failing, full and damaged disks
    process     daemons and clients as processes that crash and come back
    cluster     the controllers, groups and clients of one run, and whether all is well at its end
    workload    the client processes: users, redis_user, script_user, gateway_workload, txn_workload,
                expiry_workload and counter_workload have what their users do
    workers     the processes in which the daemons run scripts
    backup_workload
                a client that makes backups, each of which counts as a read of every key
    restore_workload
                an operator who restores a backup, with breaks, and a client that must see all of it or nothing
    recorder    writes the history of what users did and saw
    nemesis/    the faults, by kind
    invariants  what must hold after every turn of every daemon's event loop (also txn_invariants)
    probes      whether the rare states were reached
    scenario    the settings of a run, read from scenarios/*.toml
    run, main   the run of one seed, and the command `raftkv sim`; arguments reports bad arguments in one line
    next_release
                a made-up later release, which some of the daemons run, as during an upgrade
    check/      checkers of histories

To see a bug again that a run has found, run its scenario with its seed, on the same code.
"""
