"""The records in replies. `requests/` declares the requests.

config        the shard map, and the state of the cluster that comes with it
status        the fields of the status reply
migration     the replies in a shard migration
transactions  the replies to transaction requests
in_doubt      the replies that resolve prepared transactions
inspection    shard sizes, hot keys, slow requests and clients
watches       the flags and reply codes of watches
journals      retention rules, and the records of journals
locks         the holder of a named lock
nodes         nodes' reports and orders, and what operators see of them
restores      the progress of a restore
trails        the changes that a continuous backup reads, and what it can restore
losses        groups and shards that were declared lost
"""
