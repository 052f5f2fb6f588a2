"""Client sessions: exactly-once writes by deduplicating retries (Ongaro's thesis §6.3, with LogCabin's watermark).

One row for each client and shard holds:

- the replies that the client hasn't acknowledged,
- the watermark: the client has acknowledged the replies to all requests with a lower sequence number,
- the highest timestamp of the client's requests. A timestamp is the cluster time at which a request was first sent.

Every decision here depends only on replicated state. A command may be executed only after `Session.recall` has returned
None, and its final reply is recorded in the same entry.

Old rows are dropped, but a client whose row is gone must not be treated as new, or its retries would be applied again.
A row is therefore dropped only when its highest timestamp is older than the horizon (cluster time minus the session
lifetime). No request in the row has a later timestamp, so a retry is rejected as expired by its timestamp alone.
docs/decisions/0013-sent-again.md explains cluster time and the alternatives that were considered.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final, TypeVar

import msgpack

from raftkv.machines.commands.base import SessionCommand
from raftkv.machines.results import BUSY, CODE, EXPIRED, FINAL_CODES, OK, RETURNED, Result
from raftkv.machines.rows import FORMAT_OFFSET, SWEEP_CURSOR_KEY, UnknownRowFormat

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, StorageEngine

C = TypeVar("C", bound=SessionCommand)
W = TypeVar("W")

# These bounds are part of the state machine, so a change needs a new version (docs/internals/cluster-versions.md).
SESSION_REPLIES_MAX: Final = 256
"""How many unacknowledged replies one session may have. There is a limit because each write rewrites the whole row."""
SESSION_REPLY_BYTES_MAX: Final = 16 * 1024
"""Once a session's unacknowledged replies reach this size, new requests fail with Busy. A row therefore exceeds the
limit by at most one reply."""
SESSION_LIFETIME_MS: Final = 3_600_000
SESSION_CACHE_WEIGHT: Final = 8192
"""How many sessions and replies one generation of the cache may hold, which is a few MB. So memory doesn't grow with
the number of clients."""
SWEEP_ROWS_MAX: Final = 4096
"""The most sessions that one sweep examines. This limits the time that one entry takes."""

_ROW: Final = struct.Struct(">BQQ")
_ROW_FORMAT: Final = 0
_REPLY: Final = struct.Struct(">QH")
_REPLY_BYTES: Final = _REPLY.size
# Most writes are answered with [0, version]. Its bytes are packed at once: seq and length as in _REPLY, then msgpack's
# array of two, fixint 0 and uint64.
_pack_ok_version: Final = struct.Struct(">QH3sQ").pack
_OK_VERSION_HEAD: Final = b"\x92\x00\xcf"
_OK_VERSION_BYTES: Final = 11


class Session:
    """The record of one client's requests to one shard, which deduplicates retries.

    `replies` has the encoded replies by seq, in the order in which they were recorded. A session has no row until its
    first reply.
    """

    __slots__ = ("first_unacked", "highest_timestamp_ms", "replies", "reply_bytes")

    def __init__(self) -> None:
        self.first_unacked = 0
        self.highest_timestamp_ms = 0
        self.replies: dict[int, bytes] = {}
        self.reply_bytes = 0

    @classmethod
    def decode(cls, row: bytes) -> Session:
        """Return the session that a row holds. Raise UnknownRowFormat if a later release has written it."""
        if row[FORMAT_OFFSET] != _ROW_FORMAT:
            raise UnknownRowFormat(f"session row of format {row[FORMAT_OFFSET]}")
        session = cls()
        _, session.first_unacked, session.highest_timestamp_ms = _ROW.unpack_from(row)
        at = _ROW.size
        session.reply_bytes = len(row) - at
        while at < len(row):
            seq, length = _REPLY.unpack_from(row, at)
            end = at + _REPLY_BYTES + length
            session.replies[seq] = row[at:end]
            at = end
        assert at == len(row), "a session row ends inside a reply"
        return session

    def encode(self) -> bytes:
        return _ROW.pack(_ROW_FORMAT, self.first_unacked, self.highest_timestamp_ms) + b"".join(self.replies.values())

    def recall(self, seq: int, first_unacked: int, timestamp_ms: int, horizon_ms: int) -> Result | None:
        """Return the answer to a request that must not be executed, or None to execute it and `record` the reply.

        The answer is the recorded reply; Expired, if the timestamp is older than the horizon or the reply was
        acknowledged; or Busy, if the session is full. This method never changes the session.
        """
        if timestamp_ms < horizon_ms:
            return [EXPIRED, "the request is older than the session lifetime"]
        if seq < self.first_unacked:
            return [EXPIRED, "the client has already acknowledged the reply to this request"]
        replies = self.replies
        if replies:
            recorded = replies.get(seq)
            if recorded is not None:
                result: Result = msgpack.unpackb(recorded[_REPLY_BYTES:])
                return result
            if len(replies) >= SESSION_REPLIES_MAX or self.reply_bytes >= SESSION_REPLY_BYTES_MAX:
                kept = [len(reply) for known, reply in replies.items() if known >= first_unacked]
                if len(kept) >= SESSION_REPLIES_MAX or sum(kept) >= SESSION_REPLY_BYTES_MAX:
                    return [BUSY, "too many unacknowledged writes from one client to one shard"]
        return None

    def record(self, seq: int, first_unacked: int, timestamp_ms: int, result: Result) -> None:
        """Keep the final reply to a request, and drop those that the client has acknowledged."""
        if first_unacked > self.first_unacked:
            self.first_unacked = first_unacked
            for acknowledged in [known for known in self.replies if known < first_unacked]:
                self.reply_bytes -= len(self.replies.pop(acknowledged))
        if timestamp_ms > self.highest_timestamp_ms:
            self.highest_timestamp_ms = timestamp_ms
        if result[CODE] == OK and len(result) == 2:
            reply = _pack_ok_version(seq, _OK_VERSION_BYTES, _OK_VERSION_HEAD, result[RETURNED])
        else:
            packed = msgpack.packb(result)
            reply = _REPLY.pack(seq, len(packed)) + packed
        self.replies[seq] = reply
        self.reply_bytes += len(reply)


class SessionTable:
    """The sessions of one machine: those that the current entry has changed, and a bounded cache.

    The cache approximates LRU with two generations, so a hit costs one lookup. A session found in the old generation
    moves to the young one. When the young one is full, it replaces the old one. The cache never affects a result.
    """

    def __init__(self, cache_weight: int = SESSION_CACHE_WEIGHT) -> None:
        assert cache_weight > 0
        self._cache_weight = cache_weight
        self._changed: dict[bytes, Session] = {}
        self.clear()

    def clear(self, engine: StorageEngine | None = None) -> None:
        """Empty the cache, and continue with the rows of `engine`. Call this only between entries."""
        assert not self._changed
        self.sweep_pending = engine is not None and engine.get(SWEEP_CURSOR_KEY) is not None
        self.sweep_is_behind = False
        """Whether the last sweep stopped at its limit, and dropped at least half of the sessions that it examined."""
        self._young: dict[bytes, Session] = {}
        self._old: dict[bytes, Session] = {}
        self._room = self._cache_weight

    @property
    def cached_rows(self) -> int:
        return len(self._young) + len(self._old)

    def is_cached(self, key: bytes) -> bool:
        return key in self._young or key in self._old

    def answer_once(
        self,
        view: Overlay,
        key: bytes,
        horizon_ms: int,
        command: C,
        execute: Callable[[Overlay, W, C], Result],
        where: W,
    ) -> Result:
        """Answer a client's request, executing it at most once.

        Return the answer of the session with row key `key` if it has one, else `execute(view, where, command)`. A final
        reply is recorded. After any other, the client may retry.
        """
        seq, first_unacked, first_sent_ms = command.seq, command.first_unacked, command.first_sent_ms
        session = self.find(view, key)
        known = session.recall(seq, first_unacked, first_sent_ms, horizon_ms)
        if known is not None:
            return known
        result = execute(view, where, command)
        if result[CODE] in FINAL_CODES:
            session.record(seq, first_unacked, first_sent_ms, result)
            self._changed[key] = session
            self._room -= 1
        return result

    def find(self, view: Overlay | StorageEngine, key: bytes) -> Session:
        """Return the session whose row has this key; a new session if there is no such row."""
        session = self._young.get(key)
        if session is not None:
            return session
        session = self._old.pop(key, None) or self._changed.get(key)
        if session is None:
            row = view.get(key)
            session = Session() if row is None else Session.decode(row)
        if self._room <= 0:
            self._old = self._young
            self._young = {}
            self._room = self._cache_weight
        self._room -= 1 + len(session.replies)
        self._young[key] = session
        return session

    def flush(self, view: Overlay) -> None:
        """Put the rows of the changed sessions into `view`."""
        for key, session in self._changed.items():
            view.put(key, session.encode())
        self._changed.clear()

    def sweep(
        self,
        view: Overlay,
        ranges: Iterable[tuple[bytes, bytes]],
        horizon_ms: int,
        rows_max: int = SWEEP_ROWS_MAX,
    ) -> None:
        """Examine at most `rows_max` sessions, and drop those whose highest timestamp is older than the horizon.

        `ranges` are the key ranges of the rows, ascending. A sweep resumes where the last one stopped: that cursor is
        replicated state, like the sessions.
        """
        assert not self._changed, "flush first: the sweep reads the stored rows"
        cursor = view.get(SWEEP_CURSOR_KEY) or b""
        stopped_at: bytes | None = None
        expired: list[bytes] = []
        left = rows_max
        for start, end in ranges:
            if end <= cursor or stopped_at is not None:
                continue
            for key, row in view.scan(max(start, cursor), end):
                if left == 0:
                    stopped_at = key
                    break
                left -= 1
                _, _, highest_timestamp_ms = _ROW.unpack_from(row)
                if highest_timestamp_ms < horizon_ms:
                    expired.append(key)
        for key in expired:
            view.delete(key)
            self._young.pop(key, None)
            self._old.pop(key, None)
        if stopped_at is not None:
            view.put(SWEEP_CURSOR_KEY, stopped_at)
        elif cursor:
            view.delete(SWEEP_CURSOR_KEY)
        self.sweep_pending = stopped_at is not None
        self.sweep_is_behind = self.sweep_pending and 2 * len(expired) >= rows_max
