"""The simulated clients. Those in `sim/auth/`, `follower/`, `queues/`, `salvage/`, `undo/` and `watch/` have their own
checkers.

workload          the client processes of a run
actions           the loop of a user whose actions may fail
users             clients that read and write single keys through the SDK
redis_user        a client that does so through the Redis gateway
script_user       a Redis client that runs scripts
gateway_workload  Pub/Sub and flushes at the Redis gateway
pipeline_workload the order of a Redis connection's commands
txn_workload      transactions
expiry_workload   keys that expire
counter_workload  increments
prefix_workload   scans, counts and deletions of prefixes
range_workload    scans in transactions and snapshots
task_workload     several tasks in one transaction or snapshot; transaction_calls has their random calls
multi_get_workload
                  atomic reads of several named keys
backup_workload   a client that takes backups, each checked as a read of every key
restore_workload  an interrupted restore, and a client that checks its atomicity
"""
