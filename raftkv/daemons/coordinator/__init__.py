"""The coordinator role: commits transactions that span several groups.

    role               dispatches requests
    term               assembles the leader's parts for one term, and polls the controllers for the shard map
    registration       decides when a new group may register
    floor_wait         decides when an old group may raise itself to the floor
    two_phase_commit   validates the leader's requests, and starts a ballot or a fence
    voting             commits that the votes alone decide, and their recovery
    fences             makes the outcome of a transaction final, with a record in the coordinators' log
    logged_commits     resolves the transactions that old data holds in doubt
    takeover           a new leader's recovery of unfinished transactions
    lost_coordinators  resolves the transactions of coordinators that have lost their disks
    leader             the state and the steps that these share during one term
    open_transactions  transactions in progress, and the requests that wait for them
    broadcasts         sends a command to shards until each has responded
    outages            parks the requests to a group that is down
    safe_point         tells the groups which outcomes they may discard
    cuts               takes snapshots across groups; commit_gate defers new commits meanwhile
    locations          maps shards to groups

The state machine in `machines/coordinator.py` stores the records of fences and of old logged commits.
"""
