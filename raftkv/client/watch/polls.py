"""Sends the requests of one watch, and decodes their replies.

Polls go to the group's leader, which learns of commits first. A watcher that reads from followers stays with one
replica, because only the replica that issued a ticket can confirm it. Replicas retain different parts of the history,
so a position counts as gone only after all that respond have said so.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Hashable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from raftkv.client.rpc.calls import Route, fixed_route
from raftkv.client.rpc.cluster import Cluster, bad_reply
from raftkv.client.rpc.replicas import Replicas
from raftkv.client.rpc.retry import Call
from raftkv.client.watch.cursors import Cursor
from raftkv.client.watch.events import Change
from raftkv.machines.collections.events import EVENTS
from raftkv.machines.collections.operations import TYPE_NAMES
from raftkv.protocol.errors import Busy, HandshakeRefused, Unavailable
from raftkv.protocol.frames import first_fields
from raftkv.protocol.replies.watches import COLLECTION, CURRENT, DELETE, EXPIRE, GONE, PUT, RESET, RESUMES, STREAMS, TTL
from raftkv.protocol.requests.reads import FOLLOWER_OK
from raftkv.protocol.requests.watches import WatchPoll, WatchStart

Unlisted = list[tuple[int, bytes | None]]
"""The shards whose pairs a watch still has to list, each with the key after which to continue."""

WAIT_S_MAX: Final = 2.0
"""How long a replica holds a poll without changes. This is also the interval of progress events."""
TICK_SLACK_S: Final = 0.5
"""A replica ends waits only at its ticks, so a poll's attempt gets this much time beyond its wait and a read's."""
FAILOVER_S: Final = 2.5
"""The time that a poll has beyond its wait, to try other replicas."""
OTHER_REPLICA_S: Final = 1.5
"""How long each further replica may take to say whether it has a position."""
BRIEF_WAIT_MS: Final = 1
"""With no wait at all, a watch that can't be confirmed would poll in a busy loop."""
_KINDS: Final = {PUT: "put", TTL: "ttl", DELETE: "delete", EXPIRE: "expire"}


class Reply(NamedTuple):
    """The reply to a POLL; see `WatchPoll`."""

    status: int
    ticket: int = 0
    position: int = 0
    config_num: int = 0
    changes: Sequence[Change] = ()
    positions: Sequence[int] = ()
    left: Sequence[list[int]] = ()
    arrived: Sequence[list[int]] = ()
    pages: Sequence[list[Any]] = ()
    reason: str = ""
    value_bytes: int = 0
    """The total size of the values in `changes`."""


class PollState(Protocol):
    """Where a poll continues. Interim replies advance it, so each attempt reads it anew."""

    gid: int
    ticket: int

    @property
    def cursor(self) -> Cursor: ...


class Polls:
    """The requests for the keys that `prefix` and `flags` select. With `any_replica`, followers serve them, too."""

    def __init__(self, cluster: Cluster, prefix: bytes, flags: int, *, any_replica: bool) -> None:
        self._cluster = cluster
        self._prefix = prefix
        self._flags = flags | RESUMES
        self.selection = (prefix, flags, cluster.timeout_s)
        self._any_replica = any_replica
        self._own: dict[int, Replicas] = {}
        """For each group that is read from any replica, a view in which "the leader" is the last one that answered."""
        self._useful: dict[int, str] = {}
        """For each group, the replica that `poll_each` asks first: the last one that had the changes."""
        self.wait_s = min(WAIT_S_MAX, cluster.timeout_s / 4)
        self.timeout_s = self.wait_s + min(FAILOVER_S, max(OTHER_REPLICA_S, cluster.timeout_s / 2))

    def call(self, timeout_s: float | None = None) -> Call:
        return self._cluster.call("watch", self._prefix or None, timeout_s=timeout_s)

    async def locate(self, shards: int, timeout_s: float | None = None) -> dict[int, Cursor]:
        """Return cursors at the current position of each of the `shards`."""
        cluster, call = self._cluster, self.call(timeout_s)
        cursors: dict[int, Cursor] = {}
        while shards:
            shard = shards.bit_length() - 1
            request = WatchStart(self._flags, self._prefix, shard)
            decode = partial(_started, shard, shards)
            found = await cluster.caller.ask(call, partial(cluster.router.route, shard=shard), request, decode)
            if call.asked_gid in cursors:  # these shards have arrived since the group's first answer
                known = cursors[call.asked_gid]
                arrivals = {new: found.position for new in range(shard + 1) if found.shards >> new & 1}
                offsets = {**known.offsets, **arrivals}
                cursors[call.asked_gid] = Cursor(known.position, found.config_num, known.shards | found.shards, offsets)
            else:
                cursors[call.asked_gid] = found
            shards &= ~found.shards
        return cursors

    @property
    def in_flight(self) -> dict[Hashable, list[Any]]:
        return self._cluster.shared_polls

    async def poll(
        self, state: PollState, unlisted: Unlisted, on_interim: Callable[[Reply], None] | None = None
    ) -> Reply:
        """Poll the group. With `on_interim`, accept interim replies; it must apply each to `state`."""
        call, gid, own_flags = self.call(self.timeout_s), state.gid, self._flags
        call.transfer_s = max(0.0, self._cluster.timeout_s - self.timeout_s)
        if on_interim is not None:
            call.on_interim = lambda body: on_interim(_interim_reply(body))
            own_flags |= STREAMS

        def attempt(route: Route) -> WatchPoll:
            wait_s = self.wait_s if call.last_error is None else 0.0  # a retry has no time left to wait
            call.wait_s = wait_s + TICK_SLACK_S
            flags = own_flags | FOLLOWER_OK if route.replicas is self._own.get(gid) else own_flags
            return WatchPoll(flags, self._prefix, int(wait_s * 1000), state.ticket, *state.cursor.to_wire(), unlisted)

        reply = await self._cluster.caller.ask(call, partial(self._group_route, gid), attempt, _reply)
        return reply if reply.status != GONE else await self.poll_each(state, unlisted)

    async def poll_each(self, state: PollState, unlisted: Unlisted) -> Reply:
        """Poll the group's replicas in turn; each waits for changes only until its next tick. This needs no leader."""
        cluster, gid, flags = self._cluster, state.gid, self._flags | FOLLOWER_OK
        poll = WatchPoll(flags, self._prefix, BRIEF_WAIT_MS, state.ticket, *state.cursor.to_wire(), unlisted)
        route = await cluster.router.group_route(self.call(), gid)
        has_reply = False
        for address in sorted(route.replicas.addresses, key=lambda each: each != self._useful.get(gid)):
            alone = Route(route.config_num, Replicas("shardkv", gid, (address,), cluster.rng))
            call = self.call(OTHER_REPLICA_S)
            call.wait_s = TICK_SLACK_S
            with contextlib.suppress(Unavailable, Busy, HandshakeRefused):
                # Without `any_replica`, a replica that is between leaders would redirect the request.
                reply = await cluster.caller.ask(call, partial(fixed_route, alone), poll, _reply, any_replica=True)
                if reply.status != GONE:
                    self._useful[gid] = address
                    return reply
                has_reply = True
        if not has_reply:
            raise self.call().unavailable(f"no replica of group {gid} answered")
        return Reply(GONE)

    async def _group_route(self, gid: int, call: Call) -> Route:
        route = await self._cluster.router.group_route(call, gid)
        if not self._any_replica and route.replicas.relay is None:  # a relay has few slots, and polls take long
            return route
        own = self._own.get(gid)
        if own is None or own.addresses != route.replicas.addresses:
            own = self._own[gid] = Replicas("shardkv", gid, route.replicas.addresses, self._cluster.rng)
        return Route(route.config_num, own)


