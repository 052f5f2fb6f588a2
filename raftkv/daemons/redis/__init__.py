"""The Redis gateway of a shardkv: `--redis-listen`. It is imported only if that option is given.

A module imports only from those listed below it:

    listener      accepts clients
    connection    one client's socket: buffers and backpressure
    pipeline      one client's commands, started and answered in order
    worker/       the process that runs scripts
    admission     the checks that every command passes
    table         one row for each command
    commands/     one function for each command
    gateway       what the sessions of one node share
    nodes         the other nodes' listeners, for CLUSTER and MOVED
    scripting/    the daemon's side of scripts
    session/      a client's state
    pubsub/       subscriptions, and the delivery of messages between nodes
    execution/    executes commands on keys: on this replica, or through the SDK
    wire/         RESP, and the error policy
"""
