"""Reads the keys of a running Redis or Valkey as records, for Import and Diff (docs/decisions/0060-moving-in.md).

    source   the reader that `sources.opened` returns: its servers, databases and warnings
    server   the URL, and one pipelined connection; only this module needs redis-py
    keys     turns the keys of one SCAN page into records, in bounded memory

Nothing here sends a command that writes.
"""
