"""Executes commands on keys. Nothing here knows a session or a particular command.

router        decides where a pipeline's commands run, and keeps their order
executor      attempts a batch of jobs on a store, and retries it after a conflict
local         the store on this replica
remote        the store behind the SDK
queues        per-key queues, which combine jobs into batches
jobs          the units of atomic work
command       a row of the command table, and one use of it
view          the keys that a command reads and writes
databases     the key prefixes of databases
scanning      goes through all shards, for SCAN and FLUSHDB; census counts keys for INFO
"""
