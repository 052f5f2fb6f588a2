"""The storage layer of one data directory: the write-ahead log (WAL), the engine, checkpoints and the identity file.

    store          combines the parts, and keeps them crash-consistent
    wal            the WAL; wal_format defines its format, and wal_recovery reads it after a crash
    wal_tail       distinguishes a torn last write from a damaged one
    wal_mark       records how far the log was durable, and whether its end is doubtful
    kept_log       compacted log entries that are retained for lagging followers
    engine         the storage engine interface; `Overlay`, which buffers the changes of one entry
    rocks, memory  the two engines, which pass the same tests
    rocks_manifest lists RocksDB's tables without opening it
    rocks_table    reads the intact blocks of a damaged table; rocks_codecs has their checksum and compression
    read_plan      a prediction of a request's reads, for prefetching
    disk_waits     detects reads that wait for the disk, and switches prefetching on and off
    fetches        keeps a prefetched value out of the row cache if its key has been written meanwhile
    rocks_index    finds the block of a key in a table's index
    rocks_readers  the threads that prefetch rows and scans
    rocks_pins     a frozen view of RocksDB's rows, for snapshot reads
    rocks_sizes    estimates the size of key ranges, from the rows that rocks_samples draws
    deleted_rows   tracks large deleted rows to trigger RocksDB compactions
    tombstones     samples deleted keys, so that a scan can stop before it skips too many
    writeback      sends new tables to the device gradually, so that they don't delay the log
    boot           reconciles the engine and the log after a crash (a pure function)
    checkpoint     snapshots as byte streams
    integrity      finds and remembers damage, and keeps it out of copies
    inspection     the interface for checking and hashing an engine's files; rocks_inspector runs table_check for that
    children       starts child processes
    identity       records which replica owns the data directory
    disk           the interface for all file access, which the simulator replaces
    direct_writes  asynchronous WAL writes without a thread
    errors         storage errors

This package never interprets the state, and never reports data as durable before its fsync.
"""
