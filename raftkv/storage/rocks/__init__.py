"""The storage engine on RocksDB.

engine      implements `storage/engine.py`, and sets RocksDB's options
readers     the threads that prefetch rows and scans
index       finds the block of a key in a table's index
pins        a frozen view of the rows, for snapshot reads
sizes       estimates the size of key ranges, from the rows that samples draws
tombstones  samples deleted keys, so that a scan can stop before it skips too many
writeback   sends new tables to the device gradually, so that they don't delay the log
inspector   checks and hashes the engine's files, in the child process table_check
manifest    lists the tables without opening RocksDB
table       reads the intact blocks of a damaged table; snappy decompresses them
"""
