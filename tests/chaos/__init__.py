"""Chaos on real processes: daemons behind a TCP fault proxy, killed, paused, cut off and filled up, under checked load.

`proxy` is the network, `cluster` the processes, `faults` what can go wrong, `nemesis` when it does, `members` and
`upgrade` what operators do meanwhile, `workload` what clients did and saw, `checks` what must hold, `run` all of it:
`python -m tests.chaos --minutes N --seed S`. `everything` adds the other features to such a run.

    python -m tests.chaos --minutes 20 --replicas 5,3 --spares 3,3 --reads lease
    python -m tests.chaos --members                 # replace every replica, relocate groups
    python -m tests.chaos --minutes 10 --exchange   # rolling upgrade under load
    python -m tests.chaos --minutes 30 --everything # all features; tests/nodes/test_chaos.py has TLS and nodes

A run continues past `--minutes` until every fault has occurred. On a busy machine, add `--election-timeout 1.5`. Unlike
the tests, these commands also fail if clients wait too long. Tests on real processes also check that each group stores
exactly its own shards, identically on all replicas.

`--everything` turns authentication on, and adds disk damage and replica replacement to the faults. After a flipped bit
in a table or the log, or a deleted file, the replica must recover or ask to be replaced. Watches, locks, collections,
users, ranges, backups and operators' commands run beside the transactions and shard moves; the modules of `everything`
define their checks. The run reports counts for each feature, and fails if one did nothing.
"""
