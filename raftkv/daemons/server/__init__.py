"""Serves a daemon's incoming connections, from the handshake to the handler of each request.

    service            admits each connection, and passes its messages to the peers or to the dispatcher
    access/            authentication, permissions and the audit log
    dispatch           decodes a client's request, has it checked, and calls its handler
    client_connection  an admitted client's connection, through which handlers answer
    relay              forwards requests to the leader for clients that can't reach it

The handlers belong to the roles and to the daemon.
"""
