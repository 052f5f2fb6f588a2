"""The blocking, thread-safe API, and how it runs the asyncio client.

clients        `SyncRaftKV` and `SyncControllers`
transactions   `SyncTransaction`
snapshots      `SyncSnapshot`
watch          `SyncWatch`, `SyncLock` and `SyncKeptKey`
shortcut       the fast path: a first attempt on a blocking socket (`rpc/direct.py`), in the calling thread
runner         runs all other requests in a background thread
isolated_loop  that thread's event loop
waiting        how threads and greenlets wait for it
scans          runs a scan batch by batch
"""
