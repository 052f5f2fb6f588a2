"""Salvage under faults: offline recovery from images of the daemons' disks.

images     power-failure images of data directories, and a plain replay of each
oracle     compares what a salvage reports and restores with those replays
workload   takes the images, selects the directories that survive, and runs the salvage
"""
