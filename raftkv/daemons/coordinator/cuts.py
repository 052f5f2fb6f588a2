"""Takes snapshots across groups (docs/decisions/0031-ranges.md). Nothing is logged.

One *cut* serves all readers that asked before it began. It finds the groups that serve the shards, defers new commits
until the open ones have ended, has each group hold its writes and pin its state, and then has each confirm that it
wrote nothing meanwhile. A failed cut answers Busy, and clients retry.

Servers time every pause, so a crashed reader or coordinator blocks nobody. Cuts are spaced so that writes are paused
for a small share of the time. Deferring only helps a cut succeed: a group refuses to pin while it has a prepared
transaction. So a cut doesn't wait for a coordinator group that is down.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from raftkv.daemons.coordinator.broadcasts import Groups
from raftkv.daemons.coordinator.commit_gate import CommitGate
from raftkv.daemons.remote.group_calls import GroupCalls
from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.protocol.errors import Busy, RaftKVError
from raftkv.protocol.limits import ID_BYTES, PINS_MAX
from raftkv.protocol.node_records import COORDINATOR, SHARDKV, GroupId
from raftkv.protocol.requests.coordinators import CoordinateDefer
from raftkv.protocol.requests.pins import (
    Held,
    PinRequest,
    ShardList,
    SnapshotCancel,
    SnapshotConfirm,
    SnapshotHold,
    SnapshotServed,
)
from raftkv.protocol.timeouts import ANSWER_S
from raftkv.protocol.typed import decode

PAUSE_S = 0.4
PAUSE_ROUND_TRIPS = 4
"""Each step of a cut may take PAUSE_S and this many round trips, up to the longest pause."""
CHECK_S = 0.5
"""The interval between checks of a coordinator group that doesn't answer."""
SPACING = 12
CREDIT_S = 2.0
"""A cut is followed by SPACING times its pause without one. Up to CREDIT_S of earlier idle time counts towards that."""
QUEUED_S_MAX = 0.3
"""A reader that would wait longer for the next cut is refused, and retries."""
READERS_MAX = PINS_MAX // 4

Reader = tuple[ClientConnection, int]
Ask = Callable[[], Awaitable[Any]]


