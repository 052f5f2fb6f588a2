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
    replies/          the records in replies
    member_messages   the kinds of membership changes
    node_records      the rows of the node table; group_ids names its groups
    typed             decodes those records and rows
    users             users and permissions
    credentials       secrets, the cluster key, and their part of the handshake
    errors            the error hierarchy, with wire codes and retry policies
    error_details     client-side context attached to an error
    error_texts       the error texts that daemons match in each other's replies
    limits            all protocol limits, each with its reason
    timeouts          the deadlines that follow the election timeout
    cluster_versions  the cluster versions that this release supports

Times that users write:

    durations         the parser for all durations
    timestamps        the parser for all points in time

Connections:

    transport/        asyncio connections between clients and daemons, and between replicas
    addresses         HOST:PORT parsing
    local_paths       refuses HOST:/PATH where a local path is written
    tls               TLS contexts
    security/         the TLS policy, certificates, and reloading their files
    runtime/          threads, signals and processors, as clients and daemons need them

This package never interprets commands.
"""
