"""Deterministic state machines: the shard map, a group's key-value shards, and transaction records.

The three state machines:

    shardkv/       a shard group: its keys, transactions and migrations
    controller/    the controllers: the numbered configurations, and the other state of the whole cluster
    coordinator    the coordinators: the records of cross-group transactions
    nodes/         the controllers' node table, and the planner that places and repairs replicas

What they share:

    machine        the interface between the runtime and a state machine
    sessions       deduplicates retried writes (exactly-once)
    users          the user table, and the groups' copies of it
    addresses      a group's stored addresses of the controllers and of other groups
    sweeps         garbage collection of old transaction outcomes and records
    versioned      enables commands by cluster version

Commands and formats:

    commands/      declares each command as a class
    codec          decodes the commands of each state machine
    rules          the checks of a command that its field types can't express
    results        command results and their codes
    records        record types for read results and written values
    rows           key and row formats in the storage engine; sections divides the rows for `verify`
    formats        the table of all formats and limits

Values and arithmetic, which clients and gateways use too:

    shard_map      a configuration as an immutable value
    shard_states   the states of a shard, and their transition table
    revisions      the revision at which a shard resumes after a loss or a restore
    txids          transaction IDs
    key_ranges     ranges of keys, and their union
    placement      the hosts and zones whose loss costs a group its quorum
    slots          maps a key to its shard
    counters       the arithmetic of INCR; floats has that of INCRBYFLOAT
    collections/   the data structures of hashes, lists, sets, sorted sets and streams

Everything here is a pure function of the log: no I/O, clock, randomness or logging, and nothing that depends on hash
order or on the process it runs in.
"""
