"""`raftkv-ctl Status`.

command             Status: polls the cluster, and assembles the result
health, forms       the result, and its output formats
replica_health      the rows and problems of replicas
shard_health        the rows of shards and migrations
migration_progress  the bytes, rate and time left of migrations
notices             cluster-wide findings, such as expiring certificates
redundancy          warns of groups that would not survive the loss of a replica, host or zone
past_owners         finds the former owners that still hold a shard's data
"""
