"""The storage layer of one data directory: the write-ahead log (WAL), the engine, checkpoints and the identity file.

    store          combines the parts, and keeps them crash-consistent
    wal/           the WAL
    engine         the storage engine interface; `Overlay`, which buffers the changes of one entry
    rocks/, memory the two engines, which pass the same tests
    read_plan      a prediction of a request's reads, for prefetching
    disk_waits     detects reads that wait for the disk, and switches prefetching on and off
    fetches        keeps a prefetched value out of the row cache if its key has been written meanwhile
    deleted_rows   tracks large deleted rows to trigger compactions
    boot           reconciles the engine and the log after a crash (a pure function)
    checkpoint     snapshots as byte streams
    integrity      finds and remembers damage, and keeps it out of copies
    inspection     the interface for checking and hashing an engine's files
    children       starts child processes
    identity       records which replica owns the data directory
    disk           the interface for all file access, which the simulator replaces
    direct_writes  asynchronous WAL writes without a thread
    errors         storage errors

This package never interprets the state, and never reports data as durable before its fsync.
"""
