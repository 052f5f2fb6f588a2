"""Runs job queue libraries, unchanged from PyPI, while their server fails, and accounts for every job.

__main__   the command, and its table
libraries  the pinned versions, their installation, and how each library's processes are started
servers    RaftKV, and Redis with a replica, and the faults of each
trial      one library on one server: the producer, the workers, and the counts
apps/      the programs that use the libraries. They import nothing from this repository.
"""
