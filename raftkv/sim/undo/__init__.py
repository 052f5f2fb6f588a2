"""Journals and undo: clients that change retained prefixes and undo the changes, and the checks of both.

journals  the applied changes and their true times, with which every replica's journals are compared
audits    checks what the SDK reads from journals: plans, past changes and old versions
workload  a bank, writers of other keys, and clients that change the rules and write undos
bulk      a client that replaces large values with each bulk writer
"""
