"""Deterministic state machines: the shard map, a group's key-value shards, and transaction records.

Shard groups:

    kv             the state machine: connects the following modules and dispatches commands
    keyspace       the only reader and writer of value rows; expiry holds its index of expiring keys
    kv_writes      client writes outside transactions; counters has the arithmetic of INCR, clearing plans CLEAR
    kv_reads       client reads and scans, and reads of a whole shard for a backup
    collections/   the data structures of hashes, lists, sets, sorted sets and streams
    collection_rows, collection_writes
                   store collections in rows, and execute writes to them; floats has the arithmetic of INCRBYFLOAT
    receipts       the elements that blocking pops have taken, and large replies
    delete_marks   the versions of recently deleted keys, for Redis' WATCH
    history        the recent changes, in memory; watch_reads answers watchers' polls from them
    records        record types for read results and written values
    shards         the group's shards and the ownership history; shard_states has the state transition table
    configs        applies the controllers' configurations
    placement      locates shards that this group doesn't serve
    imports        the destination side of a shard migration
    exports        the source side of a shard migration
    participants   the transaction participant; locks has its locks and their rows

Controllers and coordinators:

    controller     the numbered configurations; balance rebalances shards, drains lets the last group leave
    directory      each group's initial members and current addresses
    losses         records of groups that were declared lost
    user_changes   the commands that change users, permissions and the authentication mode
    coordinator    the records of cross-group transactions

Shared modules:

    machine        the interface between the runtime and a state machine
    sessions       deduplicates retried writes (exactly-once)
    users          the user table, and the groups' copies of it
    restores       restores a backup, at the controllers and at the groups
    sweeps         garbage collection of old transaction outcomes and records
    leveled        enables commands by cluster version
    commands       the table of all commands; header has the leading fields of client commands
    addresses      a group's stored addresses of the controllers and of other groups
    shapes, moves, txn_commands
                   validate the shape of commands
    results        command results and their codes
    rows           key and row formats in the storage engine; sections divides the rows for `verify`
    formats        the table of all formats and limits
    shard_map      a configuration as an immutable value
    slots          maps a key to its shard

Everything here is a pure function of the log: no I/O, clock, randomness or logging, and nothing that depends on hash
order or on the process it runs in.
"""
