"""RaftKV beside etcd, Redis and PySyncObj on one machine, with the same work.

    python -m bench.compare [--rounds 3] [--seconds 5] [--connections 1,64,256] [--systems raftkv,etcd,…]
                            [-o FILE.json] [--chart FILE.png]
    python -m bench.compare --from FILE.json [--chart FILE.png]      # the tables of an earlier run again

Starts one group of three RaftKV replicas (with three controllers), three members of etcd, one Redis with `appendfsync
always`, and three nodes of PySyncObj whose journal is synced; all on loopback, their data in one temporary folder. Then
come rounds of durable puts and linearizable gets at each number of connections; in each cell of a round the systems
take turns, in an order that alternates from round to round, and while one is loaded the others are stopped (SIGSTOP).

Printed are medians of the rounds, and ratios: each is taken within a round, so that a slow minute of the machine
touches both its sides; the median of the rounds is compared with the bar. "Rounds differ" says that the bar lies within
their spread: take more of them.

It needs `pip install -e '.[compare]'` and the packages etcd-server, etcd-client, redis-server, redis-tools and
nghttp2-client of Debian, whose services must be stopped. An error ends the comparison: redis-benchmark stops at an
error reply, the servers' own counters must agree with the load, and keys are read afterwards. CPU is that of all
server processes, RaftKV's controllers included.

What isn't equal:

* Protocols. RaftKV, Redis and PySyncObj are loaded by redis-benchmark, etcd by h2load over gRPC, its only interface.
  HTTP/2 costs its server more, and h2load takes more of the same processors than redis-benchmark does.
* The front door. RaftKV is loaded through its Redis gateway, at the group's leader, so nothing is forwarded.
* Keys. redis-benchmark picks among `--keys`, an h2load has one key; `--etcd-keys 4` has four of them.
* Redis has one node: no majority to ask, and its reads are linearizable for nothing.
* `redis-wait` is a second Redis with one replica, both syncing. Its puts are `SET` and `WAIT 1` in one packet, sent by
  `set_and_wait.c`. `WAIT` promises that the replica has the write, not that it has synced it.
* PySyncObj has no server and never syncs its journal. Ours syncs it before each message that tells others of new
  entries, and reads through the log, since there is no other linearizable read. It sends entries ten times a second;
  `--unbatched` sends each at once, which helps one connection and harms many.
* Three replicas and the load share one machine, which favours whoever needs the least CPU.

    measurements.py    a sample, the processor time of processes, how long a sync takes
    loads.py           redis-benchmark and h2load: how they are called and what they print
    systems.py         the systems: start, stop, stop for a while, load
    pysyncobj_node.py  a node of PySyncObj that talks to redis-benchmark
    table.py           medians, ratios, bars, as text
    chart.py           the same as a picture
"""
