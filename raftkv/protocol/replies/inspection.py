"""The replies to operators' questions (`requests/inspection.py`).

Replies are maps, to which later releases may add fields. They never contain values, and a key is nil unless the user
may read it. This module must never do I/O.
"""

from __future__ import annotations

from typing import Final, TypedDict

SAMPLE_MS_MAX: Final = 60_000
HOT_KEYS_MAX: Final = 100
"""A `HotReply` has this many keys with the most reads, as many with the most writes, and with the most conflicts."""
CLIENTS_MAX: Final = 1_000
"""A `ClientsReply` lists this many connections: those with the most requests."""
LARGEST_KEYS: Final = 10
"""How many of a shard's largest keys a reply lists."""


class RoomReply(TypedDict):
    """The replica's free disk space, and how much of it migrations must leave."""

    free_bytes: int
    reserve_bytes: int


class SizeReply(TypedDict):
    """The totals of the scan so far. `tag` and `largest` are filled only when it is `done`.

    Bytes are uncompressed keys and values, including the pages of collections.
    """

    done: bool
    keys: int
    size_bytes: int
    tag: tuple[bytes | None, int, int, bool] | None  # the largest hash tag: (name, keys, bytes, are these exact)
    largest: list[tuple[bytes | None, int]]  # (key, bytes), descending


class HotKey(TypedDict):
    """The requests that one replica has counted for a key. The counts are lower bounds."""

    key: bytes | None
    shard: int
    reads: int
    writes: int
    conflicts: int


class HotReply(TypedDict):
    """One replica's sample. No request is in the samples of two replicas. `reads` and so on count all keys.

    `leads` says that the replica was the leader at the end. Only a leader counts the commands in the log.
    """

    leads: bool
    keys: list[HotKey]
    reads: int
    writes: int
    conflicts: int


class SlowRequest(TypedDict):
    """A request that took `total_us` in this daemon, which is the sum of the next five times.

    `key` is its first key, if it `has_key`. `error` is the name of the error in its reply, if any. `read_us` is
    the part of `disk_us` that was spent on reads.
    """

    age_ms: int
    request: str
    has_key: bool
    key: bytes | None
    address: str
    user: str
    error: str | None
    total_us: int
    queue_us: int
    lock_us: int
    disk_us: int
    replication_us: int
    other_us: int
    read_us: int


class SlowReply(TypedDict):
    """The latest slow requests, newest first. `syncs` has (age, duration) in ms of the latest slow log writes."""

    replica: int
    threshold_us: int
    requests: list[SlowRequest]
    syncs: list[tuple[int, int]]


class ConnectedClient(TypedDict):
    """One connection. `protocol` is "native" or "redis"; a Redis client's `release` is its library, if it has said."""

    address: str
    user: str
    protocol: str
    release: str
    name: str
    age_ms: int
    idle_ms: int
    requests: int


class ClientsReply(TypedDict):
    """The connections of clients, except that of the request. `count` includes those beyond CLIENTS_MAX."""

    replica: int
    count: int
    clients: list[ConnectedClient]


class Event(TypedDict):
    """Something that happened in the cluster. Replicas of one group that report the same event give it the same `id`.

    `kind` is election, member, migration, transaction, repair or disk. `text` is a sentence without keys. Only admins
    get a `txid`. `key` is one of the transaction's keys, if it `has_key`.
    """

    id: str
    age_ms: int
    kind: str
    text: str
    txid: bytes
    has_key: bool
    key: bytes | None


class EventsReply(TypedDict):
    events: list[Event]
