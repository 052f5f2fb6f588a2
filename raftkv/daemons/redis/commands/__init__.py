"""One function for each command. `Kind` in `execution/command.py` says which arguments it gets.

strings       GET, SET, INCR; ranges, floats, lcs and dumps have the rarer string commands
expiry        EXPIRE, TTL, and the expiry options
keys          RENAME, COPY, MOVE, OBJECT
scans         SCAN, KEYS, DBSIZE, RANDOMKEY, FLUSHDB
transactions  MULTI, EXEC, WATCH
scripts       EVAL, SCRIPT
pubsub        SUBSCRIBE, PUBLISH, PUBSUB
connection    PING, HELLO, SELECT
clients       CLIENT
server        INFO, CONFIG, CLUSTER
"""