def _started(shard: int, wanted: int, body: Any) -> Cursor:
    position, config_num, bitmap = first_fields(body, 3)
    if type(position) is not int or type(config_num) is not int or type(bitmap) is not bytes:
        raise bad_reply("a watch")
    served = int.from_bytes(bitmap, "little")
    if not served >> shard & 1:
        raise bad_reply("a watch")
    return Cursor(position, config_num, served & wanted)


def _reply(body: Any) -> Reply:
    try:
        status, reason = body[:2]
        if status in (GONE, RESET):
            return Reply(status, reason=str(reason))
        status, ticket, position, config_num, records, left, arrived, pages = body[:8]
        is_valid = type(ticket) is type(position) is type(config_num) is int
        changes, positions, value_bytes = [], [], 0
        for record in records:
            at, shard, revision, kind, key, value, ttl_ms = record[:7]
            is_valid = is_valid and type(key) is bytes
            ttl_s = ttl_ms / 1000 or None
            if kind == COLLECTION or (kind == DELETE and value is not None):
                changes.append(_summarised(key, value, revision, shard, ttl_s))
            else:
                changes.append(tuple.__new__(Change, (_KINDS[kind], key, value, revision, shard, ttl_s, None, ())))
            positions.append(at)
            value_bytes += len(value) if value else 0
        if is_valid and (not (left or arrived or pages) or _are_valid(left, arrived, pages)):
            fields = (status, ticket, position, config_num, changes, positions, left, arrived, pages, "", value_bytes)
            return tuple.__new__(Reply, fields)
    except (TypeError, ValueError, LookupError):
        pass
    raise bad_reply("a watch")


def _interim_reply(body: Any) -> Reply:
    reply = _reply(body)
    if reply.status != CURRENT or reply.left or reply.arrived or reply.pages:
        raise bad_reply("a watch")
    return reply


def listed(shard: int, pair: list[Any]) -> Change:
    """Convert a pair of a reply's page."""
    key, value, revision, *rest = pair
    (kind,) = first_fields(rest, 1)
    if type(kind) is int and kind > 0:
        return Change("put", key, None, revision, shard, None, _name(TYPE_NAMES, kind))
    return Change("put", key, value, revision, shard)


def _summarised(key: bytes, summary: bytes, revision: int, shard: int, ttl_s: float | None) -> Change:
    kind, *events = summary
    operations = tuple([_name(EVENTS, number) for number in events])
    if not kind:
        return Change("delete", key, None, revision, shard, None, None, operations)
    is_ttl = {"expire", "persist"}.issuperset(operations)
    return Change("ttl" if is_ttl else "put", key, None, revision, shard, ttl_s, _name(TYPE_NAMES, kind), operations)


def _name(names: Sequence[str], number: int) -> str:
    """A later release may have more types and events."""
    return names[number] if number < len(names) else "unknown"


def _are_valid(left: Any, arrived: Any, pages: Any) -> bool:
    return (
        all([type(field) for field in item] == [int, int, int] for item in left)
        and all([type(field) for field in item] == [int, int] for item in arrived)
        and all(pairs or not more or type(more) is bytes for _, pairs, more in pages)
        and all(len(pair) >= 3 for _, pairs, _ in pages for pair in pairs)
    )
