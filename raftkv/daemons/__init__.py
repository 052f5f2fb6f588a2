"""The daemons: the asyncio runtime around the Raft core and the state machines.

A daemon runs one replica of one role. A client's write arrives in `server/`, goes to its handler in `shardkv/`, and is
logged, replicated and applied by `replica/`. This package makes no decisions about consensus or data: those are in
`raftkv/raft/` and `raftkv/machines/`.

One daemon:

    daemon          what lasts for the process: store, state machine, listeners and peers
    options         its validated options
    environment     what it gets from the process, the simulator or a test that runs it
    data_directory  opens its store, and ends the process when the storage fails
    bootstrap       a replica's first start: the cluster ID and its first membership
    unformed        the answers before the bootstrap, and below the floor
    member          what lasts from the group's bootstrap on: the replica and the role
    context         what a member gives its role
    gateway         the interface to the Redis gateway
    tasks           tracked background tasks
    failpoints      crash and stall injection for tests

The three roles:

    controller/     serves and updates the shard map
    shardkv/        serves shards
    coordinator/    coordinates transactions that span groups

What all roles share:

    server/         serves incoming connections: authentication, dispatch and relaying
    replica/        the replica runtime: drives the Raft core and executes its actions
    remote/         calls the controllers and other groups, and follows the shard map
    monitoring/     status, metrics, and the answers to operators' questions
    process/        the operating-system process: event loop, signals, logging, exit status

The Redis gateway (`raftkv/redis/`) and the node that supervises daemons (`raftkv/node/`) are layers above this package,
which imports neither.
"""
