"""The write-ahead log (WAL), which holds the Raft log and the hard state.

log       appends, syncs, truncates and compacts the log
format    the layout of segments, batches and records
recovery  reads the log after a crash
tail      distinguishes a torn last write from a damaged one
mark      records how far the log was durable, and whether its end is doubtful
kept_log  compacted entries that are retained for lagging followers
"""
