"""Shard migration between groups (decision 0005).

The destination:

    moves           migrates shards to this group
    state           the unlogged state of one migration, and when it requests the handoff
    pages           copies one pass over a shard, with several pages in flight
    pacing          the congestion window, fetch size and rate limit of these copies
    room            pauses them before a disk is full

The source:

    exports         serves shards to the groups to which they migrate
    outgoing_sizes  estimates the size of those shards, for progress reports
    throttle        slows the writes to a shard if they outrun its migration
"""
