"""Client sessions for exactly-once writes: the client ID, and a sequence number for each write.

Sequence numbers (`seq`) count one client's writes in one shard. A number is allocated when a write starts, and released
when it ends in any way. Each write acknowledges all numbers below the lowest one still in use, and the server rejects
those permanently. An abandoned write therefore can't be applied after a later write to the same shard.

A window limits the number of replies that a server must keep per client. No state here grows with the number of keys.
"""

from __future__ import annotations

import asyncio
import os
import random
from collections import deque

from raftkv.protocol.limits import ID_BYTES
from raftkv.protocol.runtime.signal_errors import Suppress
from raftkv.protocol.runtime.unpatched import thread

WINDOW = 64
"""The maximum distance between the next sequence number and the oldest one in flight. It is a quarter of the number of
replies that a server keeps."""


class ShardSession:
    """The sequence numbers of one client's writes in one shard, starting at 1.

    It is thread-safe: the blocking client's threads allocate numbers outside the event loop (`shortcut`).
    """

    __slots__ = ("_lock", "_next_seq", "_owners", "_process", "_waiters")

    def __init__(self) -> None:
        self._next_seq = 1
        self._owners: dict[int, object] = {}  # by sequence number in flight, ascending
        self._lock = thread.RLock()
        self._process = os.getpid()
        self._waiters: deque[asyncio.Future[int]] = deque()

    @property
    def first_unacked(self) -> int:
        with self._lock:
            return next(iter(self._owners), self._next_seq)

    @property
    def in_flight(self) -> int:
        return len(self._owners)

    def try_begin(self, owner: object = None) -> int | None:
        """Allocate a sequence number, or return None if the window is full or other writes are waiting.

        `end`, or `end_of(owner)`, must follow when the write has ended.
        """
        with self._lock:
            return self._allocate(owner) if not self._waiters and self._make_room() else None

    async def begin(self) -> int:
        """Wait until the window has room, and allocate a sequence number. Waiters are served in FIFO order.

        `end` must follow when the write has ended.
        """
        with self._lock:
            seq = self.try_begin()
            if seq is not None:
                return seq
            waiter: asyncio.Future[int] = asyncio.get_running_loop().create_future()
            self._waiters.append(waiter)
        try:
            return await waiter
        except asyncio.CancelledError:
            if waiter.done() and not waiter.cancelled():
                self.end(waiter.result())  # the number was already allocated
            with self._lock:
                if waiter in self._waiters:  # otherwise `end` has already removed it
                    self._waiters.remove(waiter)
            raise

    def end(self, seq: int) -> None:
        """Release a sequence number, because its write was answered or abandoned."""
        if self._process != os.getpid():  # the child of a fork closes the parent's tasks; the lock may be held forever
            return
        with self._lock:
            del self._owners[seq]
            if self._waiters:
                self._admit()

    def end_of(self, owner: object) -> None:
        """Like `end`, but from any thread, and idempotent: Ctrl-C may strike before the owner has seen its number."""
        while self._lock._is_owned():  # type: ignore[attr-defined]
            self._lock.release()  # Python 3.14 may run a signal handler between `__enter__` and the block
        with self._lock:
            for seq in [seq for seq, holder in self._owners.items() if holder is owner]:
                del self._owners[seq]
            if self._waiters:
                with Suppress(RuntimeError):  # the client is closed
                    self._waiters[0].get_loop().call_soon_threadsafe(self._admit)

    def _admit(self) -> None:
        with self._lock:
            while self._waiters and self._make_room():
                waiter = self._waiters.popleft()
                if not waiter.done():
                    waiter.set_result(self._allocate(None))

    def _make_room(self) -> bool:
        """Release the oldest numbers if their owners were interrupted before `end_of`. Return whether there is room."""
        while self._owners:
            seq, owner = next(iter(self._owners.items()))
            if not getattr(owner, "is_abandoned", False):
                return self._next_seq - seq < WINDOW
            del self._owners[seq]
        return True

    def _allocate(self, owner: object) -> int:
        seq = self._next_seq
        self._next_seq += 1
        self._owners[seq] = owner
        return seq


class Sessions:
    """All sessions of one client, one for each shard it wrote to."""

    def __init__(self, rng: random.Random) -> None:
        self.client_id = rng.getrandbits(8 * ID_BYTES).to_bytes(ID_BYTES, "big")
        self._shards: dict[int, ShardSession] = {}

    def of_shard(self, shard: int) -> ShardSession:
        return self._shards.get(shard) or self._shards.setdefault(shard, ShardSession())
