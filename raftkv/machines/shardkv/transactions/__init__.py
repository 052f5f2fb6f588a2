"""A shard group's part in transactions. `machines/coordinator.py` has the coordinators' state.

Start with `participants`, which follows one transaction through its votes, a crash and the recovery.

    participants  votes, commits, explicit locks and outcomes
    locks         the locks of a shard, and their rows
    range_checks  validates the ranges that transactions have scanned
"""
