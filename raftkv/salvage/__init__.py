"""Salvage: makes a backup from the data directories that remain after groups have lost their majority.

It runs offline, on working copies, and never modifies a data directory. docs/decisions/0026-salvage.md has the design.

    sources        finds the data directories, and keeps daemons out of them
    copies         the working copy of one directory: recovers its log, up to any damage, and replays it
    logs           reads the entries that follow the damage in a log
    tables         rebuilds a damaged engine from the readable blocks of its tables
    holes          the key ranges in which rows may be lost
    metadata       reconstructs the rows that describe a shard group
    uncertainty    replays a log over holes, and removes the keys that depend on them
    survivors      selects the best directory of each group
    holders        selects the newest complete copy of each shard
    transactions   reports the transactions that were in flight, or that may be partial
    findings       runs the three steps above, and presents their result as a backup
    writing        writes that backup into a directory
"""
