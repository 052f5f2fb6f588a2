"""Pub/Sub. Messages are not written to any log.

subscriptions the subscribers at this daemon
bus           sends messages and broadcast commands to the other daemons
senders       receives messages from the other daemons, and detects gaps
notifications keyspace notifications, from a watch
"""
