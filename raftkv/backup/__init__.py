"""Consistent backups of a whole cluster, and restoring them. All of this code runs in the client.

Talking to the cluster:

    requests    the backup and restore requests sent to daemons
    instant     takes a consistent snapshot: a write barrier on all groups, and a checkpoint of each
    comparing   `verify`: takes a checkpoint on all replicas of a group, and compares their digests
    fetching    downloads the checkpoint files
    clocks      dates a backup by the daemons' wall clocks, and subtracts its age from TTLs
    exposure    finds out whether the target of a restore is open to the network
    restoring   a full restore into an empty cluster
    filling     closes a cluster for a full restore, and sends it batches as fast as it stores them
    selected    a partial restore into a live cluster
    rebuilding  restores collections into a live cluster
    retention   sets retention rules again in restored or recreated shards
    preview     says what a partial restore would do with each key
    outcomes    asks a live cluster how the transactions ended that a backup leaves undecided
    lost_votes  commits the transactions whose missing votes are in a lost group's salvaged backup
    throttle    the rate limiter for backups and restores

Files:

    manifest    the description of one backup
    catalog     orders the backups in a directory or bucket, and says what retention may delete
    directory   incremental backups in a directory, which share unchanged files
    bucket      the same in an S3 bucket
    ledger      the leases and fences that replace file locks in a bucket
    sparse      reads a backup in a bucket, and downloads only the blocks that are read
    s3          requests to an object store, with retries
    raw_listing lists a bucket that has names which obstore can't represent
    settings    the store's endpoint and keys, from the environment
    credentials the keys of an AWS profile or a role
    variables   checks the AWS_* variables, and removes secrets from messages
    diagnosis   explains why a request to the store failed, and says whether to retry it
    stream      one backup as a tar stream
    contents    reads every key once from the checkpoints, keeping transactions atomic
    at_rest     reads one shard, with its committed transactions applied and its receipts requeued
    scratch     temporary directories that do not outlive the process
    errors      the exceptions

`continuous/` has the continuous backup, which adds increments between the full backups.

`raftkv/raft/write_barrier.py` defines the write barrier, and `raftkv/machines/shardkv/restores.py` the steps
of a restore.
"""
