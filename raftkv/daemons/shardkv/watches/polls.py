"""Serves watchers' polls: replies with the matching changes, or parks the poll until there is one or its wait ends.

A watcher has no state here between polls, so a slow one costs nothing. Replies are computed in slices of bounded work,
so that many watchers can't stall the event loop. A poll that accepts interim replies is parked again after each.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable
from typing import Final

from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.daemons.shardkv.serving import Serving
from raftkv.daemons.shardkv.watches.parked_polls import ParkedPolls, Poll
from raftkv.daemons.shardkv.watches.progress import WatchProgress
from raftkv.machines.shardkv.changes.history import position_after
from raftkv.machines.shardkv.changes.watch_reads import EXAMINED_MAX, Batch
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.errors import Busy, RaftKVError, Unavailable
from raftkv.protocol.limits import WATCH_CONFIRM_S, WATCH_INTERIM_CHANGES_MAX, WATCH_REPLY_BYTES_MAX
from raftkv.protocol.replies.watches import CONFIRMED, CURRENT, GONE, RESET, STREAMS
from raftkv.protocol.requests.reads import FOLLOWER_OK
from raftkv.protocol.requests.watches import WatchPoll

POLL_COST: Final = 32
"""The work of answering an empty poll, in examined records. A slice ends after EXAMINED_MAX."""
PARKED_BYTES_MAX: Final = 128 * 1024 * 1024
"""The memory for the lists of shards in all parked polls. Few polls have any, but one can take megabytes."""
CREDIT_BYTES: Final = WATCH_REPLY_BYTES_MAX // WATCH_INTERIM_CHANGES_MAX
"""So many bytes of keys and values use as much of a poll's credit as one change."""
BEHIND_CHANGES_MIN: Final = 4
"""A poll that finds so many changes on arrival ends with them. Its client may be overloaded, and catches up faster with
one large reply per poll than with many small ones."""
STREAMING_SHARE_MIN: Final = 0.75
STREAMING_SHARE_MAX: Final = 0.95
"""A poll gets interim replies for a random share of its wait, and the next change ends it. Otherwise, busy watchers
would all poll again at the same ticks, and those bursts would delay changes."""


