"""Request routing: caches the shard map, the cluster time (the controllers' clock) and each group's last known leader.

The cache may be stale. Servers reject misrouted requests, and the caller then refreshes the shard map or tries another
replica. The first request that needs the shard map fetches it, and the others wait for that fetch. A client that is in
use also refreshes the cache in the background, and so learns of new controllers before the last known one is gone.

A group that is down can't redirect anybody. A background search then asks the other groups who serves its shards, and
only their answers change a route.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

from raftkv.client.rpc.calls import Caller, Route
from raftkv.client.rpc.deadlines import set_task_deadline
from raftkv.client.rpc.reachability import with_reachable_addresses
from raftkv.client.rpc.replicas import Replicas
from raftkv.client.rpc.retry import Call
from raftkv.client.rpc.searches import Searches, probe_coordinators, search_call, served_shards
from raftkv.client.tasks import gather_ordered
from raftkv.machines.shard_map import NO_GROUP, ShardMap
from raftkv.machines.slots import shard_of
from raftkv.protocol.cluster_versions import FLOOR
from raftkv.protocol.errors import (
    ConnectFailed,
    HandshakeRefused,
    Malformed,
    NoAnswer,
    NotLeader,
    RaftKVError,
    ServerError,
    Timeout,
    WrongGroup,
)
from raftkv.protocol.frames import first_fields
from raftkv.protocol.group_ids import COORDINATOR, SHARDKV, GroupId
from raftkv.protocol.replies.config import ClusterVersionFields, ControllerHealth
from raftkv.protocol.requests.cluster import GetConfig, GetHealth, Locations
from raftkv.protocol.typed import decode

T = TypeVar("T")

LATEST = -1
"""Stands for the number of the latest configuration."""
NO_WAIT = -1
"""In a CONFIG request, makes the controller answer immediately. With any other number, it first waits for a
configuration above that number."""

OWNERLESS_POLL_MS = 1_000
"""How long a controller may wait for a new configuration before it answers, while the map has no group."""

REPLY_MARGIN_S = 0.1
"""A controller must end its wait for a new configuration this long before the client's attempt times out."""

REFRESH_S_MIN = 0.5
"""The minimum interval between map refreshes when a group refuses a shard that the cached map assigns to it. The map
isn't necessarily stale: the group may be lagging."""

EARLIER_MAPS_MAX = 16
"""How many earlier maps are searched and cached, to find other groups that may hold a shard."""
EARLIER_MAP_WAIT_S = 1.0
"""How long a search in earlier maps may wait for each of them. By then the unresponsive group may have recovered."""

SEARCH_WAIT_S = 0.25
"""How long a request that has reached no replica waits for the search, before it tries them again."""

CLUSTER_TIME_OLD_S = 30.0
"""At this age any request starts a refresh in the background, while writes continue with the old cluster time. That
only makes a session seem older than it is, and a session lives for an hour of cluster time."""

CLUSTER_TIME_STALE_S = 600.0
"""At this age a write first waits for the refresh, if a controller answers soon."""

CLUSTER_TIME_WAIT_S = 2.0
"""How long a write waits for that refresh."""

BLOCKING_REFRESH_S = 0.25
"""How long one request of a blocking client waits for a background refresh, which can't run between its calls."""


class Fetched(NamedTuple):
    """A controller's answer to a request for the shard map (CONFIG)."""

    shard_map: ShardMap
    cluster_time_ms: int
    coordinators: Mapping[int, tuple[str, ...]]
    """The addresses of each group of coordinators, by gid; empty if no group has registered."""
    controllers: tuple[str, ...]
    """The controllers' current addresses."""
    locations: Mapping[int, tuple[str, ...]]
    """The addresses of groups that have left the map and have moved since they joined, by gid."""
    cluster_version: int
    """The controllers' cluster version, which the groups follow."""
    own_addresses: Mapping[int, tuple[str, ...]]
    """The members' addresses, by gid, of groups that the controller hasn't reached where they joined."""


class _AllFound(Exception):
    """Ends a search before the remaining groups, which may be gone, have answered."""


