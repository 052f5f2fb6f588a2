"""Everything in one data directory: the write-ahead log, the engine, checkpoints, the identity.

    store          all of it together, kept consistent over any crash
    wal            the log; wal_format has its bytes, wal_recovery reads it back after a crash
    kept_log       what the log has dropped and a follower still needs
    engine         what state machines need of an engine; `Overlay`, in which commands of one entry see each other
    rocks, memory  the two engines, which pass the same tests
    deleted_rows   where RocksDB holds large rows that were deleted
    boot           brings engine and log together after a crash: a pure function
    checkpoint     a snapshot as one stream of bytes
    identity       whose data directory it is
    disk           the only way to files, which the simulator replaces
    direct_writes  writes the log without a thread
    errors         what storage refuses or fails with

Nothing here knows what the state means, and nothing says that something is durable before its fsync.
"""
