"""The shardkv role: serves shards.

    role            assembles the request handlers, and runs the leader's background tasks
    serving         checks that the group has formed, this replica leads, and the shard is served here
    writes          submits clients' writes to the log
    disk_reserve    refuses writes and pops before the disks are full
    disk_demands    classifies commands for that
    slice_queue     paces the slices of prefix deletions
    reads           answers reads after a read barrier
    lookups         answers scans and other reads from the applied state
    pins            keeps states of the group for snapshot reads
    moves           migrates shards to this group
    move_state      the unlogged state of one migration, and when it requests the handoff
    move_pages      copies one pass over a shard, with several pages in flight
    move_pacing     the congestion window, fetch size and rate limit of these copies
    move_room       pauses them before a disk is full
    exports         serves shards to the groups to which they migrate
    outgoing_sizes  estimates the size of those shards, for progress reports
    throttle        slows the writes to a shard if they outrun its migration
    transactions    proposes transaction commands
    decisions       delays decisions to batch them, and exposes their writes early
    in_doubt        asks the coordinators about prepared transactions that have no decision yet
    lock_waits      queues requests until a lock is released
    advisory_locks  queues for transactions that retry after a conflict
    watches         dispatches watch requests, and wakes them when changes are applied
    watch_starts    finds the position at which a watch starts
    polls           answers watchers' polls, or parks them until a change matches
    parked_polls    indexes the parked polls by key and prefix
    watch_progress  confirms with read barriers that a watcher has missed no change
    lock_queues     wakes one waiter of a named lock per release
    lock_holders    what the holders of named locks have told the leader about themselves
    lock_listing    finds named locks, and tells who holds them
    key_waits       wakes the gateways whose clients are blocked on a key
    reaper          frees the pages of deleted collections
    purges          removes expired keys on time

The corresponding state machine logic is in `machines/`.
"""
