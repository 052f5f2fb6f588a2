"""The part of a daemon that coordinates transactions over several groups.

    role               answers requests by verb, and follows the controllers for the shard map
    two_phase_commit   chooses the commit rule; runs fences, and commits that the coordinators' log decides
    voting             commits that their votes decide, and their recovery
    open_transactions  the transactions in progress, and the requests that wait for them
    broadcasts         sends a command to shards until each has answered
    safe_point         tells the groups which outcomes they may drop
    locations          which group to ask for a shard

The records of fences and of logged decisions are kept by a state machine, `machines/coordinator.py`.
"""
