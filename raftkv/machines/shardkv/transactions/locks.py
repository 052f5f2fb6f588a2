"""Transaction locks in one shard, and the rows that store them.

There are two kinds:

- A *prepared* transaction locks its write set against all other access, and its read set and the ranges that it has
  scanned against writers, until it is decided.
- An *explicit* lock is requested by a client. It blocks writers and other transactions, but not plain reads. It is
  released when its transaction ends, or `LOCK_MS` of cluster time after the client's last heartbeat.

A *fence* is the term below which a coordinator group can no longer prepare transactions in the shard.

The rows are authoritative and migrate with the shard. `ShardLocks` is built from them (`load_locks`) and tracks every
change. Each explicit lock has a row with its own deadline. From cluster version 1 on, the latest deadline applies to
all of a transaction's locks in the shard, so a heartbeat rewrites one row instead of one for each lock.
"""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Any, Final, NamedTuple, final

import msgpack

from raftkv.machines.key_ranges import KeyRange, RangeSet
from raftkv.machines.rows import (
    FORMAT_OFFSET,
    KIND_FENCE,
    KIND_LOCK,
    KIND_OUTCOME,
    KIND_PREPARED,
    UnknownRowFormat,
    pack_gid,
    pack_u64,
    prefix_end,
    unpack_gid,
    unpack_u64,
)
from raftkv.protocol.frames import encode_body
from raftkv.protocol.parts import Write

if TYPE_CHECKING:
    from raftkv.machines.shardkv.shards import Shard
    from raftkv.storage.engine import Overlay, StorageEngine

LOCK_MS: Final = 6_000
"""How long an explicit lock lasts after the client's last heartbeat, in cluster time."""
LOCKS_MAX: Final = 100_000
"""The limit of a group's explicit locks, from cluster version 1 on: enough for ten of the largest transactions."""

SEALED: Final = 0
"""The term of a vote that its coordinator can no longer withdraw."""

_FORMAT: Final = 0
_VOTES_FORMAT: Final = 1
"""The format of the prepared row and of the outcome of a transaction that commits by votes (`TxnVote`)."""
_RANGES_FORMAT: Final = 2
"""The format of a prepared row that has ranges."""
_OUTCOME: Final = struct.Struct(">BBQQ")
_EXPLICIT = struct.Struct(">B16s16sQ")


class Prepared(NamedTuple):
    """An undecided transaction on which this group has voted yes.

    `coordinator` and `term` are the coordinator group's gid and its leader's term. `since_ms` is the cluster time of
    the vote. `writes` are as in a command's parts. `shards` are all of the transaction's shards if it commits by votes
    (`TxnVote`), and empty if the coordinators' log decides (`TxnPrepare`).
    """

    coordinator: int
    term: int
    since_ms: int
    reads: list[bytes]
    writes: list[Write]
    shards: list[int]
    ranges: tuple[KeyRange, ...] = ()


class Explicit(NamedTuple):
    """An explicit lock: transaction `txid` holds the key until cluster time `deadline_ms`.

    `age` is the transaction's age (see `TxnLock`). The older of two transactions gets the lock.
    """

    txid: bytes
    age: bytes
    deadline_ms: int


class Outcome(NamedTuple):
    """How a transaction ended in a shard, recorded at cluster time `recorded_ms`.

    `revision` is the revision of the transaction's writes; 0 if it was aborted. `by_votes` marks a commit that the
    votes decided: recovery needs this row while any other shard is still prepared.
    """

    committed: bool
    revision: int
    recorded_ms: int
    by_votes: bool = False


