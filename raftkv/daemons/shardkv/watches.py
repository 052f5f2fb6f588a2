"""Serves watches: parks each poll until a change matches it or its wait ends, and confirms progress.

A watcher has no state here between polls, so a slow one costs nothing. Parked polls are indexed by key or prefix.
Replies are computed in slices of bounded work, so that many watchers can't stall the event loop.

A replica behind a partition looks idle. While watchers wait for a confirmation, the replica therefore passes one read
barrier per tick, for all of them. A commit is acknowledged before its shards apply it, so a confirmation also waits for
the matching transactions that were prepared at the barrier.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final, final

from raftkv.daemons.client_connection import ClientConnection
from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.shardkv.key_waits import KeyWaits
from raftkv.daemons.shardkv.lock_queues import LockQueues
from raftkv.daemons.shardkv.lock_waits import LockWaits
from raftkv.machines.group.history import LEFT, UNKNOWN, Record, position_after
from raftkv.machines.group.shards import Shard
from raftkv.machines.group.watch_reads import EXAMINED_MAX
from raftkv.machines.kv import KvMachine
from raftkv.machines.records import Found
from raftkv.protocol.errors import Busy, Locked, Malformed, RaftKVError, ShuttingDown, Unavailable
from raftkv.protocol.limits import NUMBER_MAX, SHARDS_MAX, WATCH_CONFIRM_S, WATCH_POLLS_MAX, WATCH_WAIT_MS_MAX
from raftkv.protocol.messages import FOLLOWER_OK
from raftkv.protocol.watch_messages import (
    CONFIRMED,
    DELETE,
    EXPIRE,
    GONE,
    RESET,
    Filter,
    PollBody,
    WatchOp,
    bitmap,
    decode_filter,
    number,
)

TICK_S: Final = 0.25
POLL_COST: Final = 32
"""The work of answering an empty poll, in examined records. A slice ends after EXAMINED_MAX."""
PARKED_BYTES_MAX: Final = 128 * 1024 * 1024
"""The memory for the lists of shards in all parked polls. Few polls have any, but one can take megabytes."""
ITEM_BYTES: Final = 128
_POLL: Final = int(WatchOp.POLL)

Start = tuple[ClientConnection, int, Filter, int]
"""A START in progress: (client, request id, filter, shard)."""


@final
class Poll:
    """A poll in progress. Nothing before position `skip_to` concerns it; 0 if it hasn't read the history yet."""

    __slots__ = ("body", "client", "deadline_s", "request_id", "size_bytes", "skip_to", "ticket", "users_num")

    def __init__(self, client: ClientConnection, request_id: int, body: PollBody, now_s: float, users_num: int) -> None:
        self.client = client
        self.request_id = request_id
        self.body = body
        self.deadline_s = now_s + body.wait_ms / 1000
        self.users_num = users_num
        self.ticket = 0
        self.skip_to = 0
        self.size_bytes = ITEM_BYTES * (len(body.offsets) + len(body.awaited))
        for _, after_key in body.unlisted:
            self.size_bytes += ITEM_BYTES + len(after_key or b"")


