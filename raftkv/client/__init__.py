"""The client SDK: routing, retries, exactly-once writes and transactions.

Programs import the public API from `raftkv` (docs/using/python.md). To follow one `put`, read `kv.py`, `core.py`,
`rpc/cluster.py` and `rpc/calls.py`.

    connecting    `connect` and `connect_async`
    kv            `RaftKV`: the asyncio key-value client
    core          `ClientCore`, its base class: routes reads, writes and scans
    values        the results of reads, and argument validation
    writes        builds the command for a single-key write
    batches       groups writes by shard or group
    multi_get     reads several keys atomically
    snapshots     `Snapshot`: consistent reads of the whole store
    pinned        a client core that reads from one snapshot
    collections   requests on hashes, lists, sets, sorted sets and streams
    settings      locates the cluster; also for the CLI
    access        selects the TLS files and credentials; also for the CLI
    tracing       OpenTelemetry spans; imported only if the program has a tracer provider
    forks         fork safety
    tasks         runs coroutines concurrently

    rpc/          sends a request to the right leader, and retries it
    txn/          `Transaction`: its reads, locks, commit and retries
    ranges/       scans, counts, deletes and copies key ranges
    watch/        `Watch`: streams of changes
    recipes/      named locks, elections and kept keys
    undo/         retention rules, past changes, and undo
    admin/        `Controllers`: inspects and changes a cluster
    blocking/     the blocking, thread-safe API

`RaftKV` calls the features, and they depend only on `ClientCore`. The exception is `snapshots`, which reuses the
reading methods of `RaftKV`.

The SDK never imports storage or daemons. `rpc/direct.py`, `rpc/hedging.py`, `settings` and `access` avoid slow imports,
for one-shot commands.
"""
