"""A group's part in transactions.

    requests        proposes the transaction commands of clients and coordinators
    decisions       delays decisions to batch them, and exposes their writes early
    in_doubt        asks the coordinators about prepared transactions that have no decision yet
    lock_waits      queues requests until a transaction's lock is released
    advisory_locks  queues for transactions that retry after a conflict

The replicated state is in `machines/shardkv/transactions/`.
"""
