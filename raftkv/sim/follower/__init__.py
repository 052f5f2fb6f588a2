"""The continuous backup: the production follower under faults, and the checks of what it stores.

workload  runs and disturbs the follower, and writes the keys that other workloads lack
place     a shelf and full backups in memory, with slow, failing and ambiguous calls
oracle    compares each cut with its snapshot, and checks the shards' trails
restores  restores cuts in both ways, and compares the results with their snapshots
target    the cluster into which they are restored: state machines without Raft
losses    loses a group, after the other checks of a run
"""
