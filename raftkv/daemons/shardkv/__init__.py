"""The shardkv role: serves shards.

    role            dispatches requests from clients and other groups by verb
    lookups         answers scans and other reads from the applied state
    moves           migrates shards to this group
    transactions    proposes transaction commands
    decisions       delays decisions to batch them, and exposes their writes early
    in_doubt        asks the coordinators about prepared transactions that have no decision yet
    lock_waits      queues requests until a lock is released
    advisory_locks  FIFO queues for transactions that retry after a conflict
    watches         parks watchers' polls until a change matches, and confirms their progress
    lock_queues     wakes one waiter of a named lock per release
    key_waits       wakes the gateways whose clients are blocked on a key
    reaper          frees the pages of deleted collections
    purges          removes expired keys on time

The corresponding state machine logic is in `machines/`.
"""
