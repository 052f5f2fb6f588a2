"""The wire protocol: framing, messages, errors and connections.

Messages:

    frames            length-prefixed msgpack framing
    item_count        bounds the cost of decoding untrusted msgpack
    messages          handshakes, requests, replies
    raft_codec        encoding of Raft messages
    status            the fields of the status reply
    move_messages     shard migration requests between groups
    member_messages   membership change requests
    txn_messages      transaction requests to groups and coordinators
    pin_messages      requests that take and release snapshots
    inspect_messages  operators' questions: shard sizes, hot keys, slow requests and clients
    size_messages     the scan for a shard's size
    backup_messages   backup requests: write barriers, and reading a group's copy
    watch_messages    polls for changes, and the queues of named locks
    lock_messages     who holds a named lock
    node_messages     nodes' reports and orders, and operators' commands for them
    node_records      the rows of the node table; typed decodes such records
    users             users, permissions, and requests for the user table
    credentials       secrets, the cluster key, and their part of the handshake
    restores          the progress of a restore
    losses            groups and shards that were declared lost
    errors            the error hierarchy, with wire codes and retry policies
    error_details     client-side context attached to an error
    error_texts       the error texts that daemons match in each other's replies
    signal_errors     recognizes exceptions that signal handlers raise
    limits            all protocol limits, each with its reason
    levels            the cluster versions that this release supports

Connections:

    transport/        asyncio connections between clients and daemons, and between replicas
    addresses         HOST:PORT parsing
    local_paths       refuses HOST:/PATH where a local path is written
    tls               TLS contexts; tls_policy configures them, and pem_files reads the TLS files, which may be pipes
    bare_tls          the TLS client of one-shot commands, which doesn't import `ssl`
    certificates      certificate expiry dates
    unpatched         threads, locks and `poll` that gevent and eventlet haven't replaced
    long_work         lets blocking work report progress, so that a replica can send heartbeats
    native_thread     the SDK's threads, which exit before the program may fork

This package never interprets commands.
"""
