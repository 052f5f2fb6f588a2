"""`raftkv top`: a live monitor of the cluster.

    screen    the command and its redraw loop
    poll      polls all daemons, and computes rates from two polls
    view      screen layout
    keyboard  reads key presses from the terminal

It sends the same read-only requests as `raftkv-ctl Status`.
"""
