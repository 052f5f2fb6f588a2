"""How the blocking API (`sync.py` and `sync_*.py`) runs the asyncio client.

shortcut       the fast path: a first attempt on a blocking socket (`direct.py`), in the calling thread
runner         runs all other requests in a background thread
isolated_loop  that thread's event loop
waiting        how threads and greenlets wait for it
scans          runs a scan batch by batch
"""
