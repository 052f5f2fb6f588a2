"""Pub/Sub. Messages don't enter any log.

subscriptions the subscribers at this node
bus           sends messages and broadcast commands to the other nodes
senders       receives their messages, and detects gaps
"""