class Router:
    """The shard map and the leaders, as one client knows them."""

    def __init__(self, controllers: Sequence[str], caller: Caller, rng: random.Random) -> None:
        self._caller = caller
        self._rng = rng
        self._given = tuple(controllers)
        self._controllers = Route(LATEST, Replicas("controller", 0, self._given, rng))
        self._current_controllers: tuple[str, ...] = ()
        """The controllers' current addresses, from the latest reply."""
        self.more_controllers: Callable[[], Sequence[str]] = lambda: ()
        """Returns further controller addresses. A daemon sets it, because its client may be idle while they change."""
        self.is_blocking = False
        """Whether the event loop stops between the client's calls."""
        self._groups: dict[int, Replicas] = {}
        self._departed: dict[int, Replicas] = {}
        """Groups that have left the map, and may still hold shards that it gives to others."""
        self._coordinators: dict[int, Replicas] = {}
        self._earlier: dict[int, ShardMap] = {}
        self._map: ShardMap | None = None
        self._holders: dict[int, Replicas] = {}
        """The groups that serve shards which the map gives to others, by shard."""
        self._searches = Searches()
        self.cluster_version = 0
        """The highest cluster version that the controllers have reported."""
        self._cluster_time_ms = 0
        self._fetched_at = 0.0
        self._refreshed_at = 0.0
        self._freshen_due = 0.0
        self._unanswered_until = 0.0
        self._next_wait_at = 0.0
        self._lock = asyncio.Lock()
        self._freshening: asyncio.Task[None] | None = None

    @property
    def cluster_time_ms(self) -> int:
        return self._cluster_time_ms

    def fresh_map(self, now: float) -> ShardMap | None:
        """The cached map, if neither it nor the cluster time has to be fetched before a transaction begins."""
        return self._map if now < self._fetched_at + CLUSTER_TIME_OLD_S else None

    @property
    def cached_map(self) -> ShardMap | None:
        return self._map

    async def shard_map(self, call: Call) -> ShardMap:
        """Return the map that was fetched last. Fetch one if there is none yet; raise when `call`'s deadline passes."""
        return self._map or await self._refresh(call, beyond=-1)

    async def cluster_id(self, call: Call) -> bytes:
        """Return the cluster's ID. Only a handshake carries it, so reconnect if the cluster had none at the last
        one."""
        pool = self._caller.pool
        while not pool.cluster_id:
            await self.fetch(call, LATEST)
        return pool.cluster_id

    async def route(self, call: Call, shard: int) -> Route:
        """Return the best known route to the shard. If the map has no group, wait until one joins."""
        if self._is_refresh_due(call):
            await self._refresh_in_background(call)
        while True:
            shard_map = self._map if self._map is not None else await self.shard_map(call)
            refusal = call.last_error
            if type(refusal) is WrongGroup:
                call.last_error = None  # handled here
                await self._after_wrong_group(call, shard_map, shard, refusal)
            elif refusal is not None and isinstance(refusal, (ConnectFailed, NoAnswer, HandshakeRefused)):
                await self._after_unreachable(call, shard)
            shard_map = self._map or shard_map  # others may have fetched a newer one, and its groups, meanwhile
            gid = shard_map.owner(shard)
            group = self._holders.get(shard) or (self._groups[gid] if gid != NO_GROUP else None)
            if group is not None:
                if group.is_down:
                    self._search(group.gid)
                if group.gid != call.asked_gid:
                    call.asked_gid, call.silent_gid, call.all_refused = group.gid, 0, False
                return Route(shard_map.num, group)
            try:
                await self._refresh(call, beyond=shard_map.num, wait_ms=OWNERLESS_POLL_MS)
            except Timeout as error:
                raise call.timed_out(
                    f"no group serves the shards (configuration {shard_map.num}); "
                    "add one with `raftkv-ctl Join GID:ADDR,…`"
                ) from error

    async def group_route(self, call: Call, gid: int) -> Route:
        """Return the route to a group, which may have left the map. Raise Unavailable if its addresses are unknown."""
        if self._is_refresh_due(call):
            await self._refresh_in_background(call)
        shard_map = self._map if self._map is not None else await self.shard_map(call)
        group = self._groups.get(gid) or self._departed.get(gid)
        if group is None or (call.last_error is not None and _is_unreachable(call, group)):
            call.unreached.clear()
            if (
                group is None
                or call.all_refused
                or asyncio.get_running_loop().time() - self._refreshed_at >= REFRESH_S_MIN
            ):
                await self.refresh_addresses(call)
            group = self._groups.get(gid) or self._departed.get(gid) or await self._find(call, gid)
        if group is None:
            raise call.unavailable(f"group {gid} is not in any recent configuration")
        if group.is_down:
            self._search(gid)
        return Route(shard_map.num, group)

    def cached_route(self, key: bytes) -> tuple[ShardMap, int, Replicas] | None:
        """Return the cached map, the key's shard and its group; None if they aren't known. Any thread may call this."""
        shard_map = self._map
        if shard_map is None:
            return None
        shard = shard_of(key, len(shard_map.owners))
        group = self._holders.get(shard) or self._groups.get(shard_map.owners[shard])
        return None if group is None else (shard_map, shard, group)

    def is_cluster_time_fresh(self, now: float) -> bool:
        """Whether `freshen_cluster_time` would do nothing. Any thread may call this."""
        return now < self._freshen_due

    def span_groups(self, shards: Sequence[int]) -> bool:
        """Whether these shards need the known coordinators: they are at several groups, and none is migrating."""
        shard_map = self._map
        if shard_map is None or self._holders or not self._coordinators:
            return False
        return len({shard_map.owners[shard] for shard in shards}) > 1

    async def common_route(self, call: Call, shards: Sequence[int]) -> Route | None:
        """Return the best known route to the group that serves all these shards; None if they span several groups.

        A WrongGroup doesn't say which of several shards it is about. So after one, this only looks for a newer map, and
        not for a group that still serves a migrating shard. Without coordinators, None fails the request, so the groups
        are asked first.
        """
        if len(shards) == 1:
            return await self.route(call, shards[0])
        shard_map = await self.shard_map(call)
        refusal = call.last_error
        if type(refusal) is WrongGroup:
            call.last_error = None  # handled here
            if refusal.config_num > shard_map.num:
                await self._refresh(call, beyond=shard_map.num)
            elif asyncio.get_running_loop().time() - self._refreshed_at >= REFRESH_S_MIN:
                await self._fetch(call, NO_WAIT, 0)
        first = await self.route(call, shards[0])  # waits for a map that has groups
        if self._serves_all(first, shards):
            return first
        if self._coordinators:
            return None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout((call.deadline - self._caller.loop.time()) / 2):
                await self.refresh_addresses(call)
                if not self._coordinators:
                    await self._ask_owners(set(shards), NO_GROUP)
        first = await self.route(call, shards[0])
        return first if self._serves_all(first, shards) else None

    # ---- the coordinators

    @property
    def coordinator_gids(self) -> list[int]:
        """The gids of the coordinator groups that were registered at the last fetch, ascending."""
        return sorted(self._coordinators)

    async def find_coordinators(self, call: Call) -> list[int]:
        """Return the gids of the coordinators' groups; empty if no group has registered.

        Ask the controllers if this client doesn't know any group yet.
        """
        await self.shard_map(call)
        if not self._coordinators:
            await self._fetch(call, NO_WAIT, 0)
        return self.coordinator_gids

    def live_coordinators(self, gid: int) -> int:
        """Return `gid` or, while that coordinator group is down, the next one that isn't.

        Below the floor, another group might not know the transaction's outcome, and would resolve it differently.
        """
        group = self._coordinators.get(gid)
        if self.cluster_version < FLOOR.number or (group is not None and not group.is_down):
            return gid
        for other in sorted(self._coordinators, key=lambda other: (other < gid, other)):
            if not self._coordinators[other].is_down:
                return other
            self._probe_coordinators(other)
        return gid

    async def coordinators_route(self, call: Call, gid: int) -> Route:
        """Return the route to a group of coordinators.

        If none of its replicas can be reached, ask the controllers again: the group may have other addresses by now.
        """
        group = self._coordinators.get(gid)
        if group is not None and _is_unreachable(call, group):
            call.unreached.clear()
            await self.refresh_addresses(call)
            group = self._coordinators.get(gid)
        if group is None:
            raise call.judge_final(call.unavailable(f"coordinator group {gid} is no longer registered"))
        if group.is_down:
            self._probe_coordinators(gid)
        assert self._map is not None
        return Route(self._map.num, group)

    async def refresh_addresses(self, call: Call) -> None:
        """Fetch the map and all addresses again, if a controller answers soon."""
        now = asyncio.get_running_loop().time()
        timeout_s = min(EARLIER_MAP_WAIT_S, call.deadline - now)
        if timeout_s > 0:
            subrequest = self._caller.call("the group's addresses", None, is_write=False, timeout_s=timeout_s)
            with contextlib.suppress(RaftKVError):
                self._update(await self.fetch(subrequest, LATEST), now)

    # ---- cluster time

    async def freshen_cluster_time(self, call: Call, stale_s: float | None = None) -> None:
        """Refresh the cached cluster time if it is old. This precedes a write's first attempt.

        The write doesn't wait for that unless the cached value is older than `stale_s` (by default
        `CLUSTER_TIME_STALE_S`). Even then it waits for `CLUSTER_TIME_WAIT_S` at most, and not at all if no controller
        answered recently.
        """
        now = self._caller.loop.time()
        is_stale = now - self._fetched_at >= (CLUSTER_TIME_STALE_S if stale_s is None else stale_s)
        if self._map is None or now < (self._unanswered_until if is_stale else self._freshen_due):
            return
        freshening = self._start_freshening()
        if is_stale:
            await asyncio.wait([freshening], timeout=min(CLUSTER_TIME_WAIT_S, call.deadline - now))

    async def renew_cluster_time(self, call: Call) -> None:
        """Fetch the cluster time now, because a server rejected it as too old. Raise when `call`'s deadline passes."""
        await self._fetch(call, NO_WAIT, 0)

    async def controllers_route(self, call: Call) -> Route:
        """Return the route to the controllers: the given addresses, plus the current ones if all of those fail.

        The given ones may be published ports, and then the others can't be reached from here.
        """
        replicas = self._controllers.replicas
        if replicas.is_unreachable or _is_unreachable(call, replicas):
            self._add_current_controllers()
        return self._controllers

    @property
    def controllers(self) -> tuple[str, ...]:
        """The addresses at which this client looks for the controllers at present."""
        return self._controllers.replicas.addresses

    @property
    def current_controllers(self) -> tuple[str, ...]:
        return self._current_controllers

    async def follow_controllers(self, call: Call) -> str:
        """Save the controllers' current addresses, and return the authentication mode. This needs no login.

        The connection is not kept, because daemons limit those that don't log in.
        """
        try:
            health = await self._caller.ask(call, self.controllers_route, GetHealth(), _health)
        except RaftKVError:
            self._add_current_controllers()  # a removed controller may still answer
            raise
        finally:
            self._caller.pool.keep_only(())
        self._current_controllers = tuple(filter(None, health.members.values()))
        return health.auth.mode

    async def fetch(self, call: Call, num: Any) -> Fetched:
        """Ask a controller for shard map `num`, bypassing the cache. Raise NoSuchConfig and what `calls` raises.

        `num` may come from a program. With `int`, compiled code would raise TypeError where servers raise BadRequest.
        """
        return await self._ask(call, GetConfig(num, NO_WAIT, 0))

    async def fetch_beyond(self, call: Call, num: Any) -> Fetched:
        """Long-poll a controller for a shard map whose number is above `num`.

        The controller answers before the attempt times out, even if there is no new one.
        """
        wait_ms = int(1000 * (call.attempt_s(asyncio.get_running_loop().time()) - REPLY_MARGIN_S))
        return await self._ask(call, GetConfig(LATEST, num, max(0, wait_ms)))

    async def close(self) -> None:
        await self._searches.close()
        if self._freshening is not None:
            self._freshening.cancel()
            await asyncio.gather(self._freshening, return_exceptions=True)

    # ---- internals

    def _add_current_controllers(self) -> None:
        replicas = self._controllers.replicas
        addresses = tuple(dict.fromkeys((*self._given, *self._current_controllers, *self.more_controllers())))
        if addresses != replicas.addresses:
            self._controllers = Route(LATEST, replicas.at(addresses))

    def _is_refresh_due(self, call: Call) -> bool:
        started_s = call.deadline - call.timeout_s  # cheaper than reading the clock
        return started_s >= self._freshen_due and self._map is not None

    async def _refresh_in_background(self, call: Call) -> None:
        freshening, now = self._start_freshening(), self._caller.loop.time()
        if self.is_blocking and now >= self._next_wait_at:
            self._next_wait_at = now + CLUSTER_TIME_WAIT_S
            await asyncio.wait([freshening], timeout=min(BLOCKING_REFRESH_S, (call.deadline - now) / 4))

    def _start_freshening(self) -> asyncio.Task[None]:
        if self._freshening is None:
            self._freshening = self._caller.loop.create_task(self._freshen(), name="refresh cluster time")
        return self._freshening

    async def _ask(self, call: Call, request: GetConfig) -> Fetched:
        """Send a CONFIG request, and save the controllers' addresses from the reply."""
        fetched = await self._caller.ask(call, self.controllers_route, request, _fetched)
        if (
            not self._caller.pool.cluster_id
        ):  # without it, this map would be used for a later cluster at these addresses
            self._caller.pool.drop_unidentified()
            await self._caller.ask(call, self.controllers_route, GetConfig(LATEST, NO_WAIT, 0), _fetched)
        self._current_controllers = fetched.controllers
        if fetched.own_addresses:
            pool, left_s = self._caller.pool, call.deadline - asyncio.get_running_loop().time()
            shard_map = await with_reachable_addresses(pool, fetched.shard_map, fetched.own_addresses, left_s)
            return fetched._replace(shard_map=shard_map)
        return fetched

    async def _after_wrong_group(self, call: Call, shard_map: ShardMap, shard: int, refusal: WrongGroup) -> None:
        """Update the shard's route after a WrongGroup.

        There may be a newer map. Also, during a migration the shard's owner in the map isn't its holder, the group that
        serves it. The refusal names the holder. That is used even if the refusing group lags behind the map: until it
        has caught up, no other group knows where the shard is.

        When a holder refuses, the owner is asked again. If other requests have learned of a holder meanwhile, that one
        is asked first.
        """
        if refusal.config_num > shard_map.num:
            shard_map = await self._refresh(call, beyond=shard_map.num)
        elif asyncio.get_running_loop().time() - self._refreshed_at >= REFRESH_S_MIN:
            shard_map = await self._fetch(call, NO_WAIT, 0)
        holder = self._holders.get(shard)
        if holder is not None:
            if holder.gid == call.asked_gid:
                del self._holders[shard]
        elif refusal.holder_gid not in (call.asked_gid, shard_map.owner(shard)):
            holder = await self._find(call, refusal.holder_gid)
            if holder is not None and shard_map is self._map:
                self._holders[shard] = holder

    async def _after_unreachable(self, call: Call, shard: int) -> None:
        """If the request has reached no replica of the shard's group, give the search a moment to find another route.

        If all have refused it, the next refusal is final, so the request waits for a whole search.
        """
        group = self._group_of(shard)
        if group is None or not _is_unreachable(call, group):
            return
        call.unreached.clear()
        call.last_error = None  # handled here
        if call.all_refused:
            await self.refresh_addresses(call)
        if call.denial is None:
            call.silent_gid = group.gid
            search = self._search(group.gid, is_urgent=call.all_refused)
            await _wait_for(search, call, math.inf if call.all_refused else SEARCH_WAIT_S)

    def _group_of(self, shard: int) -> Replicas | None:
        assert self._map is not None
        return self._holders.get(shard) or self._groups.get(self._map.owner(shard))

    def _serves_all(self, route: Route, shards: Sequence[int]) -> bool:
        for shard in shards:
            group = self._group_of(shard)
            if group is None or group.gid != route.replicas.gid:
                return False
        return True

    def _search(self, gid: int, *, is_urgent: bool = False) -> asyncio.Task[None] | None:
        """Start a search for the shards that are routed to `gid`."""
        return self._searches.start(GroupId(SHARDKV, gid), partial(self._locate_shards, gid), is_urgent=is_urgent)

    async def _locate_shards(self, gid: int) -> None:
        if self._caller.loop.time() - self._refreshed_at >= REFRESH_S_MIN:
            await self.refresh_addresses(search_call(self._caller))
        assert self._map is not None
        routed = {shard: self._group_of(shard) for shard in range(self._map.shards)}
        if shards := {shard for shard, group in routed.items() if group is not None and group.gid == gid}:
            await self._ask_owners(shards, gid)

    async def _ask_owners(self, missing: set[int], silent_gid: int) -> None:
        """Ask the present and past owners of these shards which of them they serve, and route the shards there.

        A past owner still serves a shard if the new one never requested the handoff.
        """
        await self._earlier_map(search_call(self._caller), lambda _: False)  # fills the cache
        latest = self._map
        assert latest is not None
        maps = [*(self._earlier[num] for num in sorted(self._earlier)), latest]
        owners = {each.owner(shard): each for each in maps for shard in sorted(missing)}
        others = [self.replicas(each, gid) for gid, each in owners.items() if gid not in (silent_gid, NO_GROUP)]
        with contextlib.suppress(_AllFound):
            await gather_ordered([self._ask_owner(group, latest, missing) for group in others], len(others))

    async def _ask_owner(self, group: Replicas, latest: ShardMap, missing: set[int]) -> None:
        served = await served_shards(self._caller, Route(latest.num, group), missing)
        assert self._map is not None
        if self._map.num == latest.num:
            for shard in served:
                if latest.owner(shard) == group.gid:
                    self._holders.pop(shard, None)
                else:  # its addresses may have changed meanwhile
                    self._holders[shard] = self._groups.get(group.gid) or self._departed.get(group.gid) or group
        missing.difference_update(served)
        if not missing:
            raise _AllFound

    def _probe_coordinators(self, gid: int) -> None:
        """Check in the background whether a coordinator group has recovered or moved."""
        self._searches.start(GroupId(COORDINATOR, gid), partial(self._probe, gid))

    async def _probe(self, gid: int) -> None:
        await self.refresh_addresses(search_call(self._caller))
        if gid in self._coordinators:
            await probe_coordinators(self._caller, Route(LATEST, self._coordinators[gid]))

    async def _find(self, call: Call, gid: int) -> Replicas | None:
        """Return the replicas of a group, or None if neither the latest map nor one of those before it has the group.

        A group that has left the map is found, too: it serves its shards until they have moved.
        """
        if gid in self._groups or gid <= NO_GROUP:
            return self._groups.get(gid)
        earlier = await self._earlier_map(call, lambda shard_map: gid in shard_map.groups)
        return None if earlier is None else self.replicas(earlier, gid)

    def replicas(self, shard_map: ShardMap, gid: int) -> Replicas:
        """Return a group's replicas. If the group isn't cached, take its addresses from `shard_map`."""
        known = self._groups.get(gid) or self._departed.get(gid)
        if known is None:
            known = self._departed[gid] = Replicas("shardkv", gid, shard_map.groups[gid], self._rng)
        return known

    async def _earlier_map(self, call: Call, matches: Callable[[ShardMap], bool]) -> ShardMap | None:
        """Search the maps before the latest one, backwards: EARLIER_MAPS_MAX, or until no controller answers."""
        assert self._map is not None
        for num in range(self._map.num - 1, max(0, self._map.num - 1 - EARLIER_MAPS_MAX), -1):
            known = self._earlier.get(num)
            if known is None:
                left_s = call.deadline - asyncio.get_running_loop().time()
                if left_s <= 0:
                    break
                timeout_s = min(EARLIER_MAP_WAIT_S, left_s)
                subrequest = self._caller.call("an earlier shard map", None, is_write=False, timeout_s=timeout_s)
                try:
                    known = (await self.fetch(subrequest, num)).shard_map
                except RaftKVError:
                    break
                if len(self._earlier) >= EARLIER_MAPS_MAX:
                    del self._earlier[min(self._earlier)]
                self._earlier[num] = known
            if matches(known):
                return known
        return None

    async def _refresh(self, call: Call, *, beyond: int, wait_ms: int = 0) -> ShardMap:
        """Return a map with a number above `beyond`, or the latest one if no such map is made within `wait_ms`."""
        await call.before_deadline(self._lock.acquire(), "the shard map did not arrive")
        try:
            if self._map is not None and self._map.num > beyond:
                return self._map  # another request fetched it meanwhile
            return await self._fetch(call, beyond if wait_ms else NO_WAIT, wait_ms)
        finally:
            self._lock.release()

    async def _fetch(self, call: Call, wait_after: int, wait_ms: int) -> ShardMap:
        loop = asyncio.get_running_loop()
        subrequest = call.subrequest("the shard map")
        wait_ms = max(0, min(wait_ms, int(1000 * (subrequest.attempt_s(loop.time()) - REPLY_MARGIN_S))))
        request = GetConfig(LATEST, wait_after if wait_ms else NO_WAIT, wait_ms)
        asked_at = loop.time()
        try:
            fetched = await self._ask(subrequest, request)
        except RaftKVError as error:  # this says nothing about the outcome of `call`
            call.tried.update(subrequest.tried)
            if isinstance(error, Timeout):
                was_brief = loop.time() - asked_at < call.timeout_s / 4
                if call.asked_gid and was_brief:  # the group used up the timeout
                    raise call.deadline_error(f"group {call.asked_gid} did not serve the shard") from None
                raise call.deadline_error("no leader of the controllers answered", "controllers") from None
            raise call.judge_final(error) from None
        self._update(fetched, asked_at)
        assert self._map is not None
        return self._map

    def _update(self, fetched: Fetched, asked_at: float) -> None:
        self._refreshed_at = asked_at
        self.cluster_version = max(self.cluster_version, fetched.cluster_version)
        if fetched.cluster_time_ms >= self._cluster_time_ms:
            self._cluster_time_ms = fetched.cluster_time_ms
            self._fetched_at = asked_at
            self._freshen_due = asked_at + CLUSTER_TIME_OLD_S
        shard_map, latest = fetched.shard_map, self._map
        if latest is not None and shard_map.num < latest.num:
            return
        self._update_addresses("coordinator", self._coordinators, fetched.coordinators)
        for gid in self._coordinators.keys() - fetched.coordinators.keys():
            del self._coordinators[gid]
        if latest is None or shard_map.num > latest.num:
            self._holders.clear()
            self._searches.end_pauses()
            self._departed = {gid: group for gid, group in self._groups.items() if gid not in shard_map.groups}
            for gid in self._departed:
                del self._groups[gid]
            self._map = shard_map
        have_moved = self._update_addresses("shardkv", self._groups, shard_map.groups)
        have_moved |= self._update_addresses("shardkv", self._departed, fetched.locations)
        if latest is self._map and not have_moved:
            return
        self._map = shard_map
        for shard, holder in self._holders.items():
            self._holders[shard] = self._groups.get(holder.gid) or self._departed.get(holder.gid) or holder
        known_now = [*self._groups.values(), *self._departed.values(), *self._coordinators.values()]
        addresses_now = {address for group in known_now for address in group.addresses}
        self._caller.pool.keep_only(addresses_now | {*self._controllers.replicas.addresses, *self._current_controllers})

    def _update_addresses(self, role: str, known: dict[int, Replicas], present: Mapping[int, tuple[str, ...]]) -> bool:
        """Replace the `known` replicas of groups whose addresses have changed. Return whether any did.

        Addresses can change without a new configuration.
        """
        moved = {gid: at for gid, at in present.items() if gid not in known or known[gid].addresses != at}
        for gid, addresses in moved.items():
            group = known.get(gid)
            known[gid] = Replicas(role, gid, addresses, self._rng) if group is None else group.at(addresses)
        return bool(moved)

    async def _freshen(self) -> None:
        set_task_deadline(None)  # all requests share this refresh
        loop = asyncio.get_running_loop()
        try:
            while True:
                began_s = loop.time()
                call = Call(
                    "cluster time", None, is_write=False, now=began_s, timeout_s=CLUSTER_TIME_WAIT_S, rng=self._rng
                )
                try:
                    await self._fetch(call, NO_WAIT, 0)
                except RaftKVError:
                    self._freshen_due = loop.time() + CLUSTER_TIME_OLD_S  # keep the old value
                    self._add_current_controllers()  # this request may be too short to find all given ones unreachable
                    if not _was_suspended(call, loop.time()):
                        self._unanswered_until = self._freshen_due
                if not _was_suspended(call, loop.time()):
                    return
        finally:
            self._freshening = None


