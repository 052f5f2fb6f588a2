"""The daemons: the asyncio runtime around the Raft core and the state machines.

    process       the operating-system process: event loop, signals, exit status
    lifecycle     the signals and exit statuses that daemons and nodes share
    daemon        what lasts for the process: store, state machine, listeners and peers
    member        what lasts from the group's bootstrap on: the replica and the role
    context       what a member gives its role
    unformed      the answers before the bootstrap, and below the floor
    founding      a replica's first start: the cluster ID and its first membership
    status        the reply to STATUS
    service       serves client and peer connections
    dispatch      decodes a client's request, has it checked, and calls its handler
    client_connection
                  an admitted client's connection
    access/       authentication, permissions and the audit log
    inspection/   answers operators' questions: hot keys, slow requests, clients
    relay         forwards requests to the leader for clients that can't reach it
    replica/      the replica runtime: drives the Raft core and executes its actions

The three roles, and their helpers:

    controller/   serves and updates the shard map
    shardkv/      serves shards
    coordinator/  coordinates transactions that span groups
    map_follower  polls the controllers for the shard map
    controller_view
                  what a replica has heard from them
    map_deltas    sends a polling group only what has changed in the shard map
    join_addresses
                  keeps a group reachable that joined with wrong addresses
    control       submits a group's command to the controllers
    group_calls   sends requests to the leader of another group
    redis/        the Redis gateway of a shardkv

Nodes:

    node/         `raftkv node`, which runs the daemons that the controllers assign to a machine
    supervised    a daemon's connection to its node

Supporting modules:

    options       validated daemon options
    logs          non-blocking logging, through log_writer
    service_manager
                  systemd status notifications
    certificate_watch
                  reloads the TLS files and the cluster key, and warns before the certificate expires
    last_words    fatal error messages, and whether a restart helps
    claims        detects two processes that claim to be the same replica
    garbage       garbage collector tuning
    stalls        logs stalls of the event loop, with their cause
    metrics/      Prometheus metrics and health probes; uses histogram
    tasks         tracked background tasks
    failpoints    crash and stall injection for tests

This package makes no decisions about consensus or data.
"""
