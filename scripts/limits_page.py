"""Generates the list of all user-visible limits: `python scripts/limits_page.py > docs/reference/limits.md`.

A test fails if the page is out of date, or if it quotes an error message that does not occur in the source.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator
from typing import NamedTuple

_HEAD = """\
# Limits

This page lists every limit of RaftKV, the delays that [large requests](#large-requests) cause, and the
[known defects](#known-defects). To find the limit behind an error, search for a part of its message:

```sh
raftkv manual --search 'the value is larger than'
```

The last column of each table quotes the error that a client gets when it exceeds the limit. An error marked *busy* is
transient, and clients retry the request until their timeout. Where the column says *no error*, it describes what
happens instead.

Don't edit this page: `python scripts/limits_page.py > docs/reference/limits.md` generates it.
"""

_TAIL = """\
## Large requests

A request within these limits never causes an election. However, a group applies each request atomically, so its other
clients have to wait while it applies a large one, **for up to 3.6 s** in the measurements below. If latency matters,
keep each request to a few thousand keys or elements.

| request at its limit | longest delay for other clients |
|---|---|
| transaction of 10,000 keys that are spread over 16,384 shards | 3.6 s |
| ZADD of 60,000 members in a transaction across groups | 1.7 s |
| SADD of 100,000 members, or ZADD of 65,000 | 1.2 s |
| HSET of 60,000 fields, and COPY of that hash | 0.6 s |
| MULTI of 10,000 commands on as many collections, or of 16 MiB | 0.4 s |
| transaction of 10,000 keys and 8 MiB | 0.4 s |
| protocol message of 16 MiB and a million items | 0.4 s |
| filling the user table to 8 MiB | 0.4 s |
| locking 10,000 keys | 0.3 s |
| Redis command with 131,072 arguments, with a size of 32 MiB, or with a reply of 64 MiB | 0.3 s |
| pushing, popping or publishing 8 MiB | 0.3 s |
| Lua script of 1 MiB that reads 64 MiB | 0.3 s |
| KEYS | 0.3 s |
| PSUBSCRIBE of 1,000 patterns of 8 KiB | 0.1 s |
| transaction with 1,024 scanned ranges | 0.1 s |
| WATCH of 1,000 keys | 0.1 s |
| deleting 2,000 values of 1 MiB, or checking that they exist | 0.1 s |
| one key and value of the maximum size | 0.1 s |

Each figure is the maximum of up to three runs of `python -m bench.limits`, with compiled daemons and three replicas per
group, all on two cores of a 2 GHz Xeon. Uncompiled daemons take two to three times as long, and the delays of
concurrent requests add up.

Two kinds of request can need a longer timeout:

- A Redis command must read the values of its keys within `--redis-timeout`. This also applies to DEL and EXISTS. The
  default of 4 s is enough for a few gigabytes.
- A transaction across groups stores the list of all its shards in each of those shards. If it touches 10,000 shards,
  this stalls the groups for seconds, and on busy machines the client needs a `--timeout` of a minute. To touch fewer
  shards, give related keys the same hash tag.
"""

_KNOWN_DEFECTS = """\
## Known defects

- **Declaring a group lost can abort a committed transaction.** If no disk of the group survives,
  [`raftkv-ctl leave GID --lost`](../operating/groups.md#lost-groups) may abort a cross-group transaction whose client
  was told that it had committed, because [the groups' votes](../decisions/0021-votes-are-the-commit.md) are the only
  durable record of a commit. The command lists the transactions at risk before you confirm.
- **Lost controllers can't be rebuilt in place**, because the groups' migrations and fences depend on the controllers'
  history of shard maps. No data is lost, but you have to
  [move it to a new cluster](../operating/recovery.md#the-controllers).
- **A large backlog can stop the scheduler of RQ or huey.** These libraries move the backlog in one atomic command,
  which exceeds a limit that keeps a request from causing an election. No scheduled job runs until you
  [shrink the backlog](../using/collections.md#backlogs). An alert reports the refused commands.
- **Reading a range with millions of deleted keys blocks a daemon** while it skips them. This happens on every such read
  until compaction has removed the [deleted keys](../using/python.md#large-deletions).
- **One unreachable daemon disconnects all Pub/Sub subscribers**, because they
  [may have missed a message](../using/redis.md#pubsub), and Redis' protocol has no other way to report a gap. They
  are disconnected again when that daemon returns.
- **A very large replica does extra disk work.** Once its storage engine has grown to thousands of table files, it
  [rewrites their list](../decisions/0038-engine-assumptions.md), the MANIFEST, at every flush, because the RocksDB
  in rocksdict can't raise that file's size limit while it is open. A restart ends this.
"""

NO_ERROR = "*no error:* "


class Limit(NamedTuple):
    """One limit: what is counted, and a part of the error that there is beyond it (`refusal`).

    `constant` names the constant that has the number, with its module. A `refusal` that starts with `NO_ERROR`
    describes what happens instead of an error.
    """

    constant: str
    what: str
    refusal: str


_DATA = (
    Limit("protocol.limits.KEY_BYTES_MAX", "key size", "the key is larger than"),
    Limit(
        "protocol.limits.VALUE_BYTES_MAX", "size of a value, or of a collection's element", "the value is larger than"
    ),
    Limit(
        "machines.counters.COUNTER_MAX",
        "counter value (`Incr`), a signed 64-bit integer",
        "the sum would overflow 64 bits",
    ),
    Limit("protocol.limits.SHARDS_MAX", "shards per cluster; fixed when the cluster is created", "--shards"),
    Limit("machines.controller.machine.GROUPS_MAX", "groups that serve shards", "the cluster can't have more than"),
    Limit("protocol.limits.COORDINATORS_MAX", "coordinator groups", "the cluster can't have more than"),
)
_TRANSACTIONS = (
    Limit(
        "protocol.limits.TXN_KEYS_MAX",
        "keys per transaction; a key that is both read and written counts once",
        "the number of the transaction's keys is larger than",
    ),
    Limit(
        "protocol.limits.TXN_BYTES_MAX",
        "total size of a transaction: the keys that it reads, the keys and values that it writes, and the prefix and "
        "bounds of each scanned range, which count once for each shard",
        "the transaction is larger than",
    ),
    Limit(
        "protocol.limits.TXN_RANGES_MAX",
        "scanned ranges per transaction. A scan counts once for each shard of the cluster, or just once if its prefix "
        "has a hash tag. A range that lies within another doesn't count",
        "the number of the transaction's ranges is larger than",
    ),
    Limit(
        "client.txn.scanned.VALUE_BYTES_MAX",
        "stored values that one scan in a transaction returns",
        "the result of a scan in a transaction is larger than",
    ),
    Limit(
        "protocol.limits.TIMESTAMP_AHEAD_MS_MAX",
        "milliseconds by which the timestamp of a write or a transaction ID may be ahead of cluster time",
        "is in the future: cluster time at",
    ),
    Limit("protocol.limits.PINS_MAX", "open snapshots per group", "*busy:* too many snapshots are open"),
    Limit(
        "protocol.limits.PINNED_BYTES_MAX",
        "memory that open snapshots retain at a replica",
        "*busy:* too many snapshots are open",
    ),
    Limit(
        "machines.shardkv.transactions.locks.LOCKS_MAX",
        "explicitly locked keys per group",
        "*busy:* the group's limit of",
    ),
    Limit(
        "protocol.limits.ADVISORY_KEYS_MAX",
        "keys that a transaction queues for (with advisory locks) before it retries after a conflict",
        f"{NO_ERROR}the transaction proceeds without queueing for its other keys",
    ),
    Limit(
        "daemons.shardkv.transactions.advisory_locks.KEYS_MAX",
        "total entries in a group's advisory-lock queues",
        f"{NO_ERROR}further transactions proceed without queueing",
    ),
    Limit(
        "daemons.shardkv.transactions.advisory_locks.HOLD_S_MAX",
        "seconds for which a transaction holds an advisory lock",
        f"{NO_ERROR}the next transaction in the queue proceeds, and the two may conflict",
    ),
    Limit(
        "daemons.coordinator.open_transactions.OPEN_MAX",
        "cross-group transactions in progress",
        "*busy:* too many transactions are in progress",
    ),
    Limit(
        "daemons.coordinator.two_phase_commit.WAITING_MAX",
        "additional cross-group transactions that wait for an unavailable group; they may use half of the size in the "
        "next row",
        "*busy:* is unavailable, and too many transactions are waiting for it",
    ),
    Limit(
        "daemons.coordinator.open_transactions.OPEN_BYTES_MAX",
        "total size of the keys and values of cross-group transactions in progress",
        "*busy:* too many transactions are in progress",
    ),
)
_DAEMON = (
    Limit(
        "protocol.limits.CONNECTIONS_MAX",
        "client connections; native and Redis clients are counted separately",
        "connection limit of",
    ),
    Limit(
        "protocol.limits.STRANGERS_MAX",
        "connections in their TLS handshake or [before login](../operating/security.md#before-login)",
        f"{NO_ERROR}the daemon closes the oldest connection of the host that has the most",
    ),
    Limit(
        "protocol.limits.STRANGERS_HELD_BYTES_MAX",
        "total memory of such connections",
        f"{NO_ERROR}the daemon closes the oldest connection of the host that uses the most memory",
    ),
    Limit(
        "protocol.limits.CLIENTS_HELD_BYTES_MAX",
        "total size of all client buffers (incomplete and queued requests, open MULTIs, unread replies); "
        "the largest consumer is disconnected",
        "client buffer limit exceeded",
    ),
    Limit("protocol.limits.FRAME_BYTES_MAX", "size of a protocol message", "exceeds the limit of"),
    Limit("protocol.item_count.ITEMS_MAX", "msgpack items per request", "a request is limited to"),
    Limit(
        "daemons.replica.writes.PENDING_COMMANDS_MAX",
        "pending writes (commands waiting for the Raft log)",
        "*busy:* too many commands are queued for the log",
    ),
    Limit(
        "daemons.replica.writes.PENDING_BYTES_MAX",
        "total size of pending writes",
        "*busy:* too many commands are queued for the log",
    ),
    Limit(
        "protocol.limits.SLICE_KEYS_MAX",
        "keys that a prefix deletion removes from a shard with one command",
        f"{NO_ERROR}the client sends further commands",
    ),
    Limit(
        "daemons.shardkv.slice_queue.WAITING_MAX",
        "pending commands of prefix deletions",
        "*busy:* too many deletions of prefixes are in progress",
    ),
    Limit("daemons.replica.reads.PENDING_READS_MAX", "pending reads", "*busy:* too many reads are queued"),
    Limit(
        "protocol.limits.WATCH_POLLS_MAX",
        "[watchers](../using/watch.md#limits), clients that wait for a named lock, and keys with blocked Redis clients",
        "*busy:* watchers and lock waiters per daemon is reached",
    ),
    Limit(
        "protocol.limits.WATCH_HISTORY_BYTES_DEFAULT",
        "recent changes kept for watchers; set by `--watch-history-bytes`",
        f"{NO_ERROR}a watcher that is further behind gets a reset",
    ),
    Limit(
        "daemons.shardkv.watches.polls.PARKED_BYTES_MAX",
        "total size of the lists of shards in waiting watchers' requests",
        "*busy:* too many watchers wait for migrating shards",
    ),
    Limit(
        "daemons.replica.prefetch.PARKED_MAX",
        "requests that wait for reads from the disk; one connection may have half of them",
        "*busy:* too many requests are waiting for the disk",
    ),
    Limit(
        "daemons.replica.prefetch.PARKED_BYTES_MAX",
        "total size of these requests",
        "*busy:* too many requests are waiting for the disk",
    ),
)
_REDIS = (
    Limit("redis.wire.parser.ARGUMENTS_MAX", "arguments per command", "invalid multibulk length"),
    Limit("redis.wire.parser.REQUEST_BYTES_MAX", "command size", "the request has more than"),
    Limit(
        "redis.execution.view.REPLY_BYTES_MAX",
        "total size of the values in a reply",
        "the reply would have more than",
    ),
    Limit(
        "redis.execution.remote.LOADED_BYTES_MAX",
        "total size of the values that a command reads when its keys span daemons; EXISTS and DEL also read values",
        "the command would read more than",
    ),
    Limit(
        "machines.collections.pages.WORK_BYTES_MAX",
        "work that a command or transaction does on collections. Each stored page that it uses counts at least 4 KiB, "
        "and each element 256 bytes, so 100,000 elements count about 24 MiB. A read may do eight times as much work",
        "the work on collections",
    ),
    Limit("machines.collections.pages.SENT_BYTES_MAX", "elements that a write removes and returns", "the reply"),
    Limit(
        "protocol.limits.VALUE_BYTES_MAX", "total size of a stream entry's fields", "the stream entry is larger than"
    ),
    Limit("redis.wire.globs.PATTERN_BYTES_MAX", "size of a glob pattern", "the pattern is longer than"),
    Limit(
        "redis.wire.globs.WILD_BYTES_MAX",
        "characters between two `*` in a pattern that contains `?` or `[`",
        "characters between two asterisks",
    ),
    Limit(
        "redis.execution.scanning.KEYS_MAX",
        "keys scanned by KEYS",
        "keys to examine; use SCAN",
    ),
    Limit("redis.execution.scanning.KEYS_BYTES_MAX", "the reply to KEYS", "the matching keys exceed"),
    Limit("redis.session.multi.QUEUED_MAX", "commands in a MULTI", "a MULTI holds at most"),
    Limit("redis.session.multi.QUEUED_ARGUMENTS_MAX", "arguments in a MULTI", "a MULTI holds at most"),
    Limit("redis.session.multi.QUEUED_BYTES_MAX", "total size of a MULTI", "a MULTI holds at most"),
    Limit("redis.session.multi.WATCHED_MAX", "watched keys per connection", "keys can be watched"),
    Limit("redis.scripting.sources.SOURCE_BYTES_MAX", "size of a Lua script", "the script is longer than"),
    Limit(
        "redis.scripting.sources.LOADED_BYTES_MAX",
        "total size of loaded scripts",
        "the loaded scripts would exceed",
    ),
    Limit(
        "redis.scripting.messages.CPU_S_MAX",
        "CPU time per script run, in seconds",
        "it used more than",
    ),
    Limit("redis.scripting.messages.MEMORY_BYTES_MAX", "memory per script run", "it needs more than"),
    Limit("redis.scripting.runner.READ_BYTES_MAX", "data read per script run", "the script reads more than"),
    Limit(
        "redis.scripting.pool.WORKERS_MAX",
        "concurrent scripts per daemon",
        "all script worker processes are in use",
    ),
    Limit(
        "redis.commands.lcs.CELLS_MAX",
        "product of the two string lengths in LCS",
        "the strings are too long for LCS",
    ),
    Limit(
        "redis.commands.pubsub.CHANNEL_BYTES_MAX",
        "size of a Pub/Sub channel name",
        "the channel name is longer than",
    ),
    Limit("redis.commands.pubsub.MESSAGE_BYTES_MAX", "size of a Pub/Sub message", "the message is longer than"),
    Limit(
        "redis.pubsub.subscriptions.PATTERNS_MAX",
        "subscribed Pub/Sub patterns per daemon",
        "the clients of one daemon can subscribe to at most",
    ),
    Limit(
        "redis.pubsub.subscriptions.PATTERNS_COST_MAX",
        "total cost of those patterns. Each part between two `*` costs its length if it contains `?` or `[`, and "
        "otherwise 1 plus an eighth of its length. For example, `news.*` costs 0, `*news*` costs 1, and `*n?ws*` 4",
        "the subscribed patterns of this daemon would cost more than",
    ),
    Limit(
        "redis.connection.UNREAD_BYTES_MAX",
        "unread Pub/Sub messages per subscriber",
        "reads its Pub/Sub messages too slowly",
    ),
)
_USERS = (
    Limit("protocol.limits.USERS_MAX", "users", "the cluster can't have more than"),
    Limit("protocol.limits.USER_NAME_BYTES_MAX", "bytes of a user name in UTF-8", "a user name is limited to"),
    Limit("protocol.limits.CREDENTIALS_MAX", "credentials (secrets or a certificate) per user", "already has"),
    Limit("protocol.limits.GRANTS_MAX", "prefixes with permissions per user", "a user can have permissions on at most"),
    Limit(
        "protocol.limits.GRANT_PREFIX_BYTES_MAX", "size of such a prefix", "the prefix of a permission is limited to"
    ),
    Limit(
        "protocol.limits.USER_TABLE_BYTES_MAX",
        "total size of all user names, credentials and prefixes",
        "the user table is limited to",
    ),
    Limit("protocol.limits.SECRET_BYTES_MAX", "size of a secret that a client presents", "a secret is limited to"),
    Limit("protocol.limits.CLUSTER_KEYS_MAX", "keys in a cluster key file", "keys; expected 1 to"),
    Limit("protocol.limits.LOGIN_TIMEOUT_S", "seconds until a connection must log in", "no login within"),
    Limit(
        "protocol.limits.LOGIN_FAILURES_MAX",
        "refused requests before a connection has logged in, after which the daemon closes it; a Redis client's "
        "handshake doesn't count",
        "the cluster requires a user and a secret",
    ),
)
_NODES = (
    Limit("protocol.node_records.NODES_MAX", "nodes (`raftkv node`) per cluster", "a cluster has at most"),
    Limit("protocol.node_records.SLOTS_MAX", "replicas per node, besides a controller", "a node runs at most"),
    Limit(
        "protocol.node_records.NODE_PORTS",
        "consecutive ports that a node uses, starting at its own; the ranges of two nodes on one host can't overlap",
        "overlap; a node uses",
    ),
    Limit(
        "machines.nodes.operations.REPAIR_AFTER_MS_MAX",
        "repair delay (`raftkv-ctl repair --after TIME`) in milliseconds, which is 30 days",
        "the repair delay must be from",
    ),
    Limit(
        "machines.nodes.table.DECISIONS_MAX",
        "placement decisions that `raftkv-ctl nodes -o json` lists",
        f"{NO_ERROR}older ones are only in the controllers' logs",
    ),
)
_FILES = (
    Limit("cli.files.documents.DOCUMENT_BYTES_MAX", "size of a `.env`, TOML or YAML file", "files are limited to"),
    Limit("cli.files.nested.NESTING_MAX", "levels of nesting in TOML, YAML or a directory", "is nested more than"),
    Limit(
        "cli.files.nested.NODES_MAX",
        "names and values in a TOML or YAML file; an alias counts as everything that it expands to",
        "the document has more than",
    ),
    Limit(
        "cli.files.nested.EXPANDED_BYTES_MAX",
        "total size of the keys and values of a TOML or YAML file",
        "the document expands to more than",
    ),
    Limit(
        "cli.files.directories.LINKED_ENTRIES_MAX",
        "files and subdirectories that are reached through symbolic links to directories",
        "links to directories lead to more than",
    ),
)
_RETENTION = (
    Limit("protocol.limits.RETAINED_PREFIXES_MAX", "retention rules", "the number of retained prefixes is larger than"),
    Limit("protocol.limits.RETAINED_PREFIX_BYTES_MAX", "size of a retained prefix", "a retained prefix is larger than"),
    Limit(
        "protocol.limits.RETENTION_MS_MAX",
        "milliseconds of retention (3,650 days)",
        "the retention time must be between",
    ),
    Limit(
        "protocol.limits.JOURNAL_ENTRY_BYTES_MAX",
        "retained values that one transaction replaces or deletes in one group",
        "the size of the retained values that the transaction replaces",
    ),
)
_FOLLOWER = (
    Limit(
        "backup.continuous.follower.TRAILS_BYTES_MAX",
        "size of all trails, in equal shares for the shards; a change takes 3 bytes more than its key",
        f"{NO_ERROR}the shard's trail is deleted, and the follower begins a new chain",
    ),
    Limit(
        "backup.continuous.follower.TRAIL_BYTES_MIN",
        "size of one shard's trail, if its share would be smaller",
        f"{NO_ERROR}the same",
    ),
)
_HTTP = (
    Limit("http.limits.HEAD_BYTES_MAX", "size of a request's URL and headers", "the URL and headers are limited to"),
    Limit("http.limits.HEADERS_MAX", "headers per request", "the URL and headers are limited to"),
    Limit("http.limits.TXN_BODY_BYTES_MAX", "size of a JSON body", "the body is larger than"),
    Limit("http.limits.BODY_STRINGS_MAX", "names and strings in a JSON body", "the number of names and strings in"),
    Limit(
        "http.limits.TXN_READ_BYTES_MAX",
        "data that a transaction reads; each read also counts 128 bytes",
        "the data that the transaction reads",
    ),
    Limit("http.limits.PAGE_ITEMS_MAX", "`limit` of a page", "invalid parameter"),
    Limit("http.limits.PAGE_BYTES_MAX", "keys and values of a page", f"{NO_ERROR}the page ends after this item"),
    Limit(
        "http.limits.EVENT_BYTES_MAX",
        "changes in one event of a watch, unless they are one transaction's changes in one shard",
        f"{NO_ERROR}further events follow",
    ),
    Limit("http.limits.CONNECTIONS_MAX", "connections", "the gateway has reached its limit of"),
    Limit(
        "http.limits.PIPELINED_MAX",
        "pipelined requests that wait on one connection",
        f"{NO_ERROR}they are not executed, and the connection is closed after the current reply",
    ),
    Limit("http.limits.WATCHERS_MAX", "watchers", "*busy:* the gateway has reached its limit of watchers"),
    Limit(
        "http.limits.LAGGING_STREAMS_MAX",
        "watches and snapshots whose clients have been behind for over a second",
        f"{NO_ERROR}the slowest are disconnected; a watcher can resume",
    ),
    Limit(
        "http.limits.SNAPSHOTS_MAX", "snapshots being sent", "*busy:* the gateway has reached its limit of snapshots"
    ),
    Limit(
        "http.limits.LOGINS_MAX",
        "cached logins; the least recently used idle one is dropped",
        "*busy:* different logins have requests in progress",
    ),
    Limit(
        "http.limits.HELD_BYTES_MAX",
        "total size of request bodies, data read from the cluster, and unsent replies. A request that holds less than "
        "16 KiB is never refused. A JSON body, and the changes that a watch has yet to send, count four times",
        "*busy:* memory for bodies and unsent replies is full",
    ),
    Limit("http.limits.REQUEST_S_MAX", "seconds for a request to arrive", "the request did not arrive within"),
    Limit(
        "http.limits.STALL_S_MAX",
        "seconds in which a client must read about 256 KiB of a waiting reply",
        f"{NO_ERROR}the connection is closed",
    ),
    Limit(
        "http.limits.IDLE_S_DEFAULT",
        "seconds for which a connection is idle; set by `--idle-timeout`",
        f"{NO_ERROR}the connection is closed",
    ),
)
SECTIONS = {
    "Data": _DATA,
    "Transactions": _TRANSACTIONS,
    "Undo": _RETENTION,
    "Continuous backup": _FOLLOWER,
    "Import": _FILES,
    "Users": _USERS,
    "Nodes": _NODES,
    "Per daemon": _DAEMON,
    "Redis clients": _REDIS,
    "Per HTTP gateway": _HTTP,
}


def number(limit: Limit) -> float:
    module, name = limit.constant.rsplit(".", 1)
    value: float = getattr(importlib.import_module(f"raftkv.{module}"), name)
    return value


def page() -> str:
    """Return the text of docs/reference/limits.md."""
    tables = (line for title, limits in SECTIONS.items() for line in _section(title, limits))
    return "\n".join([_HEAD, *tables, _TAIL, _KNOWN_DEFECTS])


def _section(title: str, limits: tuple[Limit, ...]) -> Iterator[str]:
    yield f"## {title}"
    yield ""
    yield "| Maximum | Applies to | Error when exceeded |"
    yield "|---:|---|---|"
    for limit in limits:
        beyond = limit.refusal if limit.refusal.startswith(NO_ERROR) else f"{limit.refusal} …"
        yield f"| {_shown(limit)} | {limit.what} | {beyond} |"
    yield ""


def _shown(limit: Limit) -> str:
    value = number(limit)
    for unit, size in (("MiB", 1 << 20), ("KiB", 1 << 10)):
        if "_BYTES_" in limit.constant and value % size == 0:
            return f"{value // size} {unit}"
    return f"{value:,.0f}" if isinstance(value, float) and value.is_integer() else f"{value:,}"


if __name__ == "__main__":
    sys.stdout.write(page())
