"""The wire protocol: frames, messages, errors, connections.

What is sent:

    frames            bytes to arrays, and back
    messages          hellos, requests, replies
    raft_codec        Raft's messages
    move_messages     what groups ask each other when a shard moves
    member_messages   how an operator changes a group's members
    txn_messages      what a transaction asks of groups and coordinators
    backup_messages   how a backup halts the groups, and reads their copies
    restores          how far the restore of a backup is
    losses            what was given up with groups that are lost for ever
    errors            the tree of all errors, with their codes and whether to try again
    error_details     what a client knows of a request beside the error's text
    limits            every bound, each with its reason
    levels            the levels that this release knows

Connections:

    connection        frames over a transport, for both ends
    channel           the client's end: dials, says hello, has many requests in flight
    peer_link         the link that one replica dials to another
    addresses, lookup, happy_eyeballs
                      from HOST:PORT to whichever address of the host answers
    tls, tls_layer    contexts made of three files; TLS between a transport and a connection
    certificates      when a certificate expires
    descriptors, holdings
                      what clients may use up of a daemon: file descriptors, memory

Nothing here knows what a command means.
"""
