"""Queues jobs by their keys. Those that share a key wait in one *lane*.

All that wait in a lane run as one batch with one commit, so they don't conflict with each other. These aren't the lanes
of INCR, which an endless script would hold up. Lanes only save work: no result depends on which one a job is in.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from raftkv.client.patience import Patience
from raftkv.daemons.redis.parser import Request
from raftkv.daemons.redis.scripts.messages import Job
from raftkv.daemons.redis.view import State
from raftkv.daemons.tasks import Tasks

BATCH_MAX = 128
BATCH_BYTES = 1024 * 1024
"""A batch takes no further job when it has BATCH_MAX of them, or their words have so many bytes."""


@dataclass(slots=True, eq=False)
class Order:
    """A job as the daemon has it. `keys` are those that it has declared, with their prefix.

    `ask(database, words)` returns the reply to a command that the worker can't carry out. `deliver` gets the effects
    of the job's steps, NO_ARRAY if a `watched` key has changed, a Refusal or a RaftKVError.
    """

    job: Job
    keys: Request
    watched: Mapping[bytes, State]
    patience: Patience
    ask: Callable[[int, Request], Awaitable[Any]]
    deliver: Callable[[Any], None]
    runs_alone: bool = False
    has_moved: bool = False
    """Whether it has changed lanes. It does so once at most, since it goes to the end of the other one."""
    failing_since_s: float = float("inf")


@dataclass(slots=True)
class Lane:
    """The orders that wait, and the keys for which further orders come here."""

    waiting: deque[Order] = field(default_factory=deque)
    keys: set[bytes] = field(default_factory=set)
    is_merging: bool = False

    def take(self) -> list[Order]:
        """Return the orders of the next batch."""
        batch = [self.waiting.popleft()]
        size_bytes = 0
        while self.waiting and len(batch) < BATCH_MAX and not (batch[0].runs_alone or self.waiting[0].runs_alone):
            size_bytes += sum(len(word) for step in batch[-1].job.steps for word in step.args)
            if size_bytes > BATCH_BYTES:
                break
            batch.append(self.waiting.popleft())
        return batch


class Lanes:
    """All lanes of a daemon. `run(lane, batch)` returns what to deliver, by order; the others have to run again."""

    def __init__(self, run: Callable[[Lane, list[Order]], Awaitable[dict[Order, Any]]], tasks: Tasks) -> None:
        self._run = run
        self._tasks = tasks
        self._of: dict[bytes, Lane] = {}

    def submit(self, orders: list[Order]) -> None:
        """Have orders carried out in turn. The `deliver` of each is called once, and not before this has returned."""
        keys = [key for order in orders for key in order.keys]
        lane = next((self._of[key] for key in keys if key in self._of), None)
        if lane is None:
            lane = Lane()
            self._tasks.start(self._work_off(lane), "redis-scripts")
        lane.waiting.extend(orders)
        self._attract(lane, keys)

    def may_write(self, lane: Lane, first: Order, keys: Request) -> bool:
        """Whether the batch that begins with `first` should commit these keys, which it hasn't declared.

        If another lane is writing one of them it shouldn't, and all of its lane go there.
        """
        taken = [key for key in keys if self._of.get(key, lane) is not lane]
        if taken and not first.has_moved:
            first.keys.insert(0, taken[0])
            first.has_moved = lane.is_merging = True
            return False
        self._attract(lane, keys)
        return True

    def _attract(self, lane: Lane, keys: Request) -> None:
        lane.keys.update(key for key in keys if self._of.setdefault(key, lane) is lane)

    async def _work_off(self, lane: Lane) -> None:
        while lane.waiting:
            batch = lane.take()
            results = await self._run(lane, batch)
            lane.waiting.extendleft(order for order in reversed(batch) if order not in results)
            for order, result in results.items():
                order.deliver(result)
            needed = () if lane.is_merging else (order.keys for order in lane.waiting)
            for key in lane.keys.difference(*needed):
                lane.keys.remove(key)
                del self._of[key]
            if lane.is_merging:
                self.submit(list(lane.waiting))
                return
