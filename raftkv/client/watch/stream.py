"""`Watch`: follows every group that has a watched shard, and merges their replies into one stream of events.

One task per group polls, while the queue of events has room. A slow consumer therefore only polls later. Each reply,
also an interim one, is applied to the cursors atomically, so they always describe exactly the events that were queued.

A listing is part of the stream: a reply has pages only after all changes up to the state from which they were read.
Changes of keys that aren't listed yet are dropped.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import zlib
from collections import deque
from itertools import islice
from types import TracebackType
from typing import Final

from raftkv.client.ranges.scan import has_tag
from raftkv.client.rpc.calls import log
from raftkv.client.rpc.cluster import Cluster
from raftkv.client.rpc.deadlines import set_task_deadline
from raftkv.client.values import as_key
from raftkv.client.watch.cursors import Cursor, Cursors, Scope, covers_once, decode_token
from raftkv.client.watch.events import Changes, Event, Progress, Reset, Synced
from raftkv.client.watch.polls import Polls, Reply, Unlisted, listed
from raftkv.client.watch.sharing import Poller
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import BadRequest, Busy, RaftKVError, Unavailable, WrongCluster, WrongPeer, show
from raftkv.protocol.limits import WATCH_LISTED_SHARDS_MAX
from raftkv.protocol.replies.watches import CONFIRMED, CURRENT, EXACT, GONE, PARTIAL, RESET
from raftkv.protocol.requests.reads import KEYS_ONLY
from raftkv.protocol.runtime.meters import task_meter

QUEUED_EVENTS_MAX: Final = 8
EVENT_BYTES: Final = 256 * 1024
"""No poll begins while so many events are queued; one also counts once for each EVENT_BYTES of its values. The polls in
flight still add theirs."""
STALL_S_MIN: Final = 1.5
"""A watch waits at least so long for progress, whatever the client's timeout: a confirmation takes up to two ticks."""
PROBE_S: Final = 1.0
"""How long the watch looks for the shards of a silent group at other groups."""
RETRY_S: Final = 0.1
OVERRUN_S_MAX: Final = STALL_S_MIN / 2 + 2 * PROBE_S + RETRY_S + 0.5
"""By how much absorbed replies, a failed poll, the probe's two requests and the pause may exceed the poll's timeout."""
GONE_REASON: Final = "no replica has the changes since the watch's position"


class _Feed(Poller):
    """The polling of one group. All writes to its shards that were acknowledged before `as_of` have been queued.

    It has made no progress for `stalled_s` before `since_s`.
    """

    __slots__ = ("as_of", "since_s", "stalled_s", "task", "watch")

    def __init__(self, watch: Watch, gid: int, task: asyncio.Task[None], as_of: float) -> None:
        super().__init__(gid)
        self.watch = watch
        self.task = task
        self.as_of = as_of
        self.since_s = self.stalled_s = 0.0

    @property
    def cursor(self) -> Cursor:
        return self.watch._cursors[self.gid]

    @property
    def is_stopped(self) -> bool:
        return self.watch._feeds.get(self.gid) is not self

    def take(self, reply: Reply, ticket_s: float) -> None:
        self.watch._take(self.gid, self, reply, ticket_s)

    def absorb(self, reply: Reply, ticket_s: float, now_s: float) -> bool:
        if reply.left or self.watch._load + reply.value_bytes // EVENT_BYTES >= QUEUED_EVENTS_MAX - 1:
            return False
        if reply.status == CONFIRMED:
            self.since_s, self.stalled_s = now_s, 0.0
        elif reply.status != CURRENT or now_s - self.since_s > STALL_S_MIN / 2:
            return False
        self.take(reply, ticket_s)
        return True


