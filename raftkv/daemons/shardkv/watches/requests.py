"""Handles WATCH: dispatches each request by operation, and wakes the waiting requests when changes are applied.

    START   `starts.py`
    POLL    `polls.py`
    TURN    `shardkv/named_locks/queues.py`
    CHANGE  `shardkv/key_waits.py`

One timer checks the deadlines of all waiting requests, and starts the read barriers of `progress.py`.
"""

from __future__ import annotations

import asyncio
import math
import random
from typing import Final

from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.daemons.shardkv.key_waits import KeyWait, KeyWaits
from raftkv.daemons.shardkv.named_locks.holders import LockHolders
from raftkv.daemons.shardkv.named_locks.queues import LockQueues, Waiter
from raftkv.daemons.shardkv.serving import Serving
from raftkv.daemons.shardkv.transactions.lock_waits import LockWaits
from raftkv.daemons.shardkv.watches.polls import Polls
from raftkv.daemons.shardkv.watches.progress import WatchProgress
from raftkv.daemons.shardkv.watches.starts import WatchStarts
from raftkv.machines.records import Found
from raftkv.machines.shardkv.changes.history import KEY, KIND, LEFT, POSITION, UNKNOWN, Record, position_after
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.errors import Busy, RaftKVError, ShuttingDown
from raftkv.protocol.limits import WATCH_POLLS_MAX
from raftkv.protocol.replies.watches import DELETE, EXPIRE, TTL, Filter
from raftkv.protocol.requests.reads import FOLLOWER_OK
from raftkv.protocol.requests.watches import WatchChange, WatchPoll, WatchRequest, WatchStart, WatchTurn

TICK_S: Final = 0.25


