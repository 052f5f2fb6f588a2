"""Wait queues for requests that are blocked by a transaction's lock.

Requests for the same resource, such as a key, share one FIFO queue. The queues are not replicated, and are cleared when
the replica's role changes. A request times out after LOCK_WAIT_S_MAX: its client is told that the key is locked, and
may retry.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Sequence

from raftkv.daemons.monitoring.inspection.traces import Trace
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.limits import LOCK_WAIT_S_MAX

WAITING_MAX = 4_096
"""How many requests may wait at one replica; further ones are refused at once."""

Step = Callable[[], None]
Written = Sequence[tuple[int, bytes]]
"""The (shard, key) of each key that a request is going to write."""


class WaitingRequest:
    """A request in a queue: `is_blocked` says whether it must wait on, `go_on` tries it again, `give_up` refuses it."""

    __slots__ = ("give_up", "go_on", "is_blocked", "timer", "trace", "written")

    def __init__(
        self, trace: Trace, is_blocked: Callable[[], bool], go_on: Step, give_up: Step, written: Written
    ) -> None:
        self.trace = trace
        self.written = written
        self.is_blocked = is_blocked
        self.go_on = go_on
        self.give_up = give_up
        self.timer: asyncio.TimerHandle | None = None


class LockWaits:
    """The queues of one replica, by what their requests wait for (`awaited`): a (shard, key), for example.

    `on_wait()` is called whenever a request begins to wait.
    """

    def __init__(self, machine: KvMachine, on_wait: Step) -> None:
        self._on_wait = on_wait
        self._machine = machine
        self._loop = asyncio.get_running_loop()
        self._queues: dict[Hashable, dict[WaitingRequest, None]] = {}
        self._count = 0
        self._seen = machine.participants.unlocks

    def __len__(self) -> int:
        return self._count

    def deadline_s(self) -> float:
        """Return the time, on the loop's clock, until which a request may wait that begins to wait now."""
        return self._loop.time() + LOCK_WAIT_S_MAX

    def has_queue(self, awaited: Hashable) -> bool:
        return awaited in self._queues

    def written(self) -> list[tuple[int, bytes]]:
        """Return the (shard, key) that the first request of each queue is going to write."""
        return [each for queue in self._queues.values() for each in next(iter(queue)).written]

    def wait(
        self,
        awaited: Hashable,
        trace: Trace,
        deadline_s: float,
        is_blocked: Callable[[], bool],
        go_on: Step,
        give_up: Step,
        written: Written = (),
    ) -> None:
        """Queue a request, and call either `go_on()` or `give_up()` later, once.

        When the first request of a queue isn't blocked any more, `go_on()` is called for all of them, in their order.
        `give_up()` is called at the deadline, or at once if too many requests wait already.
        """
        if self._count >= WAITING_MAX or deadline_s <= self._loop.time():
            give_up()
            return
        trace.begin_lock_wait()
        request = WaitingRequest(trace, is_blocked, go_on, give_up, written)
        request.timer = self._loop.call_at(deadline_s, self._waited_enough, awaited, request)
        self._queues.setdefault(awaited, {})[request] = None
        self._count += 1
        self._on_wait()

    def applied(self) -> None:
        """Let the requests go on whose lock is gone. Call this whenever entries have been applied."""
        unlocks = self._machine.participants.unlocks
        if unlocks == self._seen:
            return
        self._seen = unlocks
        for awaited in [awaited for awaited, queue in self._queues.items() if not next(iter(queue)).is_blocked()]:
            for request in self._take(awaited):
                request.go_on()

    def clear(self) -> None:
        """Refuse all requests that wait."""
        for awaited in list(self._queues):
            for request in self._take(awaited):
                request.give_up()

    def _take(self, awaited: Hashable) -> list[WaitingRequest]:
        queue = self._queues.pop(awaited)
        self._count -= len(queue)
        for request in queue:
            request.trace.end_lock_wait()
            if request.timer is not None:
                request.timer.cancel()
        return list(queue)

    def _waited_enough(self, awaited: Hashable, request: WaitingRequest) -> None:
        """Refuse a request that has waited until its deadline.

        Don't compare its deadline with the loop's clock here: the clock may be a step behind the timer.
        """
        queue = self._queues[awaited]
        del queue[request]
        self._count -= 1
        if not queue:
            del self._queues[awaited]
        request.trace.end_lock_wait()
        request.give_up()