class Polls:
    """The polls at one replica. Each is either parked, or ready to be served in a coming slice.

    `start_timer()` must make sure that `end_waits` is called soon.
    """

    def __init__(
        self,
        machine: KvMachine,
        serving: Serving,
        progress: WatchProgress,
        start_timer: Callable[[], None],
        rng: random.Random,
    ) -> None:
        self.parked = ParkedPolls()
        self.changes_sent = 0
        self.positions_gone = 0
        self._machine = machine
        self._history = machine.shards.history
        self._serving = serving
        self._progress = progress
        self._start_timer = start_timer
        self._rng = rng
        self._loop = asyncio.get_running_loop()
        self._ready: deque[Poll] = deque()
        self._is_scheduled = False
        self._direct_cost = 0
        """The records examined since the last slice for polls that were served on arrival."""

    def __len__(self) -> int:
        return self.parked.count + len(self._ready)

    def handle(self, client: ClientConnection, request_id: int, request: WatchPoll) -> None:
        replica = self._serving.replica
        if not replica.is_leader and not request.flags & FOLLOWER_OK:
            raise replica.not_leader()
        poll = Poll(client, request_id, request, self._loop.time(), self._machine.users.num)
        poll.ticket = self._progress.ticket_for(request.ticket)
        if request.flags & STREAMS and not poll.size_bytes and not client.is_daemon:  # a relay forwards one reply
            poll.credit = WATCH_INTERIM_CHANGES_MAX
            poll.streams_until_s += request.wait_ms / 1000 * self._rng.uniform(STREAMING_SHARE_MIN, STREAMING_SHARE_MAX)
        self._start_timer()
        is_old = request.position < self._history.recent
        if self._ready or is_old or poll.size_bytes or self._direct_cost >= EXAMINED_MAX:
            self._serve_later(poll)
        else:
            self._direct_cost += self._serve(poll)

    # ---- ending waits

    def wake(self, polls: list[Poll], position: int) -> None:
        """Make parked polls ready. No record before `position` matches them."""
        for poll in polls:
            self.parked.remove(poll)
            if poll.skip_to:
                poll.skip_to = position
            self._ready.append(poll)

    def end_waits(self, position: int) -> None:
        """Wake or refuse the polls whose wait is over. `position` is that of the applied state."""
        now_s, progress = self._loop.time(), self._progress
        for poll in self.parked.all():
            if poll.client.closed or (poll.deadline_s <= now_s and poll.ticket <= progress.passed):
                self.wake([poll], position)
            elif poll.deadline_s + WATCH_CONFIRM_S <= now_s:
                self.parked.remove(poll)
                poll.client.refuse(poll.request_id, Unavailable("the replica can't confirm that it is up to date"))
            else:
                progress.want_barrier(poll.ticket)
        if self._ready:
            self._schedule()

    def refuse_parked(self, error: RaftKVError, spared_flags: int) -> None:
        """Refuse the parked polls that have none of the `spared_flags`."""
        for poll in self.parked.all():
            if not poll.query.filter.flags & spared_flags:
                self.parked.remove(poll)
                poll.client.refuse(poll.request_id, error)

    def refuse_ready(self, error: RaftKVError) -> None:
        while self._ready:
            poll = self._ready.popleft()
            poll.client.refuse(poll.request_id, error)

    # ---- replies

    def serve_ready(self) -> None:
        """Run a slice now, unless one is scheduled."""
        if self._ready and not self._is_scheduled:
            self._run_slice()

    def _serve_later(self, poll: Poll) -> None:
        self._ready.append(poll)
        self._schedule()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._run_slice)

    def _run_slice(self) -> None:
        self._is_scheduled = False
        self._direct_cost = cost = 0
        while self._ready and cost < EXAMINED_MAX:
            cost += POLL_COST + self._serve(self._ready.popleft())
        if self._ready:
            self._schedule()

    def _serve(self, poll: Poll) -> int:
        """Answer the poll or park it. Return the work that it took, in examined records."""
        client, query, progress, replica = poll.client, poll.query, self._progress, self._serving.replica
        if client.closed:
            return 0
        if client.connection.congested:
            client.when_writable(self._serve_later, poll)
            return 0
        try:
            replica.check_readable()
            if poll.users_num != self._machine.users.num:  # the retry is checked against the new table
                raise Busy("the users or their permissions have changed")
        except RaftKVError as refusal:
            client.refuse(poll.request_id, refusal)
            return 0
        if query.unlisted and replica.store.waits.is_cold and not poll.is_prefetched:
            plan = self._machine.planner.for_listing(query)
            replica.prefetcher.add(plan, client, poll.size_bytes, self._prefetched, poll)
            return len(query.unlisted)
        is_fresh, end = poll.ticket <= progress.passed, position_after(replica.applier.index)
        batch = self._machine.watch_reads.read(replica.store.engine, query, poll.skip_to, end, is_fresh)
        if batch.status == GONE or batch.status == RESET:
            self.positions_gone += 1
            client.reply(poll.request_id, [batch.status, batch.reason])
        elif self._is_interim(poll, batch):
            client.reply_interim(poll.request_id, self._reply(poll, batch, CURRENT))
            poll.credit -= _credit_for(batch)
            query.position = batch.position
            self._park(poll, batch.position)
        elif batch.is_due or (is_fresh and self._loop.time() >= poll.deadline_s):
            is_confirmed = (
                is_fresh and batch.is_complete and not (progress.prepared and progress.is_in_doubt(poll.ticket, query))
            )
            client.reply(poll.request_id, self._reply(poll, batch, CONFIRMED if is_confirmed else batch.status))
        elif self.parked.size_bytes + poll.size_bytes > PARKED_BYTES_MAX:
            client.refuse(poll.request_id, Busy("too many watchers wait for migrating shards"))
        else:
            self._park(poll, batch.position)
        return batch.cost + len(query.offsets) + len(query.awaited)

    def _prefetched(self, poll: Poll, error: RaftKVError | None) -> None:
        poll.is_prefetched = True
        if error is None:
            self._serve(poll)
        else:
            poll.client.refuse(poll.request_id, error)

    def _is_interim(self, poll: Poll, batch: Batch) -> bool:
        """Whether the poll can continue after this batch: it has only changes, and they fit the credit."""
        if not batch.changes or batch.status != CURRENT or batch.left or _credit_for(batch) > poll.credit:
            return False
        is_behind = not poll.skip_to and len(batch.changes) >= BEHIND_CHANGES_MIN
        return not is_behind and self._loop.time() < poll.streams_until_s

    def _reply(self, poll: Poll, batch: Batch, status: int) -> list[object]:
        self.changes_sent += len(batch.changes)
        config_num = self._machine.shards.config_num
        return [status, poll.ticket, batch.position, config_num, batch.changes, batch.left, batch.arrived, batch.pages]

    def _park(self, poll: Poll, skip_to: int) -> None:
        poll.skip_to = skip_to
        self.parked.add(poll)
        self._start_timer()


def _credit_for(batch: Batch) -> int:
    return len(batch.changes) + batch.size_bytes // CREDIT_BYTES
