"""The scenario `queues`: Redis clients use collections as job queues, and no element may be lost or invented.

connection  a Redis connection that also reports the replies which the gateway wrote but the client never read
users       the clients: pushes, pops, transactions, counters, streams, large deletes and WATCH
checker     the history of a run, and its checks; no I/O
storage     what the replicas store: receipts, requeues and pages
workload    runs the users, wakes the blocked ones after the faults, and reads the final state
"""
