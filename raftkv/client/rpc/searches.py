"""Background searches for a way around a group that is down (docs/decisions/0053-routes-from-asking.md).

A search belongs to the client and not to the request that starts it, so it continues if that request is cancelled.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Coroutine
from functools import partial
from typing import Any, NamedTuple

from raftkv.client.rpc.calls import Caller, Route, fixed_route
from raftkv.client.rpc.deadlines import set_task_deadline
from raftkv.client.rpc.retry import Call
from raftkv.machines.shard_states import ShardState
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.group_ids import GroupId
from raftkv.protocol.limits import ID_BYTES
from raftkv.protocol.requests.coordinators import CoordinateStatus
from raftkv.protocol.requests.reads import NO_FLAGS, ReadShards

PAUSE_S_MIN = 0.5
PAUSE_S_MAX = 2.0
"""The pause between two searches for the same group. It doubles while the outage lasts."""
ANSWER_S = 2.0
"""How long a search waits for each group."""
SILENCE_S = 20.0
"""A search closes a shared connection only after this long without a reply, because the other requests may be slow."""
UNUSED_TXID = bytes(ID_BYTES)


class _Pause(NamedTuple):
    ends_s: float
    length_s: float


class Searches:
    """Runs at most one search for each group, with a backoff between them."""

    def __init__(self) -> None:
        self._running: dict[GroupId, asyncio.Task[None]] = {}
        self._pauses: dict[GroupId, _Pause] = {}
        self._is_closed = False

    def start(
        self, group: GroupId, search: Callable[[], Coroutine[Any, Any, None]], *, is_urgent: bool = False
    ) -> asyncio.Task[None] | None:
        """Return the group's running search, after starting one if it is due or urgent."""
        if group not in self._running and not self._is_closed:
            loop, pause = asyncio.get_running_loop(), self._pauses.get(group)
            if is_urgent or pause is None or loop.time() >= pause.ends_s:
                is_repeated = pause is not None and loop.time() < pause.ends_s + PAUSE_S_MAX
                pause_s = min(2 * pause.length_s, PAUSE_S_MAX) if pause is not None and is_repeated else PAUSE_S_MIN
                self._running[group] = loop.create_task(self._run(group, search, pause_s), name=f"search for {group}")
        return self._running.get(group)

    def end_pauses(self) -> None:
        self._pauses.clear()

    async def close(self) -> None:
        self._is_closed = True
        tasks = list(self._running.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _run(self, group: GroupId, search: Callable[[], Coroutine[Any, Any, None]], pause_s: float) -> None:
        set_task_deadline(None)
        loop = asyncio.get_running_loop()
        try:
            await search()
        finally:
            del self._running[group]
            self._pauses[group] = _Pause(loop.time() + pause_s, pause_s)


async def served_shards(caller: Caller, route: Route, shards: Collection[int]) -> list[int]:
    """Return those of `shards` that a group serves; none if it doesn't answer."""
    with contextlib.suppress(RaftKVError, TypeError, ValueError):
        call, request = search_call(caller), ReadShards(NO_FLAGS, shard=0)
        _, held = await caller.ask(call, partial(fixed_route, route), request, list)
        return [shard for shard, state, *_ in held if state == ShardState.SERVING and shard in shards]
    return []


async def probe_coordinators(caller: Caller, route: Route) -> None:
    """Send a request that only the leader answers. Its reply ends the group's outage in `route.replicas`."""
    with contextlib.suppress(RaftKVError):
        await caller.ask(search_call(caller), partial(fixed_route, route), CoordinateStatus(UNUSED_TXID), _ignore)


def search_call(caller: Caller) -> Call:
    call = caller.call("a search for a route", None, is_write=False, timeout_s=ANSWER_S)
    call.wait_s, call.silence_s = ANSWER_S / 4, SILENCE_S  # an attempt then lasts as long as in other reads
    call.is_search = True
    return call


def _ignore(body: Any) -> None:
    """Decode a reply whose contents don't matter."""
