"""Slows the writes to a migrating shard, if they would otherwise outrun its copy. This runs at the source's leader.

The destination requests it when its passes over the changes stop shrinking. Writes to the shard may then change half as
many bytes as the destination fetches, so each pass is at most half of the previous one. Further writes wait here,
before the log, as if the network had delayed them. Light clients go first, so a bulk load doesn't starve them.

A throttle must never outlive the requests of the destination, which may have failed.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.errors import Busy
from raftkv.protocol.limits import LOCK_WAIT_S_MAX

SHARE: Final = 0.5
EXPIRY_S: Final = 2.0
"""A throttle ends if the destination fetches nothing for this long."""
TICK_S: Final = 0.01
SMALL_BYTES: Final = 4 << 10
OVERDRAFT_BYTES: Final = 64 << 10
"""How far small writes may exceed the budget, so that they needn't wait for the next fetch."""
HELD_BYTES_MAX: Final = 32 << 20
"""The limit for one shard's waiting writes. Beyond it, only a connection's first write waits."""


class _Held(NamedTuple):
    request_id: int
    size_bytes: int
    deadline_s: float
    submit: Callable[[], None]


class _Budget:
    """One shard's allowance. A write costs its own size or that of the rows it changes, whichever sum is larger."""

    def __init__(self, changed_bytes: int) -> None:
        self.earned_bytes = float(changed_bytes)
        self.admitted_bytes = changed_bytes
        self.expires_s = 0.0
        self.held: dict[ClientConnection, deque[_Held]] = {}
        self.held_bytes = 0
        self.used_bytes: dict[ClientConnection, int] = {}

    def demand_bytes(self, client: ClientConnection) -> int:
        """Return what a connection will have used after its next write."""
        return self.used_bytes.get(client, 0) + self.held[client][0].size_bytes


class WriteThrottle:
    """`budgets` has the throttled shards. It is almost always empty, and handlers check that first."""

    def __init__(self, machine: KvMachine) -> None:
        self.budgets: dict[int, _Budget] = {}
        self._machine = machine
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None

    def fetched(self, shard: int, size_bytes: int, *, begins_pass: bool) -> None:
        """Begin or renew the shard's throttle, because the destination has fetched so many bytes of changes."""
        budget = self.budgets.get(shard)
        if budget is None:
            budget = self.budgets[shard] = _Budget(self._machine.exports.changed_bytes(shard))
        if begins_pass:  # what an earlier, larger pass has earned would make the next one large again
            budget.earned_bytes = min(budget.earned_bytes, self._spent_bytes(shard, budget))
        budget.earned_bytes += SHARE * size_bytes
        budget.expires_s = self._loop.time() + EXPIRY_S
        if self._timer is None:
            self._timer = self._loop.call_later(TICK_S, self._tick)

    def submit(
        self, shards: Iterable[int], client: ClientConnection, request_id: int, size: int, submit: Callable[[], None]
    ) -> None:
        """Call `submit` when a write of `size` bytes to these shards may proceed. Answer Busy after a timeout."""
        shard = next((shard for shard in shards if shard in self.budgets), None)
        if shard is None:
            submit()
            return
        budget = self.budgets[shard]
        if budget.held_bytes > HELD_BYTES_MAX and client in budget.held:
            client.refuse(request_id, _busy(shard))
            return
        held = _Held(request_id, size, self._loop.time() + LOCK_WAIT_S_MAX, submit)
        budget.held.setdefault(client, deque()).append(held)
        budget.held_bytes += size

    def stop(self) -> None:
        """End all throttles. The writes that wait are submitted, and refused there if this replica doesn't lead."""
        for shard in list(self.budgets):
            self._end(shard)

    def _tick(self) -> None:
        now = self._loop.time()
        for shard, budget in list(self.budgets.items()):
            if now >= budget.expires_s or not self._machine.serves(shard):
                self._end(shard)
            else:
                self._admit(shard, budget)
                self._refuse_overdue(shard, budget, now)
        self._timer = self._loop.call_later(TICK_S, self._tick) if self.budgets else None

    def _spent_bytes(self, shard: int, budget: _Budget) -> int:
        return max(budget.admitted_bytes, self._machine.exports.changed_bytes(shard))

    def _admit(self, shard: int, budget: _Budget) -> None:
        """Submit the waiting writes that the budget covers, first those of the connections that have used the least."""
        clients = list(budget.held)
        turns = [(budget.demand_bytes(client), number) for number, client in enumerate(clients)]
        heapq.heapify(turns)
        while turns:
            _, number = heapq.heappop(turns)
            client = clients[number]
            queue = budget.held[client]
            size_bytes = queue[0].size_bytes
            spent_bytes = self._spent_bytes(shard, budget) + size_bytes
            if spent_bytes > budget.earned_bytes + (OVERDRAFT_BYTES if size_bytes <= SMALL_BYTES else 0):
                return
            held = queue.popleft()
            budget.held_bytes -= size_bytes
            budget.used_bytes[client] = budget.used_bytes.get(client, 0) + size_bytes
            if queue:
                heapq.heappush(turns, (budget.demand_bytes(client), number))
            else:
                del budget.held[client]
            if not client.closed:
                budget.admitted_bytes = spent_bytes
                held.submit()

    def _refuse_overdue(self, shard: int, budget: _Budget, now: float) -> None:
        for client, queue in list(budget.held.items()):
            while queue and queue[0].deadline_s <= now:
                held = queue.popleft()
                budget.held_bytes -= held.size_bytes
                client.refuse(held.request_id, _busy(shard))
            if not queue:
                del budget.held[client]

    def _end(self, shard: int) -> None:
        for client, queue in self.budgets.pop(shard).held.items():
            for held in () if client.closed else queue:
                held.submit()


def _busy(shard: int) -> Busy:
    return Busy(f"writes to shard {shard} are throttled, so that its migration can finish")
