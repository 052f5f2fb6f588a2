"""The shardkv role: serves shards.

    role            assembles the request handlers
    term            the leader's background work during one term
    serving         checks that this replica leads, and the shard is served here
    writes          submits clients' writes to the log
    write_policy    tells the write queue which commands are logged, and in which entry
    disk_reserve    refuses writes and pops before the disks are full
    disk_demands    classifies commands for that
    effects         what each command may do to the data
    slice_queue     paces the slices of prefix deletions
    reads           answers reads after a read barrier
    lookups         answers scans and other reads from the applied state
    pins            keeps states of the group for snapshot reads
    migration/      migrates shards to and from this group
    transactions/   the group's part in transactions
    watches/        serves watches
    named_locks/    queues the waiters of named locks, and lists their holders
    key_waits       wakes the gateways whose clients are blocked on a key
    reaper          frees the pages of deleted collections
    purges          removes expired keys on time
    journals        logs the time for journals, and trims them
    entry_budget    limits the old values that one log entry adds to journals

The corresponding state machine logic is in `machines/shardkv/`.
"""
