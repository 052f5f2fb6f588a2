"""Serves watches (decision 0025).

requests      dispatches watch requests, and wakes them when changes are applied
starts        finds the position at which a watch starts
polls         answers watchers' polls, or parks them until a change matches
parked_polls  indexes the parked polls by key and prefix
progress      confirms with read barriers that a watcher has missed no change
"""
