"""Command handlers, one function for each command. `Kind` in `execution/command.py` defines a handler's arguments.

strings       GET, SET, INCR; ranges, bitfields, lcs and dumps have the less common string commands
collections/  hashes, lists, sets, sorted sets and streams
expiry        EXPIRE, TTL, and the expiry options
keys          RENAME, COPY, MOVE, OBJECT
memory        MEMORY USAGE
scans         SCAN, KEYS, DBSIZE, RANDOMKEY, FLUSHDB
transactions  MULTI, EXEC, WATCH
scripts       EVAL, SCRIPT
pubsub        SUBSCRIBE, PUBLISH, PUBSUB
connection    PING, HELLO, AUTH, SELECT
clients       CLIENT
slowlog       SLOWLOG
server        INFO, CONFIG, CLUSTER, ROLE, WAIT
"""
