"""Pub/Sub. Messages are not written to any log.

subscriptions the subscribers at this node
bus           sends messages and broadcast commands to the other nodes
senders       receives messages from the other nodes, and detects gaps
notifications keyspace notifications, from a watch
"""
