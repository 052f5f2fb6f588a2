"""Requests for all keys in a range.

scan       fetches and merges the pages of all shards
groups     scans and counts whole groups
names      lists the names one level below a prefix
pins       takes a snapshot, and routes its reads
selection  validates the prefix and the bounds of a write
deleting   deletes the keys with a prefix
copying    copies and moves keys, atomically or in batches
comparing  merges the scans of two prefixes, and compares their values
"""
