"""RaftKV beside etcd, Redis and PySyncObj on one machine, with the same work.

    python -m bench.compare [--rounds 3] [--seconds 5] [--connections 1,64,256] [--systems raftkv,etcd,…]
                            [--workloads put-get,txn,scan] [--txn-cells 1/0,64/10,…] [--scan-clients 1,64]
                            [-o FILE.json] [--chart FILE.png]
    python -m bench.compare --workloads clients [--installed VENV] [--before VENV]
    python -m bench.compare --from FILE.json [--chart FILE.png]      # the tables of an earlier run again

The default workload is `put-get`. `RAFTKV_TEST_COMPILED=FOLDER` takes RaftKV's daemons and its load process from the
package in that folder; otherwise they run the package that this program imports.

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

The workloads `txn` and `scan` compare RaftKV (three controllers, three coordinators, two groups of three replicas) with
three members of etcd, each loaded by one process through its own client library, with a connection per client. They
need Debian's golang-go and golang-etcd-server-dev. Any error or unknown outcome ends the comparison, except that
`raftkv bench` does not report those of its warm-up. CPU seconds per 1,000 are milliseconds per commit or request.

* `txn` is `raftkv bench --scenario txn`: read and write one key, read and write another, commit. etcd runs it as
  serializable STM. In the cell 64/10, 64 clients take 10 % of their transactions' keys from four common keys per group,
  the rest from their own. Latency is from the first attempt to the commit.
* `scan` is `raftkv bench --scenario ycsb-e`: 95 % scans of 1 to 100 keys of a Zipfian prefix, 5 % inserts. etcd gets
  linearizable range requests with the same keys, limits and distribution. The figures cover both kinds of request.

What isn't equal in these:

* RaftKV's client is Python on one core; etcd's is Go and may use all cores.
* RaftKV commits across two Raft groups. etcd has one; its "groups" are the even and the odd keys.
* etcd's STM retries immediately, with the values that the failed commit returned. RaftKV uses its SDK's retry policy.
* An etcd scan is one request and a consistent snapshot. RaftKV's client merges pages of ten shards from two groups,
  and each page is a snapshot of its shard only.
* etcd keeps old revisions and is never compacted here. In both, inserts overwrite the keys that earlier loads inserted.

The workload `clients` measures the clients of the installation in `--installed`, which needs redis-py too: the elapsed
time of one-shot commands, which take turns, and the CPU and rates of the blocking SDK. An editable installation starts
more slowly. RaftKV's cluster is that of `txn`, with a second one for TLS; all servers keep running. `--before` adds the
clients of an earlier release, against the same servers. etcdctl is given its leader; `raftkv-kv` has to find its own.

    measurements.py    a sample, the processor time of processes, how long a sync takes
    loads.py           redis-benchmark and h2load: how they are called and what they print
    systems.py         the systems: start, stop, stop for a while, load
    sdk_loads.py       `raftkv bench` and etcd_load.go: transactions and scans
    sdk_systems.py     the clusters for those
    clients.py         the workload `clients`, and its table; client_load.py is its SDK part
    pysyncobj_node.py  a node of PySyncObj that talks to redis-benchmark
    table.py           medians, ratios, bars, as text
    chart.py           the same as a picture
"""
