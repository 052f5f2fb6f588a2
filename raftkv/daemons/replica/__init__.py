"""One replica of a group: the Raft core with its log, its state machine and its peers.

    replica       gives the core what has come in, and carries out what the core decides
    writes        the queue of commands for the log, and the callers who wait for their results
    reads         the queue of reads, which wait until the applied state is fresh enough
    waiting       how callers are told what has become of a command or a read
    applying      takes committed entries through the state machine into the engine
    proposals     coroutines with which a role's own code proposes commands and waits for their results
    peers/        the connections to the other replicas: transport, identity checks and address discovery
    formation     how the first replicas of a group agree on its membership
    members       changes of the membership that operators ask for
    halts         how the group stands still for a moment, for a backup
    backups       the copy of the replica's state that is made then
    snapshots     how a replica that is far behind gets the whole state
    catch_up      how that replica gets what was logged meanwhile and is no longer in memory
    compaction    when old log entries are dropped, and when the disk space of deleted data is freed
    lag_probe     whether the replica has caught up with its group
    readiness     whether the replica can serve, for probes and for STATUS

Nothing here knows of shards or transactions: only the roles do.
"""
