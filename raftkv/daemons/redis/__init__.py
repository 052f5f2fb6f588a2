"""The Redis gateway of a shardkv: `--redis-listen`.

Connections:

    listener      accepts connections; owns what they share
    connection    one client's socket: its commands in order, their replies, and bounds on both
    reads         carries out the reads that came together
    writes        carries out the writes that came together
    routing       which commands belong to another node, and how they get there
    multi         MULTI, EXEC and WATCH: transactions
    parser        requests out of bytes
    replies       replies and errors into bytes

What commands on keys do, as functions of a view:

    table         every command: arity, flags, where its keys are, how it is carried out; subcommands has the rest
    view          some keys as a command reads them, and what it writes over them
    strings       GET, SET, INCR and the like; ranges, floats, lcs and dumps have the rarer ones
    expiry        the expiry of keys: options and commands
    keyspace      RENAME, COPY, MOVE, OBJECT
    databases     the prefixes of databases

How they reach the store:

    direct        on this replica, where it leads the group
    forward       through the SDK, wherever the keys are; remote fills and stores its views
    lanes         read-modify-write commands on one key: all that wait make one write
    scanning      SCAN, KEYS, DBSIZE, FLUSHDB; globs has the patterns
    scripts       EVAL as a transaction, in a worker process; lua is the language as Redis has it

Messages:

    pubsub        their commands
    subscriptions who listens at this node
    bus           carries them to the other nodes; senders takes them there, and notices what is missing

The rest:

    control       the commands that aren't about keys, such as PING
    clients       CLIENT; pauses holds commands back for it
    info          INFO and CONFIG; census counts keys for it
    nodes         where the other nodes' Redis listeners are: CLUSTER and MOVED

Imported only where a Redis listener is asked for.
"""
