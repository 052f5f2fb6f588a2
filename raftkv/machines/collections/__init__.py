"""Hashes, lists, sets, sorted sets and streams: their data structures, and the operations on them.

    editor        applies operations to the collection of one key, and returns the rows that have changed
    events        names what an operation has changed, for watches and keyspace notifications
    copying       converts a collection into the operations that rebuild it
    streams, sorted_sets, lists
                  one type each, with its operations
    trimming      removes a range in place, or rebuilds the collection from the rest
    tables        hashes and sets, and the index of a sorted set's members
    tree          a B+tree with element counts
    pages         the nodes of a collection's trees, and the budget that bounds the work of a command
    operations    the table of all operations

This package knows nothing of keys, shards or the storage engine. The state machine runs it on stored rows, and the
Redis gateway on pages that it fetches for a transaction. docs/decisions/0027-collections.md explains the design.
"""