def split_by_group(items: Iterable[T], gid_of: Callable[[T], int], most: int) -> list[tuple[int, list[T]]]:
    """Divide keys or shards into requests: (gid, up to `most` items of that group), by ascending gid."""
    by_group: dict[int, list[T]] = {}
    for item in items:
        by_group.setdefault(gid_of(item), []).append(item)
    return [(gid, own[at : at + most]) for gid, own in sorted(by_group.items()) for at in range(0, len(own), most)]


async def _wait_for(search: asyncio.Task[None] | None, call: Call, timeout_s: float) -> None:
    if search is not None:
        await asyncio.wait([search], timeout=min(timeout_s, call.deadline - asyncio.get_running_loop().time()))


def _was_suspended(call: Call, now: float) -> bool:
    """Whether the event loop has stopped during a request. Its reply may then be hours old, and a timeout is void."""
    return now > call.deadline + call.timeout_s


def _is_unreachable(call: Call, group: Replicas) -> bool:
    """Whether every known address of the group is unresponsive or belongs to another node."""
    return all(address in call.unreached or address in call.refused for address in group.addresses)


_UNCONFIRMED: Final = 10
"""The position of the unconfirmed groups' own addresses in a CONFIG reply."""


def _fetched(body: Any) -> Fetched:
    """Decode a controller's answer to a request for the shard map. Raise ServerError if it has another form."""
    encoded_map, cluster_time_ms, _, coordinators, cluster_version, controllers, locations = first_fields(body, 7)
    if type(encoded_map) is not bytes or type(cluster_time_ms) is not int:
        raise ServerError(ServerError.code, "its CONFIG reply does not contain a shard map and a cluster time")
    try:
        if type(controllers) is not list or not all(type(address) is str for address in controllers):
            raise ValueError("the controllers' addresses are not an array of strings")
        return Fetched(
            ShardMap.decode(encoded_map),
            cluster_time_ms,
            _locations(coordinators),
            tuple(controllers),
            _locations(locations),
            decode(ClusterVersionFields, cluster_version).number,
            _locations(body[_UNCONFIRMED]) if len(body) > _UNCONFIRMED else {},  # sent only if there are any
        )
    except (ValueError, Malformed) as error:
        raise ServerError(ServerError.code, str(error)) from None


def _health(body: Any) -> ControllerHealth:
    health = decode(ControllerHealth, body)
    if health.leader is None or not health.auth.ready:  # it may be removed, cut off, or still without its user table
        raise NotLeader(None)
    return health


def _locations(groups: Any) -> dict[int, tuple[str, ...]]:
    """Return the addresses of groups by gid, without those that have none. Raise Malformed."""
    return {gid: addresses for gid, addresses in decode(Locations, groups) if addresses}
