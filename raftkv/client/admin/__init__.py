"""What `Controllers` and the CLI use to inspect and change a cluster.

status         polls daemons, and finds the leaders
inspection     operators' questions to one daemon
events         merges the event logs of all daemons
shard_load     measures the shards' requests; shard_sizes measures their data
nodes          creates and changes a cluster of nodes
drain          prepares a node for a stop
upgrade        the releases of all daemons
joins          corrects a Join, and finds a former group's addresses
past_owners    the previous owners of shards
"""
