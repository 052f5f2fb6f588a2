"""The parts of a shard group's state machine. `machines/shardkv/machine.py` connects them.

Keys:

    keyspace       the only reader and writer of value rows; expiry holds its index of expiring keys
    kv_writes      client writes outside transactions; clearing plans `Clear`, and slices `DeleteSlice`
    kv_reads       client reads and scans, and reads of a whole shard for a backup
    range_reads    scans and counts of several shards; page_cache keeps the latest short pages
    collection_rows, collection_writes
                   store collections in rows, and execute writes to them
    receipts       the elements that blocking pops have taken, and large replies
    read_plans     predicts what commands and requests will read, for prefetching
    delete_marks   the versions of recently deleted keys, for Redis' WATCH
    key_samples    counts requests by key, while an operator samples them
    history        the recent changes, in memory; watch_reads answers watchers' polls from them
    journals       records what the changes of retained prefixes replace, in `journal_rows`; journal_reads reads them

Shards:

    shards         the group's shards and the ownership history
    past_owners    indexes the owners in earlier configurations, in memory
    configs        applies the controllers' configurations
    placement      locates shards that this group doesn't serve
    imports        the destination side of a shard migration
    exports        the source side of a shard migration; recent_changes indexes its change lists in memory
    last_leave     closes the last group's empty shards, so that it can leave
    restores       fills the shards from a backup

Transactions:

    participants   votes, commits and outcomes
    range_checks   validates the ranges that transactions have scanned
    locks          the locks of a shard, and their rows
"""
