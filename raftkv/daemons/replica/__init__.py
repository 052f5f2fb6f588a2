"""The replica runtime: the Raft core with its log, its state machine and its peers.

    replica       feeds events to the core and executes its actions
    runtime       its interfaces: to its peers, to its listener and to its own parts
    elections     counts and records leader changes
    writes        the queue of commands to propose, and the callers that wait for results
    reads         the queue of reads that wait until the applied state is recent enough
    delays        measures how long clients' requests queue, so that migrations can yield to them
    timeline      times log writes and quorum rounds, to explain slow requests
    waiting       callbacks that deliver the result of a command or read
    applying      applies committed entries to the state machine and the engine
    turns         lets connections take turns with reads of many keys
    prefetch      loads the rows of requests and entries into the caches, with threads if they need the disk
    pulse         sends heartbeats while long work blocks the event loop
    proposals     coroutines with which a role proposes its own commands and awaits their results
    peers/        the connections to the other replicas: transport, identity checks and address discovery
    bootstrap     how a new group agrees on its initial membership
    floor         raises a group to the lowest cluster version at which its role runs
    members       membership changes requested by operators
    write_barriers
                  keep commands out of the log during a backup
    backups       copies the replica's state during a write barrier
    snapshots     sends and installs snapshots for replicas that are far behind
    catch_up      reads entries from disk for a follower that received a snapshot
    compaction    log compaction, and reclaiming the disk space of deleted data
    scrub         checks the data directory in the background, and reacts to damage
    lag_probe     checks whether the replica has caught up with its group
    reachability  finds replicas that accept no new connections, and has such a leader hand over
    readiness     readiness checks, for probes and for STATUS

This package is independent of shards and transactions, which belong to the roles.
"""
