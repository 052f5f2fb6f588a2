"""Deterministic state machines: the shard map, a group's shards of keys and values, the records of transactions.

A group that serves shards:

    kv             its state machine: wires the following together, and dispatches commands
    keyspace       the only reader and writer of value rows; expiry has its index of keys that expire
    kv_writes      clients' writes outside transactions; counters has the arithmetic of INCR, clearing plans CLEAR
    kv_reads       clients' reads and scans, and all pairs of a shard in a backup
    records        what a read finds and what a write stores
    shards         the shards that it has, and who owned each; shard_states has their states as a table
    configs        applies the controllers' configurations
    placement      where a shard is that isn't served here
    imports        the side of a move that receives the shard
    exports        the side that sends it
    participants   transactions at this group; locks has their locks and rows

The other two groups:

    controller     the numbered configurations; balance spreads the shards, drains lets the last group leave
    directory      who founded each group, and where its members live
    losses         what was given up with groups that are lost for ever
    coordinator    the record of each transaction over several groups

What they share:

    machine        what the runtime knows of a state machine
    sessions       why a write that is sent again applies once
    restores       how controllers and groups take in a backup
    sweeps         drops the old outcomes and records of transactions
    leveled        which commands the group's level has
    commands       the table of all commands; header has the fields with which those of clients begin
    addresses      what a group remembers of where others live
    shapes, moves, txn_commands
                   validate the shape of commands
    results        what a command answers
    rows           how everything is stored in the engine
    formats        the table of all formats and limits
    shard_map      a configuration as a value
    slots          from a key to its shard

Everything here is a pure function of the log: no I/O, clock, randomness or logging, and nothing that depends on hash
order or on the process it runs in.
"""
