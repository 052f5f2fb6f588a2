"""The client SDK: routing, retries, exactly-once writes and transactions.

Public API (imported from `raftkv`; see docs/python.md):

    connecting         `connect` and `connect_async`; settings locates the cluster, also for the CLI
    access             selects the TLS files and credentials, also for the CLI
    kv                 `RaftKV`: the asyncio key-value client
    controllers        `Controllers`: the shard map, and the status of any daemon
    sync               blocking, thread-safe versions of both
    sync_transactions  blocking transactions
    snapshots          consistent reads; sync_snapshots is the blocking version
    watch              watches
    recipes            named locks, elections and kept keys
    sync_watch         blocking versions of both
    values             read results, and argument validation

Administration: users (changes users, and waits for the replicas to confirm), inspection (operators' questions to
one daemon), shard_load and shard_sizes (measure the shards), nodes (creates and changes a cluster of nodes).

Single requests:

    rpc/               sends a request to the right leader, and retries it
    writes             builds the command for a write
    direct, shortcut   the fast path: a first attempt on a blocking socket, and its use by `sync`
    hedging            dials several replicas at once, for one-shot commands

Multiple keys:

    collections        internal requests on hashes, lists, sets, sorted sets and streams
    scan               fetches and merges the pages of all shards
    ranges             scans and counts whole groups, from cluster version 3
    pins               takes a snapshot, and routes its reads
    deleting           deletes the keys with a prefix
    batches            groups writes by shard or group

Transactions:

    transactions       the client side of one transaction
    txn/               its locks and its commit
    attempts           retries a transaction until it commits
    txn_status         looks up a transaction's outcome

Behind `sync`:

    runner             runs requests in a background thread
    isolated_loop      that thread's event loop
    sync_scans         runs a scan batch by batch
    waiting            how threads and greenlets wait for it

Also: forks (fork safety), tasks (concurrent coroutines), status (polls daemons, and finds the leaders), members (group
membership), past_owners (previous owners of shards), upgrade (the releases of all daemons) and losses (the data lost
with groups whose disks are gone).

The SDK never imports storage or daemons. `direct`, `hedging`, `settings` and `access` avoid slow imports, for one-shot
commands.
"""