class Cuts:
    """The cuts of one leader. `others()` returns the addresses of the other coordinator groups, by gid.

    `limit_s` is the longest pause, and how long a cut waits for the groups while nothing is paused.
    """

    def __init__(
        self,
        groups: Groups,
        gate: CommitGate,
        calls: GroupCalls,
        others: Callable[[], Mapping[int, tuple[str, ...]]],
        rng: random.Random,
        limit_s: float,
    ) -> None:
        self._groups = groups
        self._gate = gate
        self._calls = calls
        self._others = others
        self._rng = rng
        self._limit_s = limit_s
        self._loop = asyncio.get_running_loop()
        self._waiting: list[Reader] = []
        self._silent: set[int] = set()
        """The other coordinator groups that are left out of cuts until they answer again."""
        self._round_trips_s = 0.0
        """How long the rounds of this cut have taken, without the time spent on groups that didn't answer."""
        self._is_running = False
        self._next_s = 0.0
        self._problem = ""
        """Why the last cut failed, if it did."""

    def request(self, client: ClientConnection, request_id: int) -> None:
        if self._next_s - self._loop.time() > QUEUED_S_MAX or len(self._waiting) >= READERS_MAX:
            raise Busy(self._problem or "snapshots are being requested faster than writes may be paused for them")
        self._waiting.append((client, request_id))
        if not self._is_running:
            self._is_running = True
            self._groups.start(self._serve(), "cuts")

    def defer(self, client: ClientConnection, request_id: int, defer_ms: int) -> None:
        """Handle DEFER from the coordinator group that makes a cut."""

        async def drain() -> None:
            if await self._gate.drained():
                client.reply(request_id, [])
            else:
                client.refuse(request_id, Busy(_UNDRAINED))

        if defer_ms:
            self._gate.close_for(defer_ms / 1000)
            self._groups.start(drain(), "drain")
        else:
            self._gate.open()
            client.reply(request_id, [])

    def stop(self) -> None:
        self._calls.close()

    async def _serve(self) -> None:
        readers: list[Reader] = []
        try:
            while self._waiting:
                await asyncio.sleep(max(0.0, self._next_s - self._loop.time()))
                readers, self._waiting = self._waiting, []
                tokens = [self._rng.randbytes(ID_BYTES) for _ in readers]
                try:
                    owners = await self._cut(tokens)
                except RaftKVError as error:
                    self._problem = f"no snapshot could be taken: {error.what if isinstance(error, Busy) else error}"
                    _refuse(readers, self._problem)
                else:
                    self._problem = ""
                    for (client, request_id), token in zip(readers, tokens, strict=True):
                        client.reply(request_id, [token, owners])
                readers = []
        finally:
            self._is_running = False
            _refuse(readers + self._waiting, "the coordinators' leader has changed")

    async def _cut(self, tokens: list[bytes]) -> list[int]:
        """Have the groups pin a consistent state for these readers, and return the gid of each shard's group."""
        cut, self._round_trips_s = self._rng.randbytes(ID_BYTES), 0.0
        gids = await self._find_groups()
        others = await self._find_coordinators()
        began_s = self._loop.time()
        step_s = min(PAUSE_S + PAUSE_ROUND_TRIPS * self._round_trips_s, self._limit_s)
        asked: list[int] = []
        try:
            try:
                await self._drain(others, step_s)
                asked, hold = gids, SnapshotHold(cut, round(1000 * step_s), tokens)
                replies = await self._all({gid: self._ask(gid, hold) for gid in gids}, step_s)
                held = {gid: decode(Held, reply) for gid, reply in replies.items()}
                owners = self._owners(held)
            finally:
                self._gate.open()
                for resume in self._defer_others({} if self._groups.closed else others, 0).values():
                    self._groups.start(_quietly(resume), "end of a deferral")
                now_s = self._loop.time()
                self._next_s = max(self._next_s, began_s - CREDIT_S) + (1 + SPACING) * (now_s - began_s)
            confirms = {gid: SnapshotConfirm(cut, each.term, each.last_index) for gid, each in held.items()}
            await self._all({gid: self._ask(gid, each) for gid, each in confirms.items()}, self._limit_s)
        except RaftKVError:
            for gid in asked:
                self._groups.start(_quietly(self._ask(gid, SnapshotCancel(cut))), "cancel a cut")
            raise
        return owners

    async def _find_groups(self) -> list[int]:
        """Return the groups that serve the shards. An unavailable one is noticed here, before anything is paused."""
        locations = self._groups.locations
        assert locations.latest is not None
        expected = locations.by_group(range(locations.latest.shards))
        answers = await self._answers({gid: self._ask(gid, SnapshotServed()) for gid in expected}, self._limit_s)
        served = {gid: decode(ShardList, each) for gid, each in answers.items() if not isinstance(each, RaftKVError)}
        found = {shard for shards in served.values() for shard in shards}
        missing = [(shard, gid) for gid, shards in expected.items() for shard in shards if shard not in found]
        for shard, gid in missing:
            locations.not_here(shard, gid)
        for shard, gid in missing:
            raise answers[gid] if gid not in served else Busy(f"shard {shard} is migrating")
        return [gid for gid, shards in served.items() if shards]

    async def _find_coordinators(self) -> dict[int, tuple[str, ...]]:
        """Return the other coordinator groups that respond."""
        others = {gid: at for gid, at in self._others().items() if gid not in self._silent}
        answers = await self._answers(self._defer_others(others, 0), self._limit_s, COORDINATOR)
        for gid, answer in answers.items():
            if isinstance(answer, RaftKVError):
                del others[gid]
                self._silent.add(gid)
                self._groups.start(self._await_answer(gid), f"health check of coordinator group {gid}")
        return others

    async def _await_answer(self, gid: int) -> None:
        while addresses := self._others().get(gid):
            with suppress(RaftKVError):
                await self._calls.ask(gid, addresses, CoordinateDefer(0))
                break
            await asyncio.sleep(CHECK_S)
        self._silent.remove(gid)

    async def _drain(self, others: Mapping[int, tuple[str, ...]], step_s: float) -> None:
        async def own() -> None:
            if not await self._gate.drained():
                raise Busy(_UNDRAINED)

        defer_ms = round(1000 * min(2 * step_s, self._limit_s))
        self._gate.close_for(defer_ms / 1000)
        try:
            await self._all({0: own, **self._defer_others(others, defer_ms)}, step_s)
        except RaftKVError:
            raise Busy(_UNDRAINED) from None

    def _owners(self, held: Mapping[int, Held]) -> list[int]:
        latest = self._groups.locations.latest
        assert latest is not None
        owners = {shard: gid for gid, each in held.items() for shard in each.shards}
        for shard in range(latest.shards):
            if shard not in owners:
                raise Busy(f"shard {shard} is migrating")
        return [owners[shard] for shard in range(latest.shards)]

    # ---- requests

    def _ask(self, gid: int, request: PinRequest) -> Ask:
        return partial(self._groups.request, gid, request)

    def _defer_others(self, others: Mapping[int, tuple[str, ...]], defer_ms: int) -> dict[int, Ask]:
        ask = partial(self._calls.ask, timeout_s=max(ANSWER_S, defer_ms / 1000))
        return {gid: partial(ask, gid, at, CoordinateDefer(defer_ms)) for gid, at in others.items()}

    async def _all(self, requests: Mapping[int, Ask], timeout_s: float, role: str = SHARDKV) -> dict[int, Any]:
        """Return each group's reply. Raise the error of one that has none."""
        answers = await self._answers(requests, timeout_s, role)
        for answer in answers.values():
            if isinstance(answer, RaftKVError):
                raise answer
        return answers

    async def _answers(self, requests: Mapping[int, Ask], timeout_s: float, role: str = SHARDKV) -> dict[int, Any]:
        """Send requests to groups concurrently, and return the reply or the error of each, by gid.

        A late request goes on in the background, so that the next cut knows which replica is unresponsive.
        """
        answers: dict[int, Any] = {gid: Busy(f"{GroupId(role, gid)} did not answer in time") for gid in requests}
        asked_s = answered_s = self._loop.time()

        async def record(gid: int) -> None:
            nonlocal answered_s
            try:
                answers[gid] = await requests[gid]()
                answered_s = self._loop.time()
            except RaftKVError as error:
                answers[gid] = error

        if requests:
            await asyncio.wait([self._groups.start(record(gid), "cut") for gid in requests], timeout=timeout_s)
        self._round_trips_s += answered_s - asked_s
        return dict(answers)


_UNDRAINED = "cross-group transactions did not finish in time"


def _refuse(readers: list[Reader], reason: str) -> None:
    for client, request_id in readers:
        client.refuse(request_id, Busy(reason))


async def _quietly(request: Ask) -> None:
    with suppress(RaftKVError):
        await request()