class Watch:
    """A stream of events, created by `RaftKV.watch`. Enter it with `async with`, and iterate over it.

    The iteration ends when the watch is closed. It raises Unavailable if the watch has made no progress for the
    client's timeout, and Denied or NotAuthenticated after a revocation. `token` then allows resuming.

    With `keep_waiting`, a lack of progress raises nothing. `outage` has the error instead, until progress resumes.
    """

    def __init__(
        self,
        cluster: Cluster,
        prefix: bytes | str,
        key: bytes | str | None,
        *,
        initial: bool,
        after: str | None,
        keys_only: bool,
        any_replica: bool,
        keep_waiting: bool = False,
    ) -> None:
        self._prefix = as_key(prefix, "prefix")
        if key is not None:
            if self._prefix:
                raise BadRequest("specify either a prefix or a key to watch, not both")
            self._prefix = as_key(key)
        self._is_exact = key is not None
        self._scope = Scope(b"", zlib.crc32(self._prefix, self._is_exact))
        self._resumed = None if after is None else decode_token(after)
        if self._resumed is not None:
            scope, _ = self._resumed
            if scope.filter_crc != self._scope.filter_crc:
                raise BadRequest("the watch token belongs to another key or prefix; watch that one, or omit the token")
        self._cluster = cluster
        self._initial = initial
        self._keeps_waiting = keep_waiting
        self._outages: dict[int, RaftKVError] = {}
        """The errors that `keep_waiting` has withheld, by gid."""
        flags = (EXACT if self._is_exact else 0) | (KEYS_ONLY if keys_only else 0)
        self._polls = Polls(cluster, self._prefix, flags, any_replica=any_replica)
        self._shards = 0
        self._cursors: dict[int, Cursor] = {}
        """Replaced on each change, because events refer to it."""
        self._unlisted: dict[int, bytes | None] = {}
        """The shards that are still being listed, each with the last key listed."""
        self._feeds: dict[int, _Feed] = {}
        self._tasks: dict[asyncio.Task[None], None] = {}  # ordered, so that simulations are reproducible
        self._events: deque[Event] = deque()
        self._weights: deque[int] = deque()
        self._load = 0
        """What each queued event counts towards QUEUED_EVENTS_MAX, and the sum."""
        self._readers: list[asyncio.Future[None]] = []
        """The consumers that wait. An `asyncio.Event` would double the objects that each event allocates."""
        self._has_room = asyncio.Event()
        self._delivered: Event | None = None
        self._progress_s = -math.inf
        self._error: BaseException | None = None
        self._ended: asyncio.Future[None] | None = None
        self._is_closed_early = False

    @property
    def token(self) -> str:
        """The token of the last event delivered, or of the watch's start."""
        if self._delivered is None:
            raise BadRequest("the watch has not started; enter it with a `with` statement")
        return self._delivered.token

    @property
    def outage(self) -> RaftKVError | None:
        """The error that would have ended this watch without `keep_waiting`; None while it makes progress."""
        return next(iter(self._outages.copy().values()), None)  # the blocking client reads this in another thread

    async def __aenter__(self) -> Watch:
        if self._shards:
            raise BadRequest("a watch can be entered only once; create a new one")
        with self._cluster.span("watch", self._prefix):
            await self._start()
        return self

    async def _start(self) -> None:
        call = self._polls.call()  # after a fork, this replaces the router
        count = (await self._cluster.router.shard_map(call)).shards
        is_single = self._is_exact or has_tag(self._prefix)
        shards = 1 << shard_of(self._prefix, count) if is_single else (1 << count) - 1
        self._scope = self._scope._replace(cluster_id=await self._cluster.router.cluster_id(self._polls.call()))
        cursors, reason = self._resume(shards)
        cursors = cursors or await self._polls.locate(shards)
        if self._cluster.pool.closed:
            raise self._polls.call().unavailable("the client was closed")
        self._shards, self._ended = shards, asyncio.get_running_loop().create_future()
        self._cluster.on_close[self._client_closed] = None
        self._begin(cursors, reason, lists=bool(reason) or (self._initial and self._resumed is None))
        self._delivered = Event(self._scope, self._resumable)
        if self._is_closed_early:
            await self.close()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Stop watching, and drop the events that haven't been delivered."""
        self._end(None)
        self._events.clear()
        if self._tasks:
            await asyncio.wait(list(self._tasks))

    def __aiter__(self) -> Watch:
        return self

    async def __anext__(self) -> Event:
        while (change := self._pending()) is not None:
            await change
        if not self._events:
            raise StopAsyncIteration
        return self._pop()

    # ---- the queue

    def _pending(self) -> asyncio.Future[None] | None:
        """Return what to wait for; None if an event is queued or the watch is closed. Raise the watch's error."""
        if self._events:
            return None
        if self._ended is None:
            raise BadRequest("the watch has not started; enter it with a `with` statement")
        if self._error is not None:
            raise self._error
        if self._ended.done():
            return None
        while self._readers and self._readers[-1].cancelled():
            self._readers.pop()
        self._readers.append(self._ended.get_loop().create_future())
        return self._readers[-1]

    def _wake_readers(self) -> None:
        while self._readers:
            if not (reader := self._readers.pop()).done():
                reader.set_result(None)

    def _pop(self) -> Event:
        if self._load >= QUEUED_EVENTS_MAX:
            self._has_room.set()
        self._load -= self._weights.popleft()
        self._delivered = self._events.popleft()
        return self._delivered

    def _push(self, event: Event, value_bytes: int = 0) -> None:
        if type(event) is Progress and len(self._events) > 1 and type(self._events[-1]) is Progress:
            self._events[-1] = event
        else:
            self._events.append(event)
            self._weights.append(weight := 1 + value_bytes // EVENT_BYTES)
            self._load += weight
        self._wake_readers()

    @property
    def _resumable(self) -> Cursors:
        return {} if self._unlisted else self._cursors

    # ---- starting and ending

    def _resume(self, shards: int) -> tuple[dict[int, Cursor], str]:
        """Return the token's cursors, or the reason for a reset. Without a token, return neither."""
        if self._resumed is None:
            return {}, ""
        scope, cursors = self._resumed
        if scope != self._scope:
            return {}, "the token is from another cluster"
        if not cursors:
            return {}, "the token is from an incomplete listing"
        if not covers_once(cursors, shards):
            raise BadRequest("the watch token does not match the cluster's shards; watch without it to start again")
        return cursors, ""

    def _begin(self, cursors: dict[int, Cursor], reason: str, *, lists: bool) -> None:
        self._cursors = cursors
        if lists:
            self._unlisted = {shard: None for shard in range(self._shards.bit_length()) if self._shards >> shard & 1}
        if reason:
            log(logging.INFO, "the watch of %s was reset: %s", show(self._prefix), reason)
            self._push(Reset(self._scope, reason))
        for gid in cursors:
            self._start_feed(gid, -math.inf)

    async def _reset(self, gid: int, reason: str) -> None:
        self._stop_feeds()
        while True:
            try:
                cursors = await self._polls.locate(self._shards)
                break
            except (Unavailable, Busy, WrongPeer) as error:
                self._raise_or_wait(gid, error)
                await asyncio.sleep(RETRY_S)
        self._outages.clear()
        self._begin(cursors, reason, lists=True)

    def _raise_or_wait(self, gid: int, error: RaftKVError) -> None:
        """Raise the error of an outage, unless the watch keeps waiting. Waiting can't undo a replaced cluster."""
        if not self._keeps_waiting or isinstance(error, WrongCluster):
            raise error
        if not self._outages:
            log(logging.WARNING, "the watch of %s makes no progress, and keeps waiting", show(self._prefix))
        self._outages[gid] = error.with_traceback(None)

    def _start_feed(self, gid: int, as_of: float) -> None:
        """Poll the group with a new ticket. A poll in flight is abandoned, because it has an older cursor."""
        old = self._feeds.get(gid)
        if old is not None:
            old.task.cancel()
            as_of = min(as_of, old.as_of)
        task = asyncio.get_running_loop().create_task(self._run(gid), name=f"watch of group {gid}")
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        self._feeds[gid] = _Feed(self, gid, task, as_of)

    def _stop_feeds(self) -> None:
        self._feeds.clear()
        for task in self._tasks:
            if task is not asyncio.current_task():
                task.cancel()

    def _client_closed(self) -> None:
        self._end(self._polls.call().unavailable("the client was closed"))

    def _end(self, error: BaseException | None) -> None:
        if self._ended is None:
            self._is_closed_early = True
        elif not self._ended.done():
            self._error = error
            self._ended.set_result(None)
            self._wake_readers()
            self._cluster.on_close.pop(self._client_closed, None)
            self._stop_feeds()

    # ---- following one group

    async def _run(self, gid: int) -> None:
        set_task_deadline(None)
        try:
            reason = await self._follow(gid, self._feeds[gid])
            if reason:
                await self._reset(gid, reason)
        except asyncio.CancelledError:
            pass  # or the task keeps the traceback, whose cycle holds megabytes until a full garbage collection
        except Exception as error:  # the consumer gets it
            self._end(error)

    async def _follow(self, gid: int, feed: _Feed) -> str:
        """Poll until the group has no watched shard left. Return the reason if the watch must be reset."""
        loop, polls = asyncio.get_running_loop(), self._polls
        is_replaced = False  # then any replica that is left may still tell where the shards went
        while gid in self._cursors:
            while self._load >= QUEUED_EVENTS_MAX:
                self._has_room.clear()
                await self._has_room.wait()
            cursor, began_s = self._cursors[gid], loop.time()
            feed.since_s = began_s
            problem: RaftKVError | None = None
            unlisted = self._unlisted_of(cursor) if self._unlisted else []
            try:
                if is_replaced:
                    reply = await polls.poll_each(feed, unlisted)
                elif unlisted or cursor.offsets or cursor.awaited:
                    reply = await polls.poll(feed, unlisted)
                else:
                    reply, began_s = await feed.poll(polls)
            except (Unavailable, Busy, WrongPeer, WrongCluster) as error:
                if is_replaced:
                    return f"group {gid} no longer responds, and other groups serve its shards"
                problem = error
                is_silent = feed.stalled_s + loop.time() - feed.since_s >= polls.timeout_s / 2
                if is_silent and not isinstance(error, Busy) and await self._is_replaced(gid, cursor):
                    is_replaced = True
                    continue
                await asyncio.sleep(RETRY_S)
            else:
                if reply.status in (GONE, RESET):
                    return reply.reason or GONE_REASON
                self._take(gid, feed, reply, began_s)
                is_replaced = is_replaced and reply.status != CONFIRMED
                if _is_progress(reply):
                    feed.stalled_s = 0.0
                    continue
            took_s = loop.time() - feed.since_s
            if took_s < polls.timeout_s + OVERRUN_S_MAX:  # otherwise this process was paused, or its loop blocked
                feed.stalled_s += took_s
            elif problem is not None:
                feed.stalled_s += polls.timeout_s / 2
            if feed.stalled_s >= max(self._cluster.timeout_s, STALL_S_MIN):
                self._raise_or_wait(gid, self._stalled(gid, cursor, problem))
        del self._feeds[gid]
        return ""

    def _unlisted_of(self, cursor: Cursor) -> Unlisted:
        here = ((shard, after_key) for shard, after_key in self._unlisted.items() if cursor.shards >> shard & 1)
        return list(islice(here, WATCH_LISTED_SHARDS_MAX))

    async def _is_replaced(self, gid: int, cursor: Cursor) -> bool:
        """Whether other groups serve all shards of a silent group: it has left the cluster, or was declared lost."""
        with contextlib.suppress(RaftKVError):
            await self._cluster.router.refresh_addresses(self._polls.call(PROBE_S))
            return gid not in await self._polls.locate(cursor.covered, PROBE_S)
        return False

    def _stalled(self, gid: int, cursor: Cursor, problem: RaftKVError | None) -> RaftKVError:
        if isinstance(problem, (Busy, WrongPeer, WrongCluster)):
            return problem
        if problem is not None:
            why = f"no replica of group {gid} confirmed that it is up to date"
        elif cursor.awaited:
            why = f"shard {min(cursor.awaited)} has not finished migrating to group {gid}"
        else:
            why = f"a transaction on a watched key is in doubt in group {gid}, or the group is closed for a restore"
        return self._polls.call().unavailable(f"no progress within {self._cluster.timeout_s:g} s: {why}")

    def _take(self, gid: int, feed: _Feed, reply: Reply, sent_s: float) -> None:
        """Apply a reply to the cursors, and queue its events. The barrier of its ticket began after `sent_s`."""
        before = self._cursors
        if self._outages and _is_progress(reply):
            self._outages.pop(gid, None)
        self._cursors = {**before, gid: before[gid].advanced(reply.position, reply.config_num)}
        if reply.ticket != feed.ticket:
            feed.ticket, feed.ticket_s = reply.ticket, sent_s
        if reply.left or reply.arrived:
            self._take_moves(gid, feed, reply)
        if self._unlisted:
            self._take_listing(gid, reply)
        elif reply.changes:
            changes = Changes(self._scope, self._cursors, list(reply.changes), before, gid, reply.positions)
            self._push(changes, reply.value_bytes)
        if reply.status == CONFIRMED:
            feed.as_of, feed.ticket = feed.ticket_s, 0
            self._report_progress()

    def _take_listing(self, gid: int, reply: Reply) -> None:
        changes = [change for change in reply.changes if self._is_listed(change.shard, change.key)]
        for shard, pairs, more in reply.pages:
            changes += [listed(shard, pair) for pair in pairs]
            if type(more) is bytes:
                self._unlisted[shard] = more
            elif more:
                last_key, *_ = pairs[-1]
                self._unlisted[shard] = last_key
            else:
                self._unlisted.pop(shard, None)
        if changes:
            size_bytes = sum(len(each.key) + len(each.value or b"") for each in changes)
            if reply.pages:  # otherwise this may be the task of another watch
                task_meter.get().note_page(gid, size_bytes)
            self._push(Changes(self._scope, {}, changes, {}, gid, ()), size_bytes)
        if not self._unlisted:
            self._push(Synced(self._scope, self._cursors))

    def _take_moves(self, gid: int, feed: _Feed, reply: Reply) -> None:
        """Hand the shards that have left over to their destinations, with the progress that was confirmed for them."""
        cursors = self._cursors
        for shard, position in reply.arrived:
            cursors[gid] = cursors[gid].arrived(shard, position)
            feed.ticket = 0  # its barrier hasn't seen the transactions that came with the shard
        for shard, config_num, to_gid in reply.left:
            cursors[gid] = cursors[gid].without(shard)
            cursors[to_gid] = cursors.get(to_gid, Cursor()).awaiting(shard, config_num)
        for to_gid in sorted({to_gid for _, _, to_gid in reply.left}):
            self._start_feed(to_gid, feed.as_of)
        if not cursors[gid].covered:
            del cursors[gid]

    def _is_listed(self, shard: int, key: bytes) -> bool:
        if shard not in self._unlisted:
            return True
        last = self._unlisted[shard]
        return last is not None and key <= last

    def _report_progress(self) -> None:
        as_of = min(feed.as_of for feed in self._feeds.values())
        if not self._unlisted and as_of > self._progress_s + self._polls.wait_s * 0.75:
            self._progress_s = as_of
            self._push(Progress(self._scope, self._cursors, as_of))


def _is_progress(reply: Reply) -> bool:
    return reply.status in (CONFIRMED, PARTIAL) or bool(reply.pages or reply.left or reply.arrived)
