"""The commands of `raftkv-ctl`.

ctl                Join, Leave, Move and Query; the list of all commands
arguments          parses their groups and numbers
join_check         validates the addresses of a Join before it is sent
migration_wait     waits for shard migrations to finish; migration_display shows their progress
shards             Shards; shard_report has its result, and shards_table the entries of Shards and Balance
balancing          Balance and Plan Balance; balance_plan chooses the moves, and balance_report has the result
losses             Leave --lost; endangered_transactions lists the transactions that it may abort
salvaged_votes     Leave --lost --salvaged
status             Status: polls the cluster; replica_health, shard_health and notices interpret the replies
redundancy         warns of groups that would not survive the loss of a replica, host or zone
past_owners        finds, for Status, the former owners that still hold a shard's data
open_transactions  Txns
hot, slow, clients Hot, Slow and Clients
events             Events
members            Replace, Add, Remove and Lead
nodes              Init, Nodes, Scale, Drain, Decommission and Repair; with nodes_table, and node_report for output
node_notes         what Lead, Join and Leave add on a cluster of nodes
upgrade            Upgrade
verify             Verify
backup, restore    Backup and Restore; backups is Backups, and backup_table has the entries of all three
backup_files       a backup's path, bucket or stream, and its key counts; backup_errors reports failures with advice
users              Users, Secret, Allow, Deny and Auth; users_table has their entries
local_admin        keeps the admin of a secure local cluster from being locked out
"""