class ShardLocks:
    """The locks in one shard. Transactions are identified by their txids.

    - `prepared` has the prepared transactions.
    - `writers` has, for each key, the prepared transaction that writes it; `readers` has those that have read it.
    - `scanned` has the ranges of each prepared transaction that has any.
    - `explicit` has the explicit locks by key; `held` has the keys on which each transaction holds one.
    - `deadlines` has the cluster time until which each transaction holds its explicit locks. It is None at cluster
      version 0, where each lock has its own deadline.
    - `fences` has the term of each fence, by the coordinators' gid.
    - `voted_ms` has the group time of each vote that this process has applied. It is not stored, and only for `status`.
    """

    __slots__ = ("deadlines", "explicit", "fences", "held", "prepared", "readers", "scanned", "voted_ms", "writers")

    def __init__(self, cluster_version: int) -> None:
        self.deadlines: dict[bytes, int] | None = None if cluster_version == 0 else {}
        self.prepared: dict[bytes, Prepared] = {}
        self.writers: dict[bytes, bytes] = {}
        self.readers: dict[bytes, set[bytes]] = {}
        self.scanned: dict[bytes, RangeSet] = {}
        self.explicit: dict[bytes, Explicit] = {}
        self.held: dict[bytes, set[bytes]] = {}
        self.fences: dict[int, int] = {}
        self.voted_ms: dict[bytes, int] = {}

    # ---- conflicts

    @property
    def is_free(self) -> bool:
        """Whether no transaction has a lock in the shard."""
        return not self.prepared and not self.held

    def of_write(self, key: bytes, cluster_time_ms: int, txid: bytes = b"") -> bytes | None:
        """Return a transaction, other than `txid`, whose lock blocks writes to the key; None if there is none."""
        return self.of_prepared(key, txid) or self.of_range(key, txid) or self.of_explicit(key, cluster_time_ms, txid)

    def of_read(self, key: bytes, txid: bytes = b"") -> bytes | None:
        """Return the prepared transaction, other than `txid`, that writes the key; None if there is none.

        Reads of the key must wait for that transaction, because its outcome determines the key's value.
        """
        writer = self.writers.get(key)
        return None if writer == txid else writer

    def of_prepared(self, key: bytes, txid: bytes) -> bytes | None:
        """Return a prepared transaction, other than `txid`, that writes or has read the key; None if there is none."""
        writer = self.of_read(key, txid)
        if writer is None and key in self.readers:
            others = [reader for reader in self.readers[key] if reader != txid]
            return min(others) if others else None
        return writer

    def of_range(self, key: bytes, txid: bytes) -> bytes | None:
        """Return a prepared transaction, other than `txid`, that has scanned a range with the key; None if none has."""
        if not self.scanned:
            return None
        holders = [other for other, ranges in self.scanned.items() if other != txid and ranges.holds(key)]
        return min(holders) if holders else None

    def of_explicit(self, key: bytes, cluster_time_ms: int, txid: bytes) -> bytes | None:
        """Return the transaction, other than `txid`, that has an explicit lock on the key; None if there is none.

        A lock whose deadline is before `cluster_time_ms` doesn't count.
        """
        lock = self.explicit.get(key)
        if lock is None or lock.txid == txid:
            return None
        deadline_ms = lock.deadline_ms if self.deadlines is None else self.deadlines[lock.txid]
        return None if deadline_ms < cluster_time_ms else lock.txid

    def expired_keys(self, cluster_time_ms: int) -> list[bytes]:
        """Return the keys whose explicit locks have expired, because no heartbeat arrived before their deadline.

        The locks of prepared transactions don't expire.
        """
        if self.deadlines is None:
            late = [key for key, lock in self.explicit.items() if lock.deadline_ms < cluster_time_ms]
            return [key for key in late if self.explicit[key].txid not in self.prepared]
        gone = [txid for txid, deadline_ms in self.deadlines.items() if deadline_ms < cluster_time_ms]
        return [key for txid in gone if txid not in self.prepared for key in sorted(self.held[txid])]

    # ---- changes

    def raise_cluster_version(self, cluster_version: int) -> None:
        """Adapt to the cluster version: from version 1 on, all explicit locks of a transaction share one deadline."""
        if cluster_version and self.deadlines is None:
            self.deadlines = {}
            for lock in self.explicit.values():
                self._raise_deadline(lock)

    def prepare(self, txid: bytes, prepared: Prepared) -> None:
        self.prepared[txid] = prepared
        for key, _ in prepared.writes:
            self.writers[key] = txid
        for key in prepared.reads:
            self.readers.setdefault(key, set()).add(txid)
        if prepared.ranges:
            self.scanned[txid] = RangeSet(prepared.ranges)

    def unprepare(self, txid: bytes) -> Prepared | None:
        prepared = self.prepared.pop(txid, None)
        if prepared is not None:
            self.voted_ms.pop(txid, None)
            if prepared.ranges:
                del self.scanned[txid]
            for key, _ in prepared.writes:
                del self.writers[key]
            for key in prepared.reads:
                self.readers[key].discard(txid)
                if not self.readers[key]:
                    del self.readers[key]
        return prepared

    def acquire(self, key: bytes, lock: Explicit) -> None:
        self.release(key)
        self.explicit[key] = lock
        self.held.setdefault(lock.txid, set()).add(key)
        self._raise_deadline(lock)

    def _raise_deadline(self, lock: Explicit) -> None:
        if self.deadlines is not None:
            self.deadlines[lock.txid] = max(lock.deadline_ms, self.deadlines.get(lock.txid, 0))

    def extend(self, txid: bytes, deadline_ms: int) -> list[bytes]:
        """Extend a transaction's explicit locks to cluster time `deadline_ms`.

        Return the keys whose lock rows must be rewritten.
        """
        if self.deadlines is None:
            keys = sorted(self.held[txid])
        else:
            self.deadlines[txid] = deadline_ms
            keys = [min(self.held[txid])]
        for key in keys:
            self.explicit[key] = self.explicit[key]._replace(deadline_ms=deadline_ms)
        return keys

    def release(self, key: bytes) -> None:
        lock = self.explicit.pop(key, None)
        if lock is not None:
            self.held[lock.txid].discard(key)
            if not self.held[lock.txid]:
                del self.held[lock.txid]
                if self.deadlines is not None:
                    del self.deadlines[lock.txid]


