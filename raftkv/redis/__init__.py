"""The Redis gateway of a shardkv daemon. It is imported only if `--redis-listen` is given.

A module imports only from those listed below it:

    listener      accepts clients; it is what the daemon sees of the gateway (`daemons/gateway.py`)
    connection    one client's socket: buffers and backpressure
    tunnel        the connection of a client that another node forwards
    pipeline      one client's commands, started and answered in order
    worker/       the process that runs scripts
    admission     the checks that every command passes
    table         the command table
    categories    the ACL categories of its rows
    collection_table  the table's rows for collections
    permissions   compares a command with a user's permissions
    commands/     one function for each command
    gateway       state shared by the sessions of one daemon
    oversized     counts the commands that are refused for their size
    blocking      blocking commands, and the clients that wait in them
    nodes         the other daemons' listeners, for CLUSTER and MOVED
    scripting/    the daemon's side of scripts
    session/      per-client state
    pubsub/       Pub/Sub subscriptions, message delivery between daemons, and keyspace notifications
    execution/    executes commands on keys, on this replica or through the SDK
    wire/         RESP, and the error policy
"""
