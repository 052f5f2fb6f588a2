"""The wire protocol: framing, messages, errors and connections.

Messages:

    frames            length-prefixed msgpack framing
    item_count        bounds the cost of decoding untrusted msgpack
    messages          handshakes, and the frames of requests and replies
    requests/         the body of each request, as a class
    request_codec     encodes and decodes those classes
    fields            the field types and base classes of requests and commands
    parts             a transaction's reads and writes; part_lists builds and encodes them
    raft_codec        encoding of Raft messages
    status            the fields of the status reply
    move_messages     the replies in a shard migration
    member_messages   the kinds of membership changes
    txn_messages      the replies to transaction requests
    inspect_messages  the replies about shard sizes, hot keys, slow requests and clients
    watch_messages    the flags and reply codes of watches
    lock_messages     who holds a named lock
    node_messages     nodes' reports and orders, and what operators see of them
    node_records      the rows of the node table; typed decodes such records
    users             users and permissions
    credentials       secrets, the cluster key, and their part of the handshake
    restores          the progress of a restore
    losses            groups and shards that were declared lost
    errors            the error hierarchy, with wire codes and retry policies
    error_details     client-side context attached to an error
    error_texts       the error texts that daemons match in each other's replies
    signal_errors     recognizes exceptions that signal handlers raise
    limits            all protocol limits, each with its reason
    timeouts          the deadlines that follow the election timeout
    levels            the cluster versions that this release supports

Connections:

    transport/        asyncio connections between clients and daemons, and between replicas
    addresses         HOST:PORT parsing
    local_paths       refuses HOST:/PATH where a local path is written
    tls               TLS contexts; tls_policy configures them, and pem_files reads the TLS files, which may be pipes
    reloading         follows the files of the cluster key and of TLS; tls_reloading builds the new contexts
    bare_tls          the TLS client of one-shot commands, which doesn't import `ssl`
    certificates      certificate expiry dates
    unpatched         threads, locks and `poll` that gevent and eventlet haven't replaced
    long_work         lets blocking work report progress, so that a replica can send heartbeats
    cpus              counts the CPUs that a process may use
    native_thread     the SDK's threads, which exit before the program may fork

This package never interprets commands.
"""
