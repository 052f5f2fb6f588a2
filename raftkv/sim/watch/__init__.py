"""Watches and named locks under faults: the users and checks of a scenario that has a `[watch]` table.

workload    sets the other modules up for a cluster, and ends the run
oracle      the committed changes, derived from the rows that each command leaves, and the acknowledged writes
operations  the names of the operations that a change to a collection must have
writers     users who change keys in every way
watchers    users who watch, stop and resume
sequences   the invariants about the events that one watcher receives
resets      the invariant that each reset has a cause
contenders  users who take a lock and make guarded writes, and the invariants about fencing
"""
