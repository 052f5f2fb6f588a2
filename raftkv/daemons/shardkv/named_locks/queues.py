"""Queues the clients that wait for a named lock, so that each release wakes only one of them.

A lock is an ordinary key, which its holder acquires with a conditional put (`client/recipes/`). These queues only
tell a client when to try. They are kept at the leader, are not replicated, and have no effect on safety.

The first waiter is woken as soon as a release is proposed. Its put then follows the delete in the log, without waiting
for the delete to commit.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.protocol.errors import RaftKVError

REPEATED_WAIT_MS: Final = 2_000
"""A client asks for this wait, and then again, unless its own deadline is closer."""
RETURN_S: Final = 0.25
"""Between two such requests, the client still counts as a waiter for this long."""


class Waiter:
    """A request in a lock's queue. `deadline_s` is in loop time."""

    __slots__ = ("client", "deadline_s", "is_repeated", "request_id")

    def __init__(self, client: ClientConnection, request_id: int, now_s: float, wait_ms: int) -> None:
        self.client = client
        self.request_id = request_id
        self.deadline_s = now_s + wait_ms / 1000
        self.is_repeated = wait_ms >= REPEATED_WAIT_MS


class LockQueue:
    """`is_woken` says that a waiter was woken for a release that hasn't been applied yet."""

    def __init__(self, shard: int) -> None:
        self.shard = shard
        self.waiters: deque[Waiter] = deque()
        self.is_woken = False


class LockQueues:
    """The queues by key. `is_held(shard, key)` says whether the key exists."""

    def __init__(self, is_held: Callable[[int, bytes], bool]) -> None:
        self._is_held = is_held
        self.queues: dict[bytes, LockQueue] = {}
        self._count = 0
        self._returning: dict[bytes, int] = {}
        """How many of the clients whose wait the last tick ended are expected to queue again."""
        self._tick_s = 0.0

    def __len__(self) -> int:
        return self._count

    def add(self, shard: int, key: bytes, waiter: Waiter) -> None:
        self.queues.setdefault(key, LockQueue(shard)).waiters.append(waiter)
        self._count += 1
        if self._returning.get(key):
            self._returning[key] -= 1

    def waiting_for(self, key: bytes, now_s: float) -> int:
        """Return how many clients wait for the lock."""
        waiters = self.queues[key].waiters if key in self.queues else ()
        queued = sum(not each.client.closed and (each.is_repeated or now_s < each.deadline_s) for each in waiters)
        return queued + (self._returning.get(key, 0) if now_s < self._tick_s + RETURN_S else 0)

    def releasing(self, key: bytes) -> None:
        """Call this when a conditional delete of the key has been submitted."""
        queue = self.queues.get(key)
        if queue is not None:
            queue.is_woken = True
            self._wake_first(key, queue)

    def released(self, key: bytes) -> None:
        """Call this when the key has been deleted or purged."""
        queue = self.queues.get(key)
        if queue is not None and queue.is_woken:
            queue.is_woken = False
        elif queue is not None:
            self._wake_first(key, queue)

    def tick(self, now_s: float) -> None:
        """End the waits that are over. Also wake a waiter for each free lock: the last one woken may have gone."""
        self._returning, self._tick_s = {}, now_s
        for key, queue in list(self.queues.items()):
            over = [waiter for waiter in queue.waiters if waiter.deadline_s <= now_s]
            queue.waiters = deque([waiter for waiter in queue.waiters if waiter.deadline_s > now_s])
            self._count -= len(over)
            self._returning[key] = sum(waiter.is_repeated and not waiter.client.closed for waiter in over)
            for waiter in over:
                waiter.client.reply(waiter.request_id, [False])
            queue.is_woken = False
            if not queue.waiters or not self._is_held(queue.shard, key):
                self._wake_first(key, queue)

    def refuse_all(self, error: RaftKVError) -> None:
        queues, self.queues, self._count = self.queues, {}, 0
        for queue in queues.values():
            for waiter in queue.waiters:
                waiter.client.refuse(waiter.request_id, error)

    def _wake_first(self, key: bytes, queue: LockQueue) -> None:
        while queue.waiters:
            waiter = queue.waiters.popleft()
            self._count -= 1
            if not waiter.client.closed:
                waiter.client.reply(waiter.request_id, [False])
                break
        if not queue.waiters:
            del self.queues[key]
