"""Advisory locks: queues in the leader's memory, where transactions wait for their keys after a conflict.

An advisory lock excludes only other advisory locks and is never logged. The commit still validates its reads, so losing
a queue in an election or a migration only causes retries.

A transaction takes all its keys in this group atomically, and clients visit groups in ascending order, so there is no
deadlock. A lock is held until the transaction's next command is applied here or its client releases it or disconnects,
and for at most HOLD_S_MAX.

A request also lists the keys that its client will wait for at later groups. If its keys here are contended, it queues
for those *remote* keys too, so that it doesn't hold a contended key while it waits elsewhere. The oldest waiter whose
keys are all free goes next, but a waiter is overtaken at most OVERTAKEN_MAX times.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import islice, takewhile

from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.daemons.shardkv.transactions.decisions import Decisions
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.slots import shard_of
from raftkv.protocol.limits import LOCK_WAIT_S_MAX

HOLD_S_MAX = 1.0
"""How long a lock is held at most, and how long a waiter keeps its position between two requests."""
KEYS_MAX = 65_536
"""How many positions all queues have together. Further transactions proceed without a lock."""
BLOCKED_S_MAX = 0.25
"""How long waiters wait for one logged lock. Then they proceed without a lock, so that their other keys are free."""
OVERTAKEN_MAX = 16
"""After this many later waiters have taken one of its keys, a waiter reserves all of them."""
SEARCHED_MAX = 32
"""How many waiters at the head of a key's queue are tried when the key becomes free."""
CHECK_S = 0.05
"""How often deadlines and connections are checked while there are queues."""

Grant = Callable[[ClientConnection, int, list[bytes]], None]


class Waiter:
    """One transaction in the queues of `keys`, of which this group serves `local_keys`. `arrival` orders waiters.

    `request_id` is None while no request waits for an answer.
    """

    def __init__(
        self, txid: bytes, keys: list[bytes], local_keys: list[bytes], arrival: int, client: ClientConnection
    ) -> None:
        self.txid = txid
        self.keys = keys
        self.local_keys = local_keys
        self.arrival = arrival
        self.client = client
        self.request_id: int | None = None
        self.deadline_s = 0.0
        self.blocked_s = 0.0
        """Since when it has waited for the logged lock that keeps it waiting now, in loop time."""
        self.overtaken = 0
        self.has_later_groups = False
        """Whether its last request had remote keys."""
        self.is_holder = False
        self.is_granted = False
        """Whether it is the holder, and no longer waits for a logged lock."""


