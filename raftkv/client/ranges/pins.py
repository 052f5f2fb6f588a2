"""`Pins`: the client's side of one snapshot. It has the groups pin a state, sends reads there, and keeps it alive.

A pin stays at the replica that made it, which usually still leads. If the leader doesn't have it, the others are asked.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from raftkv.client.rpc.calls import Route
from raftkv.client.rpc.cluster import Cluster, bad_reply
from raftkv.client.rpc.deadlines import set_task_deadline
from raftkv.client.rpc.retry import Call
from raftkv.client.rpc.routing import LATEST
from raftkv.client.tasks import gather_ordered
from raftkv.client.values import read_time_s
from raftkv.protocol import typed
from raftkv.protocol.errors import (
    BadRequest,
    Busy,
    ConnectFailed,
    ConnectionLost,
    HandshakeRefused,
    NoAnswer,
    NotLeader,
    RaftKVError,
    SnapshotLost,
    Timeout,
    Unavailable,
)
from raftkv.protocol.limits import CONNECT_TIMEOUT_S, ID_BYTES, PIN_IDLE_S, PIN_RENEWAL_S
from raftkv.protocol.request_codec import encode
from raftkv.protocol.requests.coordinators import CoordinateSnapshot
from raftkv.protocol.requests.pins import Cut, ShardList, SnapshotOpen, SnapshotRelease
from raftkv.protocol.requests.reads import NO_FLAGS, PinnedRead, ReadRequest, ReadShards

T = TypeVar("T")

CUT_WAIT_S = 3.0
CUT_WAIT_SHARE = 0.3
"""How much longer than other reads the coordinators may take to answer: at least this share of the timeout."""
RELEASE_S = 1.0
GROUPS_AT_ONCE = 64


class Pins:
    """The pinned state of all groups. `renewal` is the task that keeps it from expiring."""

    def __init__(self, cluster: Cluster, cut: Cut) -> None:
        self._cluster = cluster
        self._cut = cut
        self._taken_s = time.time()
        self._shard_of = {gid: shard for shard, gid in enumerate(cut.owners)}
        """One pinned shard of each group."""
        self._holders: dict[int, str] = {}
        """The address of each group's pin, if it was found at a replica that no longer leads."""
        self.renewal = asyncio.get_running_loop().create_task(self._renew(), name="renewal of a snapshot")
        cluster.on_close[self._stop] = None

    @property
    def owners(self) -> list[int]:
        """The gid of the group that has pinned each shard."""
        return self._cut.owners

    async def read(self, call: Call, read: ReadRequest, decode: Callable[[Any], T]) -> T:
        """A `ReadAt` for the pinned state."""
        if self._stop not in self._cluster.on_close:
            raise BadRequest("the snapshot is closed, or belongs to the parent of this process")
        gid, request = self._cut.owners[read.shard], PinnedRead(read, self._cut.token)

        async def leader_route(call: Call) -> Route:
            has_failed = call.last_error is not None and call.denial is None
            route = await self._route(call, gid)
            shard_map = self._cluster.router.cached_map
            if has_failed and shard_map is not None and gid not in shard_map.groups:
                raise SnapshotLost(f"group {gid} has left")  # it may never have a leader again
            return route

        def decode_as_of_cut(reply: Any) -> T:
            previous = read_time_s.set(self._taken_s)
            try:
                return decode(reply)
            finally:
                read_time_s.reset(previous)

        if gid not in self._holders:
            with suppress(SnapshotLost):
                return await self._cluster.caller.ask(call, leader_route, request, decode_as_of_cut)
        return decode_as_of_cut(await self._ask_each(call, await self._route(call, gid), request))

    async def _route(self, call: Call, gid: int) -> Route:
        try:
            return Route(LATEST, (await self._cluster.router.group_route(call, gid)).replicas)
        except Unavailable:
            raise SnapshotLost(f"group {gid}, which held it, has left, and its addresses can't be found") from None

    async def _ask_each(self, call: Call, route: Route, request: PinnedRead) -> Any:
        """Find the pin at a replica that no longer leads. One that doesn't answer is retried, unless it has exited."""
        gid, loop = route.replicas.gid, asyncio.get_running_loop()
        candidates = [self._holders[gid]] if gid in self._holders else list(route.replicas.addresses)
        while candidates and loop.time() < call.deadline:
            address = candidates.pop(0)
            try:
                channel = await self._cluster.pool.get(address, timeout_s=CONNECT_TIMEOUT_S)
                channel.check_server(route.replicas.role, gid)
                reply = await channel.request(*encode(request), timeout_s=max(call.attempt_s(loop.time()), 0.001))
            except (NotLeader, SnapshotLost, HandshakeRefused):
                pass
            except (Unavailable, ConnectionLost, Busy) as error:
                if not (isinstance(error, ConnectFailed) and error.is_refused):
                    candidates.append(address)
                    await asyncio.sleep(call.next_backoff_s())
            else:
                self._holders[gid] = address
                return reply
        raise SnapshotLost(f"the replica of group {gid} that held it has restarted, is unreachable, or has dropped it")

    async def _renew(self) -> None:
        set_task_deadline(None)

        async def renew(shard: int) -> None:
            with suppress(RaftKVError):  # the next read reports it
                call = self._cluster.call("renewal of a snapshot", timeout_s=PIN_RENEWAL_S)
                await self.read(call, ReadShards(NO_FLAGS, shard), list)

        while True:
            await asyncio.sleep(PIN_RENEWAL_S)
            await gather_ordered(map(renew, self._shard_of.values()), GROUPS_AT_ONCE)

    def _stop(self) -> None:
        self._cluster.on_close.pop(self._stop, None)
        self.renewal.cancel()

    async def release(self) -> None:
        """Drop the pins. If a group doesn't answer soon, keep trying in the background."""
        cluster = self._cluster
        cluster.reset_after_fork()
        if self._stop not in cluster.on_close:
            return
        self._stop()
        pinned = dict.fromkeys(self._shard_of)

        async def release(gid: int) -> None:
            call = cluster.call("release of a snapshot", timeout_s=RELEASE_S)
            request = SnapshotRelease(self._cut.token)
            try:
                if gid in self._holders:
                    channel = await cluster.pool.get(self._holders[gid], timeout_s=RELEASE_S)
                    await channel.request(*encode(request), timeout_s=RELEASE_S)
                else:
                    await cluster.caller.ask(call, partial(self._route, gid=gid), request, list)
            except RaftKVError as error:
                if isinstance(error, (Unavailable, ConnectionLost, Busy)):
                    return
            del pinned[gid]

        async def keep_releasing() -> None:
            while pinned:
                await asyncio.sleep(RELEASE_S)
                await gather_ordered(map(release, list(pinned)), GROUPS_AT_ONCE)

        try:
            await gather_ordered(map(release, self._shard_of), GROUPS_AT_ONCE)
        except asyncio.CancelledError:
            cluster.release_later(keep_releasing, PIN_IDLE_S)
            raise
        if pinned:
            cluster.release_later(keep_releasing, PIN_IDLE_S)


