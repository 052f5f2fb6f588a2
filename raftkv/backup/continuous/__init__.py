"""The continuous backup: full backups, and between them the differences of successive snapshots.

A *follower* takes a snapshot about once a second, and stores what has changed since the last one as an *increment*. The
increments of one unbroken recording form a *chain*. One that completes a snapshot is a *cut*, and can be restored.

    full backups    B1                          B2
    increments      1  2  3  4  5  6  7  8  9  10  11  12        restoring cut 7 loads B1, and applies 2 to 7

    increments  the format of an increment, and how changes add up
    shelves     stores increments in a directory or a bucket
    chains      finds and reads the increments of one chain
    points      selects what to restore for a time, and lists the periods that can be restored
    retention   which backups and increments the follower keeps
    capture     reads the changes in one snapshot from the groups
    follower    begins chains, stores increments, makes full backups, and reports to the controllers
    replay      restores a cut into an empty cluster
    merging     reads the keys of a cut without a cluster, for a partial restore

`raftkv/machines/shardkv/changes/trails.py` is the servers' side. See docs/decisions/0064-continuous-backup.md.
"""
