"""The shardkv role: serves shards.

    role            assembles the request handlers
    term            the leader's background work during one term
    serving         checks that this replica leads, and the shard is served here
    writes          submits clients' writes to the log
    disk_reserve    refuses writes and pops before the disks are full
    disk_demands    classifies commands for that
    effects         what each command may do to the data
    slice_queue     paces the slices of prefix deletions
    reads           answers reads after a read barrier
    lookups         answers scans and other reads from the applied state
    pins            keeps states of the group for snapshot reads
    migration/      migrates shards to and from this group
    transactions    proposes transaction commands
    decisions       delays decisions to batch them, and exposes their writes early
    in_doubt        asks the coordinators about prepared transactions that have no decision yet
    lock_waits      queues requests until a lock is released
    advisory_locks  queues for transactions that retry after a conflict
    watches/        serves watches
    lock_queues     wakes one waiter of a named lock per release
    lock_holders    what the holders of named locks have told the leader about themselves
    lock_listing    finds named locks, and tells who holds them
    key_waits       wakes the gateways whose clients are blocked on a key
    reaper          frees the pages of deleted collections
    purges          removes expired keys on time
    journals        logs the time for journals, and trims them
    entry_budget    limits the old values that one log entry adds to journals

The corresponding state machine logic is in `machines/`.
"""
