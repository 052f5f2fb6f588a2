"""Compare RaftKV with etcd, Redis and PySyncObj on one machine, under the same workloads.

    python -m bench.compare [--rounds 3] [--seconds 5] [--connections 1,64,256] [--systems raftkv,etcd,…]
                            [--workloads put-get,txn,local-txn,scan] [--txn-cells 1/0,64/10,…] [--scan-clients 1,64]
                            [-o FILE.json] [--chart FILE.png]
    python -m bench.compare --workloads native [--native-clients 64] [--keys 10000] [--value-bytes 100] [--secure]
                            [--shared]
    python -m bench.compare --workloads summary                      # the main cells of native, txn and watch
    python -m bench.compare --workloads watch,lock,idle [--watch-cells 1/1,1000/1] [--contenders 8]
                            [--idle-cells 1000/1,1000/1000]
    python -m bench.compare --workloads clients [--installed VENV] [--before VENV]
    python -m bench.compare --from FILE.json [--chart FILE.png]      # print the tables of an earlier run

The default workload is `put-get`. With `RAFTKV_TEST_COMPILED=FOLDER`, RaftKV's daemons and its load process run the
package in that folder; otherwise they run the package that this program imports.

It starts one group of three RaftKV replicas (with three controllers), three etcd members, one Redis with `appendfsync
always`, and three PySyncObj nodes with a synced journal, all on loopback with their data in one temporary folder. Each
round runs durable puts and linearizable gets at each connection count. The systems run one after another, in an order
that alternates between rounds. While one system is under load, the others are paused (SIGSTOP).

It prints medians over the rounds, and ratios. Each ratio is computed within a round, so that a temporary slowdown of
the machine affects both sides, and the median ratio is compared with the target. "Rounds differ" means that the target
lies within the spread of the rounds: run more rounds.

It requires `pip install -e '.[compare]'` and the Debian packages etcd-server, etcd-client, redis-server, redis-tools
and nghttp2-client, with their services stopped. The baseline is etcd 3.5, as in Debian 13; on Debian 12, unpack that
release's etcd-server with `dpkg -x`, and put its `etcd` first on PATH. Any error aborts the comparison:
redis-benchmark stops at an error reply, the servers' own counters must match the load, and keys are read back
afterwards. CPU figures cover all server processes, including RaftKV's controllers.

Differences between the setups:

* Protocols. redis-benchmark drives RaftKV, Redis and PySyncObj; h2load drives etcd over gRPC, its only interface.
  HTTP/2 costs the server more, and h2load uses more of the shared CPUs than redis-benchmark does.
* Entry point. RaftKV receives the load on the Redis gateway of the group's leader, so nothing is forwarded.
* Keys. redis-benchmark picks among `--keys` keys. Each h2load process uses one key; `--etcd-keys 4` runs four.
* Redis has one node, so it needs no quorum, and its reads are linearizable at no cost.
* `redis-wait` is a second Redis with one replica, both syncing. Its puts are `SET` and `WAIT 1` in one packet, sent by
  `set_and_wait.c`. `WAIT` guarantees that the replica has received the write, not that it has synced it.
* PySyncObj has no server and never syncs its journal. Our wrapper syncs it before each message that announces new
  entries, and reads through the log, since there is no other linearizable read. It sends entries ten times a second;
  `--unbatched` sends each immediately, which is faster with one connection and slower with many.
* Three replicas and the load generator share one machine, which favours the system that uses the least CPU.

The workload `native` (`native-put`, then `native-get`) compares one group of three RaftKV replicas (with three
controllers) with three etcd members. One process drives each at its leader: `raftkv bench --scenario put` or `get` with
the asyncio SDK, or `etcd_load.go` with etcd's Go client. Each client has its own connection and one request in flight.
Both systems get the same keys, with incompressible values. These are stored and counted once, and the first round
starts when the servers are idle. Requests choose among them uniformly, with a new seed in each load.

* `--secure`: clients verify the server's certificate, and log in with the password of a user that may read and write
  only the benchmark's prefix. Peers use mutual TLS. etcd issues simple tokens, which need no signature check.
* `--shared`: the clients are tasks or goroutines that share one client object, and so one connection.
* `--workloads summary` runs `native` at 64 clients in four setups: the default, secure, with 16,000-byte values, and
  with 2,000,000 values of 1,000 bytes (2 GB). It adds the `txn` cells 1/0, 64/0 and 64/10, and the `watch` cell
  1000/1000. Each of the six replicas of the largest setup stores the 2 GB.

Differences in this workload:

* RaftKV's client is Python on one core; etcd's is Go and may use all cores.
* With TLS, etcd has a separate port for HTTP (`--listen-client-http-urls`), which makes its gRPC server faster.
* 2 GB exceed RaftKV's block cache, but not the page cache of a machine with enough memory, so gets don't wait for the
  disk. etcd maps its file into memory, and keeps an index of all keys there.
* etcd keeps old revisions and is never compacted here; its quota is raised to 8 GiB. RaftKV compacts its tables in the
  background. A short run may end before the compactions that its puts cause, which then slow down the next load.

The workloads `txn` and `scan` compare RaftKV (three controllers, three coordinators, two groups of three replicas) with
three etcd members. One process drives each system through its own client library, with a connection per client. Like
`native`, they require Debian's golang-go and golang-etcd-server-dev. Any error or unknown outcome aborts the
comparison, except during the warm-up of `raftkv bench`. CPU seconds per 1,000 are milliseconds per commit or request.

* `txn` is `raftkv bench --scenario txn`: read and write one key, read and write another, commit. etcd runs it as
  serializable STM. In the cell 64/10, 64 clients take 10 % of their transactions' keys from four shared keys per group,
  and the rest from their private keys. Latency runs from the first attempt to the commit.
* `local-txn` is the same with both keys in one of RaftKV's groups, in the cells without conflicts.
* `scan` is `raftkv bench --scenario ycsb-e`: 95 % scans of 1 to 100 keys of a Zipfian prefix, 5 % inserts. etcd gets
  linearizable range requests with the same keys, limits and distribution. The figures cover both kinds of request.

Differences in the workloads with transactions and scans:

* RaftKV's client is Python on one core; etcd's is Go and may use all cores.
* In `txn`, RaftKV commits across two Raft groups. etcd has one; its "groups" are the even and the odd keys.
* etcd's STM retries immediately, with the values that the failed commit returned. RaftKV uses its SDK's retry policy.
* An etcd scan is one request and a consistent snapshot. RaftKV's client merges the pages of two groups, with five
  shards each, and a page is a snapshot of its group only.
* etcd keeps old revisions and is never compacted here. In both, inserts overwrite the keys that earlier loads inserted.

The workloads `watch`, `lock` and `idle` compare one group of three RaftKV replicas (with three controllers) with three
etcd members. Both sync their logs. RaftKV's clients use the asyncio SDK with uvloop; etcd's use its Go client. Each
client has its own connection to the leader. CPU is in percent of one core. The first second is not measured.

* `watch`: one process sends 1,000 puts of 100 bytes per second through one client, in an open loop. Another process has
  the watchers; in the cell 1000/1, 1,000 watchers share one client. Watchers and puts are spread evenly over 100
  prefixes, or one prefix per watcher if there are fewer. The delay of each event counts from the sending of its put,
  and also from the acknowledgement (0 if the event precedes it). The writer's lag is how late it sent its puts. A
  missing or repeated event aborts the comparison, except for gaps of a watcher that was reset; resets are counted.
* `lock`: each contender has its own client, all in one process, and releases the lock as soon as it has it. Only an
  acquisition by another contender than the last holder is a handover. Its delay counts from the start of the release.
  The wait counts from a contender's request. The smallest share of the acquisitions reveals starvation.
* `idle`: the servers' CPU without clients for `--seconds`, then with watchers for twice as long. Afterwards, each
  watcher must receive a put.

Differences in these three workloads:

* A Python process uses one core; a Go process may use all. If RaftKV's watchers saturate theirs, they add to the delay.
* RaftKV's server CPU includes the controllers, so the cost of idle watchers is an upper bound for one group.
* etcd pushes events over one stream per client. RaftKV's watchers poll, and confirm every two seconds that their
  replica is up to date. etcd's idle watchers exchange no messages.
* etcd's `concurrency.Mutex` uses one lease per contender, granted in advance. RaftKV sets a TTL with each acquisition.
* etcd keeps its whole history on disk, so it never resets a watcher. RaftKV keeps recent changes in memory.

The workload `clients` measures the clients installed in `--installed`, which must also have redis-py: the elapsed time
of one-shot commands, run alternately, and the CPU time and throughput of the blocking SDK. An editable installation
starts more slowly. It uses the cluster of `txn` and a second one for TLS; no server is paused. `--before` adds the
clients of an earlier release, against the same servers. etcdctl is given the leader; `raftkv-kv` must discover it.

    measurements.py    samples, process CPU time, fsync latency
    loads.py           runs redis-benchmark and h2load, and parses their output
    systems.py         starts, stops, pauses and loads each system
    sdk_loads.py       `raftkv bench` and etcd_load.go: native puts and gets, transactions and scans
    native_systems.py  the clusters for native puts and gets, with their keys, certificates and users
    sdk_systems.py     the clusters for transactions and scans, and for watches and locks
    watch_loads.py     the workloads `watch`, `lock` and `idle`; runs watch_client.py or etcd_watch_client.go
    watch_figures.py   verifies what these clients have recorded, and computes delays and handovers
    clients.py         the workload `clients`, and its table; client_load.py is its SDK part
    pysyncobj_node.py  a PySyncObj node with a RESP interface for redis-benchmark
    table.py           medians, ratios and targets, as text
    chart.py           the same results as a chart
"""
