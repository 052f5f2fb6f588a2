"""Lets a client's watches of the same keys share their polls. Such watches soon have equal cursors and tickets.

The first watch that needs a poll sends it. The others sleep, and the sender applies each ordinary reply for them, so a
change costs one request and no task switch per watch. Any other outcome wakes them, and each handles it separately.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod

from raftkv.client.watch.cursors import Cursor
from raftkv.client.watch.polls import Polls, Reply
from raftkv.protocol.errors import RaftKVError


class Poller(ABC):
    """One watch's polling of group `gid`, at a cursor without offsets or awaited shards."""

    __slots__ = ("_outcome", "gid", "ticket")

    def __init__(self, gid: int) -> None:
        self.gid = gid
        self.ticket = 0
        self._outcome: asyncio.Future[tuple[Reply, float] | RaftKVError | None]

    @property
    @abstractmethod
    def cursor(self) -> Cursor: ...

    @abstractmethod
    def absorb(self, reply: Reply, began_s: float, now_s: float) -> bool:
        """Apply the reply to a poll that began at `began_s`, unless it needs more than polling again."""

    async def poll(self, polls: Polls) -> tuple[Reply, float]:
        """Poll until a reply is not absorbed. Return that reply, and when its poll began."""
        loop, in_flight = asyncio.get_running_loop(), polls.in_flight
        sleepers: list[Poller] = []
        outcome: tuple[Reply, float] | RaftKVError | None = None
        try:
            while outcome is None:
                cursor = self.cursor
                key = (polls.selection, self.gid, self.ticket, cursor[:3])
                if key in in_flight:
                    self._outcome = loop.create_future()
                    in_flight[key] += [self, *sleepers]
                    sleepers = []
                    outcome = await self._outcome  # None if the sender has stopped
                    continue
                in_flight[key], began_s = sleepers, loop.time()
                try:
                    reply = await polls.poll(self.gid, self.ticket, cursor, [])
                except RaftKVError as error:
                    outcome = error
                    break
                finally:
                    del in_flight[key]
                now_s = loop.time()
                sleepers = [other for other in sleepers if other._offer(reply, began_s, now_s)]
                if not self.absorb(reply, began_s, now_s):
                    return reply, began_s
        finally:
            for other in sleepers:
                if not other._outcome.done():
                    other._outcome.set_result(outcome)
        if isinstance(outcome, RaftKVError):
            raise outcome
        return outcome

    def _offer(self, reply: Reply, began_s: float, now_s: float) -> bool:
        """Hand a reply to this sleeping poller. Return whether it sleeps on."""
        if self._outcome.done():  # its task was cancelled
            return False
        if self.absorb(reply, began_s, now_s):
            return True
        self._outcome.set_result((reply, began_s))
        return False
