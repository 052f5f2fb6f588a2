"""The daemons: asyncio shells around the Raft core and the state machines.

    process       one operating-system process: event loop, signals, exit status
    daemon        puts store, peers, replica and role together
    service       clients' and peers' connections
    relay         passes requests on to the leader, for those who can't reach it
    replica/      the runtime of one replica: drives the Raft core, and carries out what it decides

The three roles on top of that, and what two of them share:

    controller    answers for the shard map, and has its changes logged
    shardkv/      serves shards
    coordinator/  decides transactions over several groups
    map_follower  how a group learns the shard map
    control       has the controllers carry out a command of a group
    founding      asks them whether a new group may form
    announcement  how a group hears of controllers that moved while it was down
    group_calls   asks the leader of another group
    redis/        the Redis gateway of a shardkv

And beside them:

    options       the checked options of a daemon
    logs, log_writer
                  its log, which never makes it wait
    service_manager
                  tells systemd how it fares
    certificate_watch
                  warns before its TLS certificate expires
    last_words    why it ends, and whether a restart helps
    claims        finds out if two processes claim to be the same replica
    garbage       when Python collects garbage
    metrics/      what Prometheus and probes see; histogram counts for it
    tasks         background tasks, none of which is lost
    failpoints    where tests let a daemon crash or stall

Nothing here decides anything about consensus or data.
"""
