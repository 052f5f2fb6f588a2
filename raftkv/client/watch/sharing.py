"""Lets a client's watches of the same keys share their polls. Such watches soon have equal cursors.

The first watch that needs a poll sends it. The others sleep, and the sender applies each ordinary reply for them, so a
change costs no request and no task switch per watch. Any other outcome wakes them, and each handles it separately.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from typing import Final

from raftkv.client.watch.cursors import Cursor
from raftkv.client.watch.polls import Polls, Reply
from raftkv.protocol.errors import RaftKVError

BUSY_REPLIES_MIN: Final = 3
"""After so many consecutive replies with changes, polls accept interim replies. A watch that closes after a change or
two, as a lock's does, would otherwise leave a poll behind that the server keeps answering."""
COMPARED_POLLS_MAX: Final = 16
"""A poller looks for its cursor only in the latest polls. Thousands of watches may be at different positions."""


class Poller(ABC):
    """One watch's polling of group `gid`, at a cursor without offsets or awaited shards.

    The read barrier of `ticket` began after `ticket_s`.
    """

    __slots__ = ("_began_s", "_busy_replies", "_outcome", "_sleepers", "gid", "ticket", "ticket_s")

    def __init__(self, gid: int) -> None:
        self.gid = gid
        self.ticket = 0
        self.ticket_s = self._began_s = 0.0
        self._busy_replies = 0
        self._sleepers: list[Poller] = []
        self._outcome: asyncio.Future[tuple[Reply, float] | RaftKVError | None]

    @property
    @abstractmethod
    def cursor(self) -> Cursor: ...

    @property
    @abstractmethod
    def is_stopped(self) -> bool:
        """Whether the poller was cancelled, although its task may not have noticed yet. `cursor` is invalid then."""

    @abstractmethod
    def take(self, reply: Reply, ticket_s: float) -> None:
        """Apply a reply whose ticket's barrier began after `ticket_s`."""

    @abstractmethod
    def absorb(self, reply: Reply, ticket_s: float, now_s: float) -> bool:
        """Take the reply, unless it needs more than polling again."""

    async def poll(self, polls: Polls) -> tuple[Reply, float]:
        """Poll until a reply is not absorbed. Return that reply, and a time before its ticket's barrier."""
        loop, in_flight, key = asyncio.get_running_loop(), polls.in_flight, (polls.selection, self.gid)
        outcome: tuple[Reply, float] | RaftKVError | None = None
        try:
            while outcome is None:
                senders: list[Poller] = in_flight.setdefault(key, [])
                if senders and (sender := self._at_same_cursor(senders)) is not None:
                    self._outcome = loop.create_future()
                    sender._sleepers += [self, *self._sleepers]
                    self._sleepers = []
                    outcome = await self._outcome  # None if the sender has stopped
                    continue
                senders.append(self)
                self._began_s = loop.time()
                on_interim = self._take_interim if self._busy_replies >= BUSY_REPLIES_MIN else None
                try:
                    reply = await polls.poll(self, [], on_interim)
                except RaftKVError as error:
                    outcome = error
                    break
                finally:
                    senders.remove(self)
                    if not senders:
                        del in_flight[key]
                self._busy_replies = self._busy_replies + 1 if reply.changes else 0
                ticket_s, now_s = self._ticket_s_of(reply), loop.time()
                self._sleepers = [other for other in self._sleepers if other._offer(reply, ticket_s, now_s)]
                if not self.absorb(reply, ticket_s, now_s):
                    return reply, ticket_s
        finally:
            for other in self._sleepers:
                if not other._outcome.done():
                    other._outcome.set_result(outcome)
            self._sleepers = []
        if isinstance(outcome, RaftKVError):
            raise outcome
        return outcome

    def _at_same_cursor(self, senders: list[Poller]) -> Poller | None:
        cursor, latest = self.cursor, senders[-COMPARED_POLLS_MAX:]
        return next((sender for sender in latest if not sender.is_stopped and sender.cursor == cursor), None)

    def _ticket_s_of(self, reply: Reply) -> float:
        return self.ticket_s if reply.ticket == self.ticket else self._began_s

    def _take_interim(self, reply: Reply) -> None:
        if self.is_stopped:
            return
        ticket_s = self._ticket_s_of(reply)
        self.take(reply, ticket_s)
        for other in self._sleepers:
            if not other.is_stopped:
                other.take(reply, ticket_s)

    def _offer(self, reply: Reply, ticket_s: float, now_s: float) -> bool:
        """Hand a reply to this sleeping poller. Return whether it sleeps on."""
        if self._outcome.done():  # its task was cancelled
            return False
        if self.absorb(reply, ticket_s, now_s):
            return True
        self._outcome.set_result((reply, ticket_s))
        return False