def load_locks(view: Overlay | StorageEngine, shard: Shard, cluster_version: int) -> ShardLocks:
    """Return the locks of a shard, read from its rows."""
    locks = ShardLocks(cluster_version)
    for txid, row in _rows(view, shard, KIND_PREPARED):
        locks.prepare(txid, unpack_prepared(row))
    for key, row in _rows(view, shard, KIND_LOCK):
        locks.acquire(key, unpack_explicit(row))
    for coordinator, row in _rows(view, shard, KIND_FENCE):
        locks.fences[unpack_gid(coordinator)] = unpack_u64(row)
    return locks


def _rows(view: Overlay | StorageEngine, shard: Shard, kind: bytes) -> list[tuple[bytes, bytes]]:
    prefix = shard.prefix + kind
    return [(key[len(prefix) :], row) for key, row in view.scan(prefix, prefix_end(prefix))]


def prepared_key(shard: Shard, txid: bytes) -> bytes:
    return shard.prefix + KIND_PREPARED + txid


def explicit_key(shard: Shard, key: bytes) -> bytes:
    return shard.prefix + KIND_LOCK + key


def outcome_key(shard: Shard, txid: bytes) -> bytes:
    return shard.prefix + KIND_OUTCOME + txid


def fence_key(shard: Shard, coordinator: int) -> bytes:
    return shard.prefix + KIND_FENCE + pack_gid(coordinator)


def pack_fence(term: int) -> bytes:
    return pack_u64(term)


@final
class _LastVoters:
    """The voters of the last prepared row. Each shard of a transaction stores the whole list, which may be long."""

    def __init__(self) -> None:
        self._last: tuple[list[int], bytes] = ([], encode_body([]))

    def encoded(self, voters: list[int]) -> bytes:
        known, data = self._last
        if voters is not known:
            data = encode_body(voters)
            self._last = (voters, data)
        return data

    def shared(self, voters: list[int]) -> list[int]:
        """Return an equal list, if possible the one that other rows use."""
        known, _ = self._last
        if voters == known:
            return known
        self.encoded(voters)
        return voters


_last_voters: Final = _LastVoters()


def pack_prepared(prepared: Prepared) -> bytes:
    fields: list[object] = [prepared.coordinator, prepared.term, prepared.since_ms, prepared.reads, prepared.writes]
    if not prepared.shards and not prepared.ranges:
        return _FORMAT.to_bytes(1, "big") + encode_body(fields)
    # None takes one byte, and stands for each field that is appended.
    voters = _last_voters.encoded(prepared.shards)
    if not prepared.ranges:
        return _VOTES_FORMAT.to_bytes(1, "big") + encode_body([*fields, None])[:-1] + voters
    ranges = encode_body([each.to_wire() for each in prepared.ranges])
    return _RANGES_FORMAT.to_bytes(1, "big") + encode_body([*fields, None, None])[:-2] + voters + ranges


def unpack_prepared(row: bytes) -> Prepared:
    _check_format(row, "prepared", _RANGES_FORMAT)
    fields: list[Any] = [*msgpack.unpackb(row[1:]), [], []]
    coordinator, term, since_ms, reads, writes, shards, ranges, *_ = fields
    scanned = tuple(KeyRange(prefix, low, high) for prefix, low, high in ranges)
    written = [(key, item) for key, item in writes]
    return Prepared(coordinator, term, since_ms, reads, written, _last_voters.shared(shards), scanned)


def pack_explicit(lock: Explicit) -> bytes:
    return _EXPLICIT.pack(_FORMAT, *lock)


def unpack_explicit(row: bytes) -> Explicit:
    _check_format(row, "lock")
    return Explicit(*_EXPLICIT.unpack(row)[1:])


def pack_outcome(committed: bool, revision: int, recorded_ms: int, by_votes: bool) -> bytes:
    return _OUTCOME.pack(_VOTES_FORMAT if by_votes else _FORMAT, committed, revision, recorded_ms)


def unpack_outcome(row: bytes) -> Outcome:
    _check_format(row, "outcome", _VOTES_FORMAT)
    row_format, committed, revision, recorded_ms = _OUTCOME.unpack(row)
    return Outcome(bool(committed), revision, recorded_ms, row_format == _VOTES_FORMAT)


def _check_format(row: bytes, what: str, latest: int = _FORMAT) -> None:
    if row[FORMAT_OFFSET] > latest:
        raise UnknownRowFormat(f"{what} row of format {row[FORMAT_OFFSET]}")