class AdvisoryLocks:
    """The queues of one leader. `grant(client, request_id, keys)` answers a request that has got its locks."""

    def __init__(self, machine: KvMachine, decisions: Decisions, grant: Grant) -> None:
        self.queues: dict[bytes, dict[Waiter, None]] = {}
        self._holders: dict[bytes, Waiter] = {}
        self._arrivals = 0
        self._blocked: dict[Waiter, bytes] = {}
        """The holders that aren't granted yet, with the txid whose logged lock they wait for."""
        self._machine = machine
        self._decisions = decisions
        self._grant = grant
        self._loop = asyncio.get_running_loop()
        self._waiters: dict[bytes, Waiter] = {}
        self._positions = 0
        self._seen = machine.participants.unlocks
        self._timer: asyncio.TimerHandle | None = None

    @property
    def waiting(self) -> int:
        return sum(1 for waiter in self._waiters.values() if not waiter.is_granted)

    def acquire(
        self, client: ClientConnection, request_id: int, txid: bytes, keys: list[bytes], may_join: bool
    ) -> None:
        """Queue a request. Its remote keys come last.

        Within LOCK_WAIT_S_MAX it is answered in any case, if need be with the txid of a transaction that it waits for.
        The client then asks again, and keeps its position.

        A request with remote keys doesn't wait for a logged lock, but gets no values instead. Its client then requests
        them without the remote keys, while it waits at the next group. That request must not rejoin the queues if
        the lock has expired, because waiting at an earlier group could deadlock.
        """
        local_keys = list(takewhile(self._is_served, keys))
        waiter = self._waiters.get(txid)
        if waiter is None:
            contended = [key for key in local_keys if key in self.queues]
            queued = keys if contended else local_keys
            if not (queued and may_join) or self._positions + len(queued) > KEYS_MAX:
                client.reply(request_id, [])
                return
            self._arrivals += 1
            waiter = self._waiters[txid] = Waiter(txid, queued, local_keys, self._arrivals, client)
            self._positions += len(queued)
            for key in contended:
                self._machine.shards.samples.conflict(key)
            for key in queued:
                self.queues.setdefault(key, {})[waiter] = None
        elif local_keys != waiter.local_keys:  # their shard has moved here since the client sorted its keys by group
            client.reply(request_id, [])
            return
        self._tell_to_ask_again(waiter)
        waiter.client, waiter.request_id = client, request_id
        waiter.has_later_groups = len(keys) > len(local_keys)
        if not waiter.is_granted:
            waiter.deadline_s = self._loop.time() + LOCK_WAIT_S_MAX - CHECK_S
        self._try(waiter)
        if self._timer is None:
            self._timer = self._loop.call_later(CHECK_S, self._check)

    def release(self, txid: bytes) -> None:
        waiter = self._waiters.pop(txid, None)
        if waiter is None:
            return
        self._tell_to_ask_again(waiter)
        self._positions -= len(waiter.keys)
        self._blocked.pop(waiter, None)
        successors: dict[int, Waiter] = {}
        for key in dict.fromkeys(waiter.keys):
            queue = self.queues[key]
            del queue[waiter]
            if waiter.is_holder:
                del self._holders[key]
            if not queue:
                del self.queues[key]
            elif key not in self._holders:
                for successor in islice(queue, SEARCHED_MAX):
                    successors[successor.arrival] = successor
        for arrival in sorted(successors):
            successor = successors[arrival]
            if self._waiters.get(successor.txid) is successor:
                self._try(successor)

    def applied(self) -> None:
        """Grant the requests whose logged locks are gone. Call this whenever entries have been applied."""
        if self._blocked and self._machine.participants.unlocks != self._seen:
            self._seen = self._machine.participants.unlocks
            self._try_blocked()

    def decided(self, txid: bytes) -> None:
        """Grant the requests to which this transaction's writes can be handed over."""
        if txid in self._blocked.values():
            self._try_blocked()

    def _try_blocked(self) -> None:
        for waiter in list(self._blocked):
            if waiter in self._blocked:  # a decision that is refused at once may have released it
                self._try(waiter)

    def clear(self) -> None:
        """Drop all queues. Their clients ask again, and find the next leader."""
        for waiter in self._waiters.values():
            self._tell_to_ask_again(waiter)
        self._waiters, self.queues, self._holders, self._blocked, self._positions = {}, {}, {}, {}, 0

    def _try(self, waiter: Waiter) -> None:
        if not waiter.is_granted:
            if not waiter.is_holder and not self._take_keys(waiter):
                return
            holder = self._logged_holder(waiter)
            if holder is not None:
                if self._blocked.get(waiter) != holder:
                    self._blocked[waiter], waiter.blocked_s = holder, self._loop.time()
                if waiter.has_later_groups and waiter.request_id is not None:
                    waiter.client.reply(waiter.request_id, [])
                    waiter.request_id, waiter.deadline_s = None, self._loop.time() + HOLD_S_MAX
                self._decisions.hurry(holder)
                return
            self._blocked.pop(waiter, None)
            waiter.is_granted = True
            waiter.deadline_s = self._loop.time() + HOLD_S_MAX
        request_id, waiter.request_id = waiter.request_id, None
        if request_id is not None:
            self._grant(waiter.client, request_id, waiter.local_keys)

    def _take_keys(self, waiter: Waiter) -> bool:
        """Make the waiter the holder of its keys, unless one of them is held or reserved."""
        if any(key in self._holders for key in waiter.keys):
            return False
        earlier: dict[Waiter, None] = {}
        for key in waiter.keys:
            for other in self.queues[key]:
                if other is waiter:
                    break
                if other.overtaken >= OVERTAKEN_MAX:
                    return False
                earlier[other] = None
        for other in earlier:
            other.overtaken += 1
        for key in waiter.keys:
            self._holders[key] = waiter
        waiter.is_holder = True
        return True

    def _is_served(self, key: bytes) -> bool:
        return self._machine.serves(shard_of(key, self._machine.shard_count or 1))

    def _tell_to_ask_again(self, waiter: Waiter) -> None:
        request_id, waiter.request_id = waiter.request_id, None
        if request_id is not None:
            first = (self._holders.get(key) or next(iter(self.queues[key])) for key in waiter.keys)
            holder = self._logged_holder(waiter) or next((other.txid for other in first if other is not waiter), b"")
            waiter.client.reply(request_id, holder)

    def _logged_holder(self, waiter: Waiter) -> bytes | None:
        shards = self._machine.shard_count or 1
        for key in waiter.local_keys:
            shard = shard_of(key, shards)
            holder = self._machine.participants.writer_blocked_by(shard, key)
            if holder is not None and self._decisions.handed_over(shard, key) is None:
                return holder
        return None

    def _check(self) -> None:
        now_s = self._loop.time()
        slow = {holder for waiter, holder in self._blocked.items() if waiter.blocked_s + BLOCKED_S_MAX <= now_s}
        for waiter in list(self._waiters.values()):
            if slow and waiter.request_id is not None and self._logged_holder(waiter) in slow:
                waiter.client.reply(waiter.request_id, [])
                waiter.request_id = None
                self.release(waiter.txid)
            elif waiter.client.closed or (waiter.deadline_s <= now_s and waiter.request_id is None):
                self.release(waiter.txid)
            elif waiter.deadline_s <= now_s:
                self._tell_to_ask_again(waiter)
                waiter.deadline_s = now_s + HOLD_S_MAX
        self._timer = self._loop.call_later(CHECK_S, self._check) if self._waiters else None