class Watches:
    """The WATCH handler of one replica."""

    def __init__(self, machine: KvMachine, serving: Serving, waits: LockWaits, rng: random.Random) -> None:
        self._machine = machine
        self._history = machine.shards.history
        self._serving = serving
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._end = 0
        """The position of the applied state. The waiting requests have been matched against all records before it."""
        self._starts = WatchStarts(machine, serving, waits)
        self.progress = WatchProgress(machine, rng)
        self.polls = Polls(machine, serving, self.progress, self._start_timer, rng)
        self.lock_queues = LockQueues(self._is_held)
        self.lock_holders = LockHolders()
        self._key_waits = KeyWaits(self._read)
        self.changed_s = -math.inf
        """When the replica's role or its set of shards last changed, in loop time."""
        self._shard_changes = machine.shards.changes

    def __len__(self) -> int:
        """The number of waiting requests."""
        return len(self.polls) + len(self.lock_queues) + len(self._key_waits)

    def has_watchers(self) -> bool:
        return self._timer is not None  # it also runs between a watcher's polls

    # ---- requests

    def handle(self, client: ClientConnection, request_id: int, request: WatchRequest) -> None:
        if len(self) >= WATCH_POLLS_MAX:
            raise Busy(f"the limit of {WATCH_POLLS_MAX} watchers and lock waiters per daemon is reached")
        if type(request) is WatchPoll:
            self.polls.handle(client, request_id, request)
        elif type(request) is WatchStart:
            self._starts.handle(client, request_id, Filter(request.flags, request.key), request.shard)
        elif type(request) is WatchTurn:
            self._queue_for_lock(client, request_id, request.shard, request.key, request.wait_ms)
        else:
            assert type(request) is WatchChange
            deadline_s = self._loop.time() + request.wait_ms / 1000
            self._key_waits.add(request.key, KeyWait(client, request_id, request.shard, request.version, deadline_s))
            self._start_timer()

    def _queue_for_lock(self, client: ClientConnection, request_id: int, shard: int, key: bytes, wait_ms: int) -> None:
        found = self._read(shard, key)
        is_no_lock = found.value is not None and (not found.expires_ms or found.kind != 0)
        if is_no_lock or (found.value is None and key not in self.lock_queues.queues):
            client.reply(request_id, [is_no_lock])
        else:
            self.lock_queues.add(shard, key, Waiter(client, request_id, self._loop.time(), wait_ms))
            self._start_timer()

    def _read(self, shard: int, key: bytes) -> Found:
        """Read a key at the leader, without a read barrier."""
        replica = self._serving.require_leader()
        replica.check_readable()
        if not self._machine.serves(shard):
            raise self._serving.not_served(shard)
        return self._machine.keyspace.read(replica.store.engine, self._machine.shards.serving[shard], key)

    def _is_held(self, shard: int, key: bytes) -> bool:
        try:
            replica = self._serving.replica
            replica.check_readable()
            return self._machine.reads.value(replica.store.engine, shard, key) is not None
        except RaftKVError:
            return False  # the waiter's write gets the error

    # ---- replica events

    def applied(self) -> None:
        """Wake the requests that new records match. Call this whenever entries were applied or a snapshot installed."""
        history, position = self._history, self._end
        self._end = position_after(self._serving.replica.applier.index)
        if history.floor == UNKNOWN:
            history.floor = self._end
        if self._shard_changes != self._machine.shards.changes:
            self._shard_changes, self.changed_s = self._machine.shards.changes, self._loop.time()
            self.lock_holders.keep_shards(self._machine.shards.serving)
        has_locks = self.lock_queues.queues or self.lock_holders.by_key
        if not self.polls.parked.count and not has_locks and not self._key_waits.by_key:
            return
        if position < history.floor:
            self._wake_all(position)
        while position < self._end:
            records = history.since(position)
            if not records:
                break
            for record in records:
                if record[POSITION] < self._end:  # otherwise the engine has stalled on its entry
                    self._wake_matching(record)
            position = records[-1][POSITION] + 1
        self.polls.serve_ready()

    def role_changed(self, is_leader: bool) -> None:
        self.changed_s = self._loop.time()
        if not is_leader:
            self.lock_holders.by_key.clear()
            self._refuse_waiting(self._serving.replica.not_leader(), FOLLOWER_OK)

    def stop(self) -> None:
        self._refuse_waiting(ShuttingDown(), 0)
        self.polls.refuse_ready(ShuttingDown())
        if self._timer is not None:
            self._timer.cancel()

    def _wake_matching(self, record: Record) -> None:
        if record[KIND] >= LEFT:
            self._wake_all(record[POSITION])
            return
        key: bytes = record[KEY]
        if self.lock_queues.queues and (record[KIND] == DELETE or record[KIND] == EXPIRE):
            self.lock_queues.released(key)
        if key in self.lock_holders.by_key and record[KIND] != TTL:
            self.lock_holders.forget(key)
        if key in self._key_waits.by_key:
            self._key_waits.changed(key)
        matching = self.polls.parked.matching(key)
        if matching:
            self.polls.wake(matching, record[POSITION])

    def _wake_all(self, position: int) -> None:
        self._key_waits.all_changed()
        self.polls.wake(self.polls.parked.all(), position)

    def _refuse_waiting(self, error: RaftKVError, spared_flags: int) -> None:
        self.lock_queues.refuse_all(error)
        self._key_waits.refuse_all(error)
        self.polls.refuse_parked(error, spared_flags)

    # ---- the timer

    def _start_timer(self) -> None:
        if self._timer is None:
            self._timer = self._loop.call_later(TICK_S, self._tick)

    def _tick(self) -> None:
        self._timer = None
        if self.progress.begin_barrier():
            self._serving.replica.read(self._after_barrier, None, follower_ok=True)
        self.polls.end_waits(self._end)
        self.lock_queues.tick(self._loop.time())
        self._key_waits.tick(self._loop.time())
        if len(self) or self.progress.is_barrier_wanted:
            self._start_timer()

    def _after_barrier(self, _: None, error: RaftKVError | None) -> None:
        self.progress.end_barrier(error is None)
        if error is None:
            self.polls.end_waits(self._end)
        else:
            self._refuse_waiting(error, 0)
