"""The controller role: serves and updates the shard map.

role          the request handlers
term          the leader's work during one term: initialization and ticks
reconciler    places and repairs replicas on a cluster of nodes
announcement  announces a replacement controller's address to all groups
"""
