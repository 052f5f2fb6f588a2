"""The controller role: serves and updates the shard map.

role            the request handlers
term            the leader's work during one term: initialization and ticks
map_deltas      sends a polling group only what has changed in the shard map
join_addresses  keeps a group reachable that joined with wrong addresses
reconciler      places and repairs replicas on a cluster of nodes
hazards         asks all daemons whether an upgrade or `auth off` would stop them
announcement    announces a replacement controller's address to all groups
"""
