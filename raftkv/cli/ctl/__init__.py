"""The commands of `raftkv-ctl`.

ctl                Join, Leave, Move and Query; the list of all commands
arguments          parses their groups and numbers
join_check         validates the addresses of a Join before it is sent
shards/            Shards and Balance; waiting for shard migrations
losses             Leave --lost; endangered_transactions lists the transactions that it may abort
salvaged_votes     Leave --lost --salvaged
status/            Status
open_transactions  Txns
hot, slow, clients Hot, Slow and Clients
events             Events
bug_report         Report; redaction decides what it may contain
members            Replace, Add, Remove and Lead
nodes/             Init, Nodes, Scale, Drain, Decommission and Repair
upgrade            Upgrade
retain             Retain, and other commands' notices about retention rules
lost_rules         sets retention rules again after Restore and Leave --lost
verify             Verify
backups/           Backup, Backups and Restore
users              Users, Secret, Allow, Deny and Auth; users_table has their entries
local_admin        keeps the admin of a secure local cluster from being locked out
"""
