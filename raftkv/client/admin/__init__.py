"""`Controllers`, and what it and the CLI use to inspect and change a cluster.

controllers  `Controllers`: reads and changes the shard map, and fetches any daemon's status
users        changes users and permissions
members      the members of each group
losses       forecasts the data loss from declaring a group lost
status       polls daemons, and finds the leaders
inspection   operators' questions to one daemon
events       merges the event logs of all daemons
shard_load   measures the shards' request rates
shard_sizes  measures the shards' data
nodes        creates and changes a cluster of nodes
drain        prepares a node for a stop
upgrade      the releases and cluster versions of all daemons
joins        corrects a Join, and finds a former group's addresses
past_owners  the previous owners of shards
"""