async def pin(cluster: Cluster, timeout_s: float | None = None) -> Pins:
    """Take a snapshot. One group that serves all shards can do that alone, unless a transaction is prepared there."""
    call, router = cluster.call("snapshot", timeout_s=timeout_s), cluster.router
    shard_map = await router.shard_map(call)
    if not router.coordinator_gids:
        await router.renew_cluster_time(call)  # groups or coordinators may have come or gone
    while await router.common_route(call, range(shard_map.shards)) is not None:
        token = await _open(cluster, call)
        if token is not None:
            return Pins(cluster, Cut(token, [call.asked_gid] * shard_map.shards))
        if await router.find_coordinators(call):
            break
        await call.before_deadline(asyncio.sleep(call.next_backoff_s()), "no group served all shards")
    gids = await router.find_coordinators(call)
    if not gids:
        raise call.unavailable(
            "the shards are in several groups, and no coordinator is registered; start coordinators with "
            "`raftkv coordinator`"
        )
    cut = await _ask_coordinators(cluster, call, gids[0])  # one group makes all cuts, so that it can space them
    if len(cut.owners) != shard_map.shards:
        raise bad_reply("a snapshot")
    return Pins(cluster, cut)


async def _open(cluster: Cluster, call: Call) -> bytes | None:
    """Ask the group of shard 0 for a snapshot of its own. Return the token, or None if the group can't give one."""
    token = b""

    def request(route: Route) -> SnapshotOpen:
        nonlocal token
        token = cluster.rng.randbytes(ID_BYTES)
        return SnapshotOpen(token)

    route_of = partial(cluster.router.route, shard=0)
    shards = await cluster.caller.ask(call, route_of, request, partial(typed.decode, ShardList))
    return token if shards else None


async def _ask_coordinators(cluster: Cluster, call: Call, gid: int) -> Cut:
    """Ask group `gid` for a cut, or the next one while it is down.

    If the deadline interrupts a cut, raise the reason for which the previous one failed.
    """
    refusal: Busy | None = None

    async def route_of(call: Call) -> Route:
        nonlocal refusal
        if not isinstance(call.last_error, NoAnswer):
            refusal = call.last_error if isinstance(call.last_error, Busy) else None
        return await cluster.router.coordinators_route(call, cluster.router.live_coordinators(gid))

    call.wait_s = max(CUT_WAIT_S, CUT_WAIT_SHARE * call.timeout_s)
    try:
        return await cluster.caller.ask(call, route_of, CoordinateSnapshot(), partial(typed.decode, Cut))
    except Timeout as timeout:
        raise refusal or timeout from None
