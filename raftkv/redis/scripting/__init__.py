"""The daemon's side of scripts, and of other work that would block the event loop.

runner        runs a batch in a worker, and serves its reads
pool          the pool of worker processes
sources       the script cache
messages      the protocol between daemon and worker
"""