class Watches:
    """The watches at one replica. `elsewhere(shard)` returns the error for a shard that isn't served here."""

    def __init__(
        self, machine: KvMachine, waits: LockWaits, rng: random.Random, elsewhere: Callable[[int], RaftKVError]
    ) -> None:
        self._machine = machine
        self._history = machine.shards.history
        self._waits = waits
        self._rng = rng
        self._elsewhere = elsewhere
        self._loop = asyncio.get_running_loop()
        self._replica: Replica | None = None
        self.lock_queues = LockQueues(self._is_held)
        self._key_waits = KeyWaits(self._read)
        self._by_prefix: dict[bytes, dict[Poll, None]] = {}
        self._by_key: dict[bytes, dict[Poll, None]] = {}
        self._parked_count = 0
        self._parked_bytes = 0
        self._lengths: dict[int, int] = {}
        """How many prefixes in `_by_prefix` have each length."""
        self._ready: deque[Poll] = deque()
        self._is_scheduled = False
        self._direct_cost = 0
        """The records examined since the last slice for polls that were served on arrival."""
        self._served = (-1, b"")
        """The bitmap of the served shards, after the value of `Shards.changes` for which it is valid."""
        self._timer: asyncio.TimerHandle | None = None
        self._end = 0
        """The position of the applied state. The parked polls have been matched against all records before it."""
        self._first_ticket = 0
        """Random, so that another replica's tickets aren't valid here."""
        self._passed = 0
        """The ticket of the last barrier that has passed."""
        self._is_confirming = False
        self._is_barrier_wanted = False
        self._prepared: dict[tuple[int, bytes], int] = {}
        """For each (shard, txid) that was prepared at the last barrier, the ticket of the first barrier that saw it."""
        self.changes_sent = 0
        self.positions_gone = 0

    def __len__(self) -> int:
        """The number of requests that wait."""
        return self._parked_count + len(self._ready) + len(self.lock_queues) + len(self._key_waits)

    def attach(self, replica: Replica) -> None:
        self._replica = replica
        self.applied()

    @property
    def replica(self) -> Replica:
        if self._replica is None:
            raise Unavailable("this replica isn't a member of its group yet")
        return self._replica

    # ---- requests

    def handle(self, client: ClientConnection, request_id: int, body: list[Any]) -> None:
        op = body[0] if body and type(body[0]) is int else None
        if len(self) >= WATCH_POLLS_MAX:
            raise Busy(f"the limit of {WATCH_POLLS_MAX} watchers and lock waiters per daemon is reached")
        if op == _POLL:
            self._poll(client, request_id, PollBody(body))
        elif op == WatchOp.START:
            keys = decode_filter(body, 4)
            start = (client, request_id, keys, number(body[3], SHARDS_MAX - 1))
            self.replica.read(self._start_is_fresh, start, follower_ok=keys.flags & FOLLOWER_OK != 0)
        elif op == WatchOp.TURN:
            key, shard = decode_filter(body, 5).prefix, number(body[3], SHARDS_MAX - 1)
            self._turn(client, request_id, shard, key, number(body[4], WATCH_WAIT_MS_MAX))
        elif op == WatchOp.CHANGE:
            key, shard = decode_filter(body, 6).prefix, number(body[3], SHARDS_MAX - 1)
            deadline_s = self._loop.time() + number(body[4], WATCH_WAIT_MS_MAX) / 1000
            self._key_waits.add(key, (client, request_id, shard, number(body[5], NUMBER_MAX), deadline_s))
            self._start_ticking()
        else:
            raise Malformed("WATCH: unknown operation")

    def _start_is_fresh(self, start: Start, error: RaftKVError | None) -> None:
        if error is not None:
            start[0].refuse(start[1], error)
        else:
            self._await_prepared(start, self._waits.deadline_s())

    def _await_prepared(self, start: Start, deadline_s: float) -> None:
        matching = [each for each in self._machine.participants.writers() if self._blocks(start[2], each[0], each[1])]
        self._answer_start(start, list(self._machine.shards.serving.values()), matching, deadline_s)

    def _answer_start(
        self, start: Start, seen: list[Shard], prepared: list[tuple[int, bytes]], deadline_s: float
    ) -> None:
        """Return the position once the `prepared` transactions, which may be acknowledged already, have ended.

        They are those of the shards `seen`. A shard that arrives meanwhile may bring more.
        """
        client, request_id, keys, wanted = start
        shards = self._machine.shards
        for shard, txid in prepared:
            if self._blocks(keys, shard, txid):
                self._waits.wait(
                    (shard, txid, "read"),
                    deadline_s,
                    partial(self._machine.participants.is_prepared, shard, txid),
                    partial(self._answer_start, start, seen, prepared, deadline_s),
                    partial(client.refuse, request_id, Locked(txid)),
                )
                return
        if prepared and seen != list(shards.serving.values()):
            self._await_prepared(start, deadline_s)
            return
        try:
            self.replica.check_readable()
            if wanted not in shards.serving:
                raise self._elsewhere(wanted)
        except RaftKVError as refusal:
            client.refuse(request_id, refusal)
        else:
            if self._served[0] != shards.changes:  # this takes 10 ms for SHARDS_MAX shards
                self._served = shards.changes, bitmap(sum([1 << shard for shard in shards.serving]))
            client.reply(request_id, [position_after(self.replica.applier.index), shards.config_num, self._served[1]])

    def _read(self, shard: int, key: bytes) -> Found:
        """Read a key at the leader, without a read barrier."""
        replica = self.replica
        if not replica.is_leader:
            raise replica.not_leader()
        replica.check_readable()
        if not self._machine.serves(shard):
            raise self._elsewhere(shard)
        return self._machine.keyspace.read(replica.store.engine, self._machine.shards.serving[shard], key)

    def _turn(self, client: ClientConnection, request_id: int, shard: int, key: bytes, wait_ms: int) -> None:
        found = self._read(shard, key)
        is_no_lock = found.value is not None and (not found.expires_ms or found.kind != 0)
        if is_no_lock or (found.value is None and key not in self.lock_queues.queues):
            client.reply(request_id, [is_no_lock])
        else:
            self.lock_queues.add(client, request_id, shard, key, self._loop.time() + wait_ms / 1000)
            self._start_ticking()

    def _is_held(self, shard: int, key: bytes) -> bool:
        try:
            self.replica.check_readable()
            return self._machine.reads.value(self.replica.store.engine, shard, key) is not None
        except RaftKVError:
            return False  # the waiter's write finds out

    def _poll(self, client: ClientConnection, request_id: int, body: PollBody) -> None:
        replica = self.replica
        if not replica.is_leader and not body.filter.flags & FOLLOWER_OK:
            raise replica.not_leader()
        if not self._first_ticket:
            self._first_ticket = (self._rng.getrandbits(28) << 32) + 2
            self._passed = self._first_ticket - 1
        poll = Poll(client, request_id, body, self._loop.time(), self._machine.users.num)
        newest = self._passed + (2 if self._is_confirming else 1)
        poll.ticket = body.ticket if self._first_ticket <= body.ticket <= newest else newest
        if poll.ticket > self._passed:
            self._is_barrier_wanted = True
        self._start_ticking()
        if self._ready or body.position < self._history.recent or poll.size_bytes or self._direct_cost >= EXAMINED_MAX:
            self._ready.append(poll)
            self._schedule()
        else:
            self._direct_cost += self._serve(poll)

    # ---- events of the replica

    def applied(self) -> None:
        """Wake the polls that new records concern. Call this whenever entries were applied or a snapshot installed."""
        history, position = self._history, self._end
        self._end = position_after(self.replica.applier.index)
        if history.floor == UNKNOWN:
            history.floor = self._end
        if not self._parked_count and not self.lock_queues.queues and not self._key_waits.by_key:
            return
        if position < history.floor:
            self._wake_all(position)
        while position < self._end:
            records = history.since(position)
            if not records:
                break
            for record in records:
                if record[0] < self._end:  # otherwise the engine has stalled on its entry
                    self._dispatch(record)
            position = records[-1][0] + 1
        if self._ready and not self._is_scheduled:
            self._work()

    def role_changed(self, is_leader: bool) -> None:
        if not is_leader:
            self._refuse_all(self.replica.not_leader(), FOLLOWER_OK)

    def stop(self) -> None:
        self._refuse_all(ShuttingDown(), 0)
        while self._ready:
            poll = self._ready.popleft()
            poll.client.refuse(poll.request_id, ShuttingDown())
        if self._timer is not None:
            self._timer.cancel()

    def _refuse_all(self, error: RaftKVError, spared_flags: int) -> None:
        self.lock_queues.refuse_all(error)
        self._key_waits.refuse_all(error)
        for poll in self._all_parked():
            if not poll.body.filter.flags & spared_flags:
                self._unpark(poll)
                poll.client.refuse(poll.request_id, error)

    # ---- parked polls

    def _dispatch(self, record: Record) -> None:
        if record[3] >= LEFT:
            self._wake_all(record[0])
            return
        key: bytes = record[4]
        if self.lock_queues.queues and (record[3] == DELETE or record[3] == EXPIRE):
            self.lock_queues.released(key)
        if key in self._key_waits.by_key:
            self._key_waits.changed(key)
        if self._by_key:
            self._wake_each(self._by_key.get(key), record[0])
        for length in list(self._lengths) if len(self._lengths) <= len(key) else list(range(len(key) + 1)):
            if length <= len(key):
                self._wake_each(self._by_prefix.get(key[:length]), record[0])

    def _wake_each(self, polls: dict[Poll, None] | None, position: int) -> None:
        if polls is not None:
            for poll in list(polls):
                self._wake(poll, position)

    def _wake_all(self, position: int) -> None:
        self._key_waits.all_changed()
        for poll in self._all_parked():
            self._wake(poll, position)

    def _wake(self, poll: Poll, position: int) -> None:
        self._unpark(poll)
        if poll.skip_to:
            poll.skip_to = position
        self._ready.append(poll)

    def _all_parked(self) -> list[Poll]:
        return [poll for index in (self._by_prefix, self._by_key) for polls in index.values() for poll in polls]

    def _park(self, poll: Poll) -> None:
        prefix, is_exact = poll.body.filter.prefix, poll.body.filter.is_exact
        index = self._by_key if is_exact else self._by_prefix
        polls = index.get(prefix)
        if polls is None:
            polls = index[prefix] = {}
            if not is_exact:
                self._lengths[len(prefix)] = self._lengths.get(len(prefix), 0) + 1
        polls[poll] = None
        self._parked_count += 1
        self._parked_bytes += poll.size_bytes

    def _unpark(self, poll: Poll) -> None:
        prefix, is_exact = poll.body.filter.prefix, poll.body.filter.is_exact
        index = self._by_key if is_exact else self._by_prefix
        polls = index[prefix]
        del polls[poll]
        self._parked_count -= 1
        self._parked_bytes -= poll.size_bytes
        if not polls:
            del index[prefix]
            if not is_exact:
                self._lengths[len(prefix)] -= 1
                if not self._lengths[len(prefix)]:
                    del self._lengths[len(prefix)]

    # ---- replies

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._work)

    def _work(self) -> None:
        self._is_scheduled = False
        self._direct_cost = cost = 0
        while self._ready and cost < EXAMINED_MAX:
            cost += POLL_COST + self._serve(self._ready.popleft())
        if self._ready:
            self._schedule()

    def _serve(self, poll: Poll) -> int:
        """Answer the poll or park it. Return the work that it took, in examined records."""
        client, body, replica = poll.client, poll.body, self.replica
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
        is_fresh, end = poll.ticket <= self._passed, position_after(replica.applier.index)
        batch = self._machine.watch_reads.read(replica.store.engine, body, poll.skip_to, end, is_fresh)
        if batch.status == GONE or batch.status == RESET:
            self.positions_gone += 1
            client.reply(poll.request_id, [batch.status, batch.reason])
        elif batch.is_due or (is_fresh and self._loop.time() >= poll.deadline_s):
            is_confirmed = is_fresh and batch.is_complete and not (self._prepared and self._is_in_doubt(poll))
            status = CONFIRMED if is_confirmed else batch.status
            head = [status, poll.ticket, batch.position, self._machine.shards.config_num]
            self.changes_sent += len(batch.changes)
            client.reply(poll.request_id, [*head, batch.changes, batch.left, batch.arrived, batch.pages])
        elif self._parked_bytes + poll.size_bytes > PARKED_BYTES_MAX:
            client.refuse(poll.request_id, Busy("too many watchers wait for migrating shards"))
        else:
            poll.skip_to = batch.position
            self._park(poll)
            self._start_ticking()
        return batch.cost + len(body.offsets) + len(body.awaited)

    def _serve_later(self, poll: Poll) -> None:
        self._ready.append(poll)
        self._schedule()

    # ---- progress

    def _start_ticking(self) -> None:
        if self._timer is None:
            self._timer = self._loop.call_later(TICK_S, self._tick)

    def _tick(self) -> None:
        self._timer = None
        if self._is_barrier_wanted and not self._is_confirming:
            self._is_confirming, self._is_barrier_wanted = True, False
            self.replica.read(self._barrier_ended, None, follower_ok=True)
        self._end_waits()
        self.lock_queues.tick(self._loop.time())
        self._key_waits.tick(self._loop.time())
        if len(self) or self._is_barrier_wanted:
            self._start_ticking()

    def _barrier_ended(self, _: None, error: RaftKVError | None) -> None:
        self._is_confirming = False
        if error is not None:
            self._refuse_all(error, 0)
            return
        self._passed += 1
        writers = self._machine.participants.writers()
        self._prepared = {each: self._prepared.get(each, self._passed) for each in writers}
        self._end_waits()

    def _end_waits(self) -> None:
        now_s = self._loop.time()
        for poll in self._all_parked():
            if poll.client.closed or (poll.deadline_s <= now_s and poll.ticket <= self._passed):
                self._wake(poll, self._end)
            elif poll.deadline_s + WATCH_CONFIRM_S <= now_s:
                self._unpark(poll)
                poll.client.refuse(poll.request_id, Unavailable("the replica can't confirm that it is up to date"))
            elif poll.ticket > self._passed + self._is_confirming:
                self._is_barrier_wanted = True
        if self._ready:
            self._schedule()

    def _is_in_doubt(self, poll: Poll) -> bool:
        """Whether a transaction that was prepared at the poll's barrier may still write a matching key."""
        for (shard, txid), ticket in self._prepared.items():
            if ticket <= poll.ticket and poll.body.follows(shard) and self._blocks(poll.body.filter, shard, txid):
                return True
        return False

    def _blocks(self, keys: Filter, number: int, txid: bytes) -> bool:
        shard = self._machine.shards.serving.get(number)
        prepared = None if shard is None else shard.locks.prepared.get(txid)
        if prepared is not None:
            for key, _ in prepared.writes:
                if keys.matches(key):
                    return True
        return False
