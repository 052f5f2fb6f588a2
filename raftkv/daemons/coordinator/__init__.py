"""The coordinator role: commits transactions that span several groups.

    role               dispatches requests by verb, and polls the controllers for the shard map
    two_phase_commit   chooses the commit protocol; runs fences, and commits with a logged decision
    voting             commits that the votes alone decide, and their recovery
    open_transactions  transactions in progress, and the requests that wait for them
    broadcasts         sends a command to shards until each has responded
    safe_point         tells the groups which outcomes they may discard
    locations          maps shards to groups

The state machine in `machines/coordinator.py` stores the records of fences and logged decisions.
"""
