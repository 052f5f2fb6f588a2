"""`raftkv top`: a live monitor of the cluster.

    screen    the command and its redraw loop, which `cli/ctl/top.py` uses too
    poll      polls all daemons, and computes rates from two polls
    view      screen layout
    fullscreen
              takes over the terminal and restores it; keyboard reads key presses

It sends the same read-only requests as `raftkv-ctl Status` and `Events`.
"""
