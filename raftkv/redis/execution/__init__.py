"""Executes commands on keys. This package is independent of sessions and of specific commands.

router        decides where a pipeline's commands run, and preserves their order
executor      executes a batch of jobs on a store, and retries it after a conflict
operations    executes writes to one collection in the state machine
local         the store on this replica
remote        the store that is reached through the SDK
read_plans    predicts the rows and pages that local commands read from a cold engine
guesses       prefetches the keys that a script's dry run has named
efforts       tells a script that is too long from one that the cluster has delayed
queues        per-key queues, which combine jobs into batches
jobs          the units of atomic work
command       a row of the command table, and one invocation of it
view          the keys that a command reads and writes
edits         a view's working copies of collections; plans has a command on one collection
databases     the key prefixes of databases
listings      the scans of a script or MULTI, as ranges of its transaction
scanning      iterates over all shards, for SCAN and FLUSHDB; census counts keys for INFO
cursors       maps the cursors of SCAN to positions, across daemons
"""
