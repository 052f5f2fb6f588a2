"""`raftkv salvage`: makes a backup from the data directories of a cluster that has lost its majority.

command   the click command
running   the steps of the command, and its errors
report    the findings as text and as JSON
"""
