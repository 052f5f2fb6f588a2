"""A circuit breaker for each group, so that an unavailable one doesn't affect transactions among the others.

A group is *down* once a request has failed and none has had a result for DOWN_AFTER_S. Requests to it are then *parked*
instead of retried, and a single health check polls the group. Parked requests are resent when it succeeds, or when
their shards may be elsewhere. They must never be dropped: see the second rule in `voting.py`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from typing import Any, Protocol

from raftkv.daemons.coordinator.locations import ShardLocations
from raftkv.machines.shard_map import NO_GROUP
from raftkv.machines.shard_states import ShardState
from raftkv.protocol.errors import Aborted, BadRequest, Conflict, Expired, RaftKVError, TooLarge, WrongGroup
from raftkv.protocol.requests.base import Request
from raftkv.protocol.requests.reads import NO_FLAGS, ReadShards

DOWN_AFTER_S = 1.0
CHECK_S = 0.1
"""The pause between the health checks of a group that is down."""
SEARCH_S = 0.5
SEARCH_S_PER_GROUP = 0.05
"""The pause between two searches for the shards of groups that are down."""

REFUSALS = (Conflict, Aborted, Expired, BadRequest, TooLarge)
"""The errors with which a group refuses a vote. A retry would get the same answer."""


class Resendable(Protocol):
    def send(self, shards: Sequence[int]) -> None: ...


class Outages:
    """The groups that are `down` for one leader, and the `parked` requests with their shards.

    `ask(gid, request)` sends a request to a group, and `start` runs a task until the term ends. `check(gid)` is
    the health check: an idempotent command that passes through the group's log.
    """

    def __init__(
        self,
        locations: ShardLocations,
        ask: Callable[[int, Request], Awaitable[Any]],
        start: Callable[[Coroutine[Any, Any, None], str], asyncio.Task[None]],
        check: Callable[[int], Awaitable[Any]],
    ) -> None:
        self.down: set[int] = set()
        self.parked: dict[Resendable, list[int]] = {}
        self._locations = locations
        self._ask = ask
        self._start = start
        self._check = check
        self._monitors: dict[int, asyncio.Task[None]] = {}
        """A task for each group whose last answer was a failure."""
        self._search: asyncio.Task[None] | None = None
        self._is_wake_due = False
        locations.on_change = self._wake_soon

    def close(self) -> None:
        self.parked.clear()
        self._locations.on_change = lambda: None  # they outlive the term

    def note(self, gid: int, answer: Any) -> None:
        """Take a group's answer to a request into account."""
        if _is_result(answer):
            if gid in self._monitors:
                self._monitors.pop(gid).cancel()
                self._end(gid)
        elif gid not in self._monitors and gid != NO_GROUP:
            self._monitors[gid] = self._start(self._monitor(gid), f"health check of group {gid}")

    def down_among(self, shards: Iterable[int]) -> list[int]:
        """Return the groups of these shards that are down."""
        return sorted(self.down.intersection(map(self._locations.group_of, shards))) if self.down else []

    def park(self, request: Resendable, shards: Sequence[int]) -> None:
        self.parked.setdefault(request, []).extend(shards)

    def _wake_soon(self) -> None:
        if self.parked and not self._is_wake_due:
            self._is_wake_due = True
            asyncio.get_running_loop().call_later(CHECK_S, self._wake)

    def _wake(self) -> None:
        """Resend all parked requests. Those whose group is still down park again."""
        self._is_wake_due = False
        parked, self.parked = self.parked, {}
        for request, shards in parked.items():
            request.send(shards)

    def _end(self, gid: int) -> None:
        if gid in self.down:
            self.down.remove(gid)
            self._wake()

    async def _monitor(self, gid: int) -> None:
        await asyncio.sleep(DOWN_AFTER_S)
        self.down.add(gid)
        if self._search is None or self._search.done():
            self._search = self._start(self._search_shards(), "search for shards")
        while self._is_needed(gid):
            if _is_result(await _answer(self._check(gid))):
                break
            await asyncio.sleep(CHECK_S)
        del self._monitors[gid]
        self._end(gid)

    def _is_needed(self, gid: int) -> bool:
        """Whether the group may get further requests. One that has left the cluster may be gone permanently."""
        return self._locations.is_member(gid) or gid in self._locations.detours()

    async def _search_shards(self) -> None:
        """Look for the shards of groups that are down in the other groups.

        Such a group can't redirect the leader, although a migration from it may have finished, or one to it not begun.
        """
        while self.down:
            gids = [gid for gid in self._locations.groups() if gid not in self.down]
            await asyncio.gather(*map(self._search_in, gids))
            await asyncio.sleep(SEARCH_S + SEARCH_S_PER_GROUP * len(gids))

    async def _search_in(self, gid: int) -> None:
        held = await _answer(self._ask(gid, ReadShards(NO_FLAGS, shard=0)))
        if not isinstance(held, RaftKVError):
            _, shards = held
            for shard, state, *_ in shards:
                if state == ShardState.SERVING and self._locations.group_of(shard) in self.down:
                    self._locations.redirect(shard, gid)


async def _answer(request: Awaitable[Any]) -> Any:
    try:
        return await request
    except RaftKVError as error:
        return error


def _is_result(answer: Any) -> bool:
    """Whether the answer shows that the group works."""
    return not isinstance(answer, RaftKVError) or isinstance(answer, (*REFUSALS, WrongGroup))
