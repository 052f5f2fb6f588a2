"""The part of a daemon that serves shards.

    role            answers the requests of clients and of other groups, by verb
    moves           moves shards to this group
    transactions    takes the commands of transactions to the log
    decisions       holds decisions back to share an entry, and hands their writes over
    in_doubt        asks the coordinators about prepared transactions whose decision this group hasn't heard
    lock_waits      keeps requests that wait until a lock is free
    advisory_locks  FIFO queues for transactions that retry after a conflict
    purges          removes expired keys in time

What the state machine decides about all of this is in `machines/`.
"""
