"""All limits of the wire protocol, each with its reason.

Exceeding a limit causes a typed error, never memory growth. This module must never import anything.
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Final  # mypyc inlines such constants

PROTOCOL_VERSION = 1
"""Sent in every hello; a peer of another version is refused with `BadVersion`."""

KEY_BYTES_MAX: Final = 8 * 1024
VALUE_BYTES_MAX: Final = 1024 * 1024
"""The longest key, and the longest value. The state machine refuses longer ones when it applies an entry. So both
limits must be the same in all replicas, and other limits need a new cluster version
(docs/internals/cluster-versions.md)."""

TXN_BYTES_MAX = 8 * 1024 * 1024
"""The keys and values of one transaction. It is sent in one frame, and each group has its part in one log entry."""

TXN_KEYS_MAX: Final = 10_000
TXN_RANGES_MAX: Final = 1_024
"""The ranges that one transaction has scanned. Each counts once for every shard that it covers."""

FRAME_BYTES_MAX: Final = 16 * 1024 * 1024
"""The body of one frame. The largest transaction takes about half of it."""

HELLO_BYTES_MAX = 64 * 1024
"""The body of a connection's first frame. A stranger can't make us hold more than this."""

ARRAY_LEN_MAX: Final = 65_536
"""The items of one array. That is more than the entries in an AppendEntries, even if all are as small as can be."""

MAP_LEN_MAX: Final = 4_096
"""The items of one map. Only status replies and users' grants have maps."""

NUMBER_MAX: Final = 2**62
"""The greatest term, index, byte count or time. Something can be added to it, and the sum still fits in 64 bits."""

REPLICA_MAX = 2**16 - 1
"""The highest replica ID in a group, which is a daemon's --id."""
STORE_NUMBER_MAX: Final = 2**31 - 1
"""The greatest number that a group gives to a store, by which Raft knows the replica."""
GID_MAX = 2**31 - 1
SHARDS_MAX = 16_384
"""Keys are spread over 16,384 slots, and each shard has at least one slot."""
COORDINATORS_MAX: Final = 16
"""The maximum number of coordinator groups, because every reply to a CONFIG request lists them all."""

MEMBERS_MAX = 256
"""How many replicas a hello may list."""

ID_BYTES: Final = 16
"""The length of the ids of clusters, stores, clients and transactions."""

TIMESTAMP_AHEAD_MS_MAX: Final = 3_600_000
"""How far the timestamp of a write or of a transaction ID may be ahead of cluster time. A correct one never is, but a
leader's estimate of that time may lag. Sessions and outcomes are kept until an hour after their timestamp."""

SNAPSHOT_ID_BYTES_MAX = 64

USERS_MAX = 10_000
USER_TABLE_BYTES_MAX = 8 * 1024 * 1024
"""The number of users, and the bytes of their names, hashes and prefixes. The whole table fits into one log entry."""
USER_NAME_BYTES_MAX = 64
"""As for a certificate's common name (RFC 5280)."""
GRANTS_MAX = 64
GRANT_PREFIX_BYTES_MAX = 1024
"""On how many prefixes a user may have permissions, and the length of each. Every key is compared with all of them."""
CREDENTIALS_MAX = 2
"""A user has an old and a new secret during a rotation."""
SECRET_BYTES_MAX = 1024
CLUSTER_KEYS_MAX = 4

SCAN_PAIRS_MAX = 10_000
SCAN_BYTES_MAX = 4 * 1024 * 1024
"""The keys and values of one page of a scan. A page has at least one pair, even if the request allows fewer bytes."""

SLICE_KEYS_MAX: Final = 512
SLICE_BYTES_MAX: Final = 1024 * 1024
"""The keys and values that one `DeleteSlice` examines. It examines at least one key."""

PINS_MAX = 256
PINNED_BYTES_MAX = 256 * 1024 * 1024
"""How many snapshots may be open at one replica, and the memory that they may retain there."""
PIN_IDLE_S = 60.0
"""A replica drops a snapshot that its client has neither read nor renewed for this long."""
PIN_RENEWAL_S = 5.0

PAGES_SHARDS_MAX = 256
"""Of how many shards one request may ask the first page of a scan. That takes a server a few milliseconds."""

ADVISORY_KEYS_MAX = 1_024
"""For how many of its keys a transaction queues before a retry."""
LOCK_WAIT_S_MAX = 0.4
"""How long a group lets a request wait for locks, all together, before it answers which transaction holds one. A client
waits longer than that for an answer, so it always gets this one, and then asks again."""

