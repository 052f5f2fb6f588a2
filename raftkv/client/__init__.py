"""The SDK, which is all that clients know of a cluster: routing, retries, exactly-once writes, transactions.

What programs use (they import it from `raftkv`; see docs/python.md):

    connecting         `connect` and `connect_async`; settings finds the cluster, also for the command line
    kv                 `RaftKV`: keys and values, with await
    controllers        `Controllers`: the shard map, and the status of any daemon
    sync               both without await, for any number of threads
    sync_transactions  transactions without await
    values             what a read returns, and the checks of what an application gives

One request:

    cluster            what all clients share: connections, routing, sessions
    calls              carries the request out, attempt after attempt
    retry              what may be done after a failed attempt
    routing, replicas  whom to ask: the shard map, and who leads each group
    sessions           numbers the writes, so that one that is sent again applies once
    pool               one connection to each server
    patience           ends a request early when nobody waits for it any more
    writes             from the arguments of a write to its command
    direct, shortcut   the first attempt on a blocking socket, and how `sync` makes it

Many keys:

    scan               fetches and merges the pages of all shards
    batches            groups writes by shard

Transactions:

    transactions       one transaction as its owner sees it
    locking            its explicit locks, and their heartbeat
    advisory_locks     its turn in the queues for contended keys
    commit             its end: at one group, or by the coordinators
    coordinators       what the coordinators are asked
    attempts           runs a transaction again until it commits
    txn_status         what became of a transaction

And runner, forks, tasks, members, past_owners, upgrade and losses: the event loop behind `sync`, clients in the child
of a fork, coroutines at the same time, who belongs to each group, who owned shards before, the releases of all daemons,
and what is lost with groups whose disks are gone.

It never imports the servers' storage or daemons. `direct` and `settings` import nothing slow, for one-shot commands.
"""
