"""The leader's support for the SDK's named locks. Nothing here is logged.

    queues   wakes one waiter of a named lock per release
    holders  what the holders of named locks have told the leader about themselves
    listing  finds named locks, and tells who holds them

The locks of transactions are in `transactions/`.
"""