WATCH_POLLS_MAX = 10_000
"""How many watchers and lock waiters one daemon serves at a time. A watcher polls each group that may have its keys."""
WATCH_WAIT_MS_MAX = 5_000
WATCH_CONFIRM_S = 0.75
"""How long a poll may wait for changes, and how much longer for its replica's read barrier."""
WATCH_REPLY_BYTES_MAX = 1024 * 1024
"""A poll's reply is full with so many bytes of keys and values. It exceeds them to complete a revision."""
WATCH_INTERIM_CHANGES_MAX = 32
"""How many changes a poll's interim replies may have in total. They also share the bytes of one reply."""
WATCH_LISTED_SHARDS_MAX = 256
"""Of how many shards one poll may request pages."""
WATCH_HISTORY_BYTES_DEFAULT = 32 * 1024 * 1024
WATCH_HISTORY_BYTES_MIN = 4 * 1024
"""The memory in which each replica keeps recent changes for watchers."""

CONFIG_WAIT_MS_MAX = 60_000
"""How long a controller may hold back its answer to a request for the shard map, until there is a new one."""

WRITE_HIGH_WATER_BYTES: Final = 1024 * 1024
WRITE_LOW_WATER_BYTES = 256 * 1024
"""A connection with more unsent bytes than the high mark is congested until it has fewer than the low one."""

CLIENT_HIGH_WATER_BYTES = 64 * 1024
CLIENT_LOW_WATER_BYTES = 16 * 1024
"""The same marks for an accepted connection. They are lower because there may be ten thousand such connections. For
each one the system itself holds some MiB more."""

CLIENTS_HELD_BYTES_MAX = 256 * 1024 * 1024
"""How many bytes of unfinished requests, waiting requests and unread replies all clients of a daemon may hold
together."""

PEER_QUEUE_BYTES_MAX = 32 * 1024 * 1024
"""The unsent bytes of one link between Raft peers. Beyond this the link drops messages, and Raft sends them again. All
entries and snapshot chunks that may be under way to one follower fit in."""

CONNECTIONS_MAX = 10_000
"""How many accepted connections one server may have."""

STRANGERS_MAX = CONNECTIONS_MAX // 4
STRANGERS_HELD_BYTES_MAX = 128 * 1024 * 1024
"""How many connections of a daemon may be in their TLS handshake or not logged in, and the memory that they may hold
together. Beyond either limit, the source host that uses the most loses its oldest such connection."""
STRANGER_FRAMES_MAX = 16
"""How many frames may arrive at once before login. One TLS record holds 1,800 HEALTH requests, which would stall the
event loop."""

CONNECT_TIMEOUT_S = 1.0
"""The time limit for a TCP connection, and for each round trip of the handshake."""
HANDSHAKE_S_MAX = 4 * CONNECT_TIMEOUT_S
DIAL_TIMEOUT_S = 0.25
"""How long a request waits for a connection to one replica if there are others to ask. After that the dial continues in
the background. This is for addresses where nothing answers, not even with a refusal, such as that of a container that
was just stopped. A client that is short of CPU waits longer, because more handshakes would only slow it further."""
HELLO_TIMEOUT_S = 20.0
"""How long a server, and a client's pool, wait for a whole handshake. In a burst of connections it queues at both ends.
The limits on strangers bound what the waiting connections use."""

LOGIN_TIMEOUT_S = 10.0
LOGIN_FAILURES_MAX = 3
"""While authentication is on, a connection that hasn't logged in is closed after this time, or after so many refusals.
Until then it may buffer HELLO_BYTES_MAX."""

CLOSE_TIMEOUT_S = 2.0
"""How long a closing connection may take to send its queued frames, before it is cut off."""

CONFIRM_S = 1.0
"""How long the receipt of a blocking pop outlasts the reply if the client sends nothing. Celery records a popped job
with a separate request, and drops the job if that fails. The price: a failure may repeat a job of this age."""

SMALL_WRITE_BYTES = 16 * 1024
LONG_QUEUE_ELEMENTS = 100
LONG_QUEUE_BYTES = 4 * 1024 * 1024
"""A group that is low on disk space first refuses larger writes of strings, and pushes onto such queues."""

RETAINED_PREFIXES_MAX: Final = 8
RETAINED_PREFIX_BYTES_MAX: Final = 1_024
RETENTION_MS_MIN: Final = 1_000
RETENTION_MS_MAX: Final = 3_650 * 86_400_000
JOURNAL_ENTRY_BYTES_MAX: Final = 32 * 1024 * 1024
"""A leader keeps the retained values that one log entry replaces within this size."""

PEER_UNACKED_TIMEOUT_MS = 3_000
"""A link between Raft peers, or a waiting handshake, is closed when the other host hasn't acknowledged data for so long
(TCP_USER_TIMEOUT). Otherwise TCP may wait for minutes after a partition, before it tries again."""
