"""The commands of `raftkv-kv`.

kv           Get, Put and the other commands on individual keys
deleting     Delete
options      the options that several commands share
show         Show, which prints a key of any type
editing      Edit; editor runs the user's editor
ranges       Scan, Count
browsing     Ls, Where
tree         Tree
copying      Cp, Mv
comparing    Diff; sorted_source has a file's pairs in key order
deploying    Import --atomic and --prune
undo/        Changes, Undo and Get --at-version; the notices about undoing a deletion
key_hints    hints for an absent key or prefix that looks escaped or like a glob pattern
expiry       Ttl, Expire, Persist
transaction  Begin, Commit, Abort, Txn
locks        Lock, Elect and Keep, and locks_listing for Locks; locks_table has their entries
watch        Watch, with watch_program (COMMAND) and watch_state (--state); watch_table has its entry
importing    Import; incoming queues its records, whole_collections buffers their parts, bulk_writes stores them
sources      opens the source of an Import; from_redis/ reads a Redis server
exporting    Export
"""
