"""Watches: streams of the changes of a key or prefix (docs/using/watch.md).

cursors   where a watcher is in each group's history, and the tokens that encode that
events    what a watch yields
polls     the requests of a watch, and the choice of replicas
sharing   one poll for all watches of a client that need the same one
stream    `Watch`: follows all groups, merges their replies, lists pairs and resets
"""
