"""Backups of a whole cluster at one instant, and their restore. All of this runs in the client.

With the cluster:

    requests    what backups and restores ask of the daemons
    instant     halts all groups for a moment, at which one replica of each copies its state
    fetching    reads the files of these copies
    restoring   closes an empty cluster, fills it, and opens it; or brings some keys back into a running one
    throttle    limits the rate of both

With files:

    manifest    what a backup consists of
    catalog     which backups a directory has, and which of them retention may delete
    directory   the backups in a directory, which share their files
    stream      one backup as a tar archive in a pipe
    contents    what the copies hold together: every key once, with transactions whole
    scratch     temporary directories that do not outlive the process
    errors      why a backup can't be written or read

`raftkv/raft/halt.py` says what a halt is, and `raftkv/machines/restores.py` has the steps of a restore.
"""
