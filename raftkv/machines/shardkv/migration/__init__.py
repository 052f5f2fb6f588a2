"""The replicated state of shard migrations. The destination's leader drives them (`daemons/shardkv/migration/`).

Start with `exports`, which follows one shard from the first copied row to its release.

    exports         the source: change lists, and frozen shards
    imports         the destination: stores the copied rows, and installs the shard
    recent_changes  indexes the latest keys of a change list, in memory
"""
