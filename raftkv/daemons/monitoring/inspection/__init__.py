"""Answers operators' questions about one daemon (`protocol/requests/inspection.py`).

    requests  lists the slow requests, the events and the connected clients
    events    keeps the latest elections, failures, migration steps, recoveries, repairs and low disks
    hot_keys  samples the busiest keys
    slow_log  keeps the latest slow requests, with the time of each phase
    traces    what is kept of a native request in flight
    sizes     paces the scans for shard sizes
    census    counts the keys and bytes of one shard

What this package observes never influences a logged command.
"""
