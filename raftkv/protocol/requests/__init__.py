"""The bodies of requests. Each is declared once, as a class whose tag is its operation number, if it has one.

    base           `Request`
    commands       WRITE, TXN, CONTROL and RESTORE, which carry a log command
    reads          READ
    watches        WATCH: watches, and waits for named locks and collections
    coordinators   COORDINATE: transactions and snapshots that span groups
    pins           PIN: a group's part of a snapshot
    migration      SHARD: from a migration's destination to its source
    cluster        CONFIG, STATUS, HEALTH, TRANSFER, LEVEL, DRAIN, MEMBERS and USERS
    backups        BACKUP
    inspection     INSPECT: operators' questions to one daemon
    nodes          NODES
    gateway        GATEWAY: between Redis gateways

A body is the array of the class's fields, in order, with the operation number in front unless `op_at` says otherwise.
The bodies of WRITE, READ, TXN and PIN begin with one more item, the number of the sender's configuration. The body of
a RELAY is another request's verb and body. `protocol/request_codec.py` implements this.

Earlier releases must understand what this one sends. A class with `forbid_unknown_fields=False` ignores appended
items, so it may gain fields. A client imports only the modules that it uses. mypyc must not compile this package.
"""
