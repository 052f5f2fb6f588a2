"""The state machine of a shard group: the keys of its shards, their transactions, and their migration.

Start with `machine`, which connects the other modules and dispatches each command to one of them.

    keys/          reads and writes outside transactions, expiry, and the rows of values and collections
    transactions/  votes, commits, locks and outcomes
    migration/     the source and the destination of a shard migration
    changes/       the records of past changes, for watches, undo and continuous backups

    shards         the group's shards and the ownership history
    past_owners    indexes the owners in earlier configurations, in memory
    configs        applies the controllers' configurations
    placement      locates shards that this group doesn't serve
    last_leave     closes the last group's empty shards, so that it can leave
    restores       fills the shards from a backup
    read_plans     predicts what commands and requests will read, for prefetching
"""
