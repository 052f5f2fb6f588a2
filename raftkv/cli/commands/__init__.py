"""What `raftkv-kv` and `raftkv-ctl` do for each command: handlers, and their rows of the command table.

    kv                 Get, Put, Delete and the others on keys by their names
    ranges             Scan, Count, Delete --prefix
    expiry             Ttl, Expire, Persist
    transaction        Begin, Commit, Abort, Lock, Txn
    importing          Import, and exporting Export; progress is their bar
    bulk_writes        Import's key and line counts, on top of the SDK's `BatchWriter`
    ctl                Join, Leave, Move, Query and the others on the cluster
    arrival            after a change of the map, waits until the shards are there
    join_check         looks at the addresses of a Join before it is sent
    backups            Backup and Restore; backing_up and restoring carry them out
    health             Status; past_owners adds who still holds shards that moved away
    losses             Leave --lost
    members            Replace, Add, Remove and Lead
    open_transactions  Txns
    upgrading          Upgrade

The table itself is `cli/command_table.py`, the programs around it `cli/programs.py`.
"""
