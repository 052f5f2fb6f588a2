"""Old values, and undo.

rules     sets, lists and selects retention rules
changes   reads journals: past changes, and the old versions of a key
steps     decides what undoing does to one key, and undoes a single key
cut       finds the changes of a period without splitting a transaction, in a temporary database
prefixes  plans and writes the undo of a prefix
"""
