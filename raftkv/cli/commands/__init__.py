"""The commands of `raftkv-kv` and `raftkv-ctl`: their handlers and their command table entries.

    kv                 Get, Put, Delete and the other commands on individual keys
    showing            Show, which prints a key of any type
    ranges             Scan, Count, Delete --prefix
    key_hints          hints for an absent key that looks escaped or like a glob pattern
    watch              Watch; watch_events implements it, with watch_program (COMMAND) and watch_state (--state)
    expiry             Ttl, Expire, Persist
    transaction        Begin, Commit, Abort, Txn
    locks              Lock, Elect and Keep; holding implements them
    importing          Import; exporting has Export, and progress the progress bar
    bulk_writes        Import's key and line counts, on top of the SDK's `BatchWriter`; rebuilds collections
    ctl                Join, Leave, Move, Query and the other administrative commands
    arrival            waits for shard migrations to finish
    join_check         validates the addresses of a Join before it is sent
    verify             Verify
    backups            Backup and Restore; backing_up and restoring implement them
    health             Status; past_owners finds former owners that still hold a shard's data
    losses             Leave --lost
    endangered         the transactions that Leave --lost may abort
    members            Replace, Add, Remove and Lead
    open_transactions  Txns
    upgrading          Upgrade
    users              Users, Secret, Allow, Deny and Auth; access implements them
    local_admin        keeps the admin of a secure local cluster from being locked out

`cli/command_table.py` defines the command table, and `cli/programs.py` the two programs.
"""
