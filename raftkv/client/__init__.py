"""The client SDK: routing, retries, exactly-once writes and transactions.

These modules define the public API, which programs import from `raftkv` (docs/using/python.md).

    connecting         `connect` and `connect_async`
    kv                 `RaftKV`: the asyncio key-value client; values has its results, and argument validation
    transactions       one transaction; attempts retries it until it commits, and txn_status looks up its outcome
    snapshots          consistent reads
    watch/, recipes/   watches; named locks, elections and kept keys
    controllers        `Controllers`: the shard map, and the status of any daemon
    users, members, losses
                       its changes of users and of group membership, and the data lost with a group's disks
    sync, sync_transactions, sync_snapshots, sync_watch
                       blocking, thread-safe versions of all these

Internal packages:

    rpc/               sends a request to the right leader, and retries it
    txn/               a transaction's locks and its commit
    ranges/            scans, counts and deletions of key ranges
    undo/              retention rules, past changes, and undo
    admin/             inspects and changes a cluster
    blocking/          runs the asyncio client for the blocking API

Internal modules:

    settings, access   locate the cluster, and select the TLS files and credentials; also for the CLI
    direct, hedging    the fast path: a first attempt on a blocking socket, and dialling several replicas at once
    multi_get          reads several keys atomically
    writes, batches    build the command for a write, and group writes by shard or group
    collections        requests on hashes, lists, sets, sorted sets and streams
    tracing            OpenTelemetry spans; imported only if the program has a tracer provider
    forks, tasks       fork safety, and concurrent coroutines

The SDK never imports storage or daemons. `direct`, `hedging`, `settings` and `access` avoid slow imports, for one-shot
commands.
"""
