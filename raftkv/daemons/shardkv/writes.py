"""Handles WRITE: validates a client's command, submits it to the log, and replies with its result.

A write to a key that a transaction has locked waits for the lock, and is then submitted again.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from raftkv.daemons.remote.controller_view import ControllerView
from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.daemons.shardkv.journals import EntryClock
from raftkv.daemons.shardkv.migration.throttle import WriteThrottle
from raftkv.daemons.shardkv.named_locks.queues import LockQueues
from raftkv.daemons.shardkv.serving import Serving
from raftkv.daemons.shardkv.slice_queue import SliceQueue
from raftkv.daemons.shardkv.transactions.lock_waits import LockWaits
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.keys import Clear, DeleteIf, DeleteSlice, Operate, Retain, ShardWrite
from raftkv.machines.results import CODE, HOLDER, LOCKED
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.errors import Locked
from raftkv.protocol.item_count import check_item_count
from raftkv.protocol.limits import TIMESTAMP_AHEAD_MS_MAX
from raftkv.storage.store import Store

Writing = tuple[ClientConnection, int, bytes, ShardWrite, float]
"""A WRITE in progress: (client, request ID, encoded command, command, deadline).

The deadline limits the wait for locks, in loop time. It is 0 until the request first finds its key locked.
"""


class WriteRequests:
    """The WRITE handler of one replica."""

    def __init__(
        self,
        machine: KvMachine,
        store: Store,
        serving: Serving,
        view: ControllerView,
        waits: LockWaits,
        lock_queues: LockQueues,
        throttle: WriteThrottle,
        clock: EntryClock,
    ) -> None:
        self._clock = clock
        self._throttle = throttle
        self._machine = machine
        self._serving = serving
        self._view = view
        self._waits = waits
        self._lock_queues = lock_queues
        self._slices = SliceQueue(machine, store, serving)

    def handle(self, client: ClientConnection, request_id: int, raw: bytes, decoded: Command) -> None:
        self._serving.require_leader()
        command = self._machine.validate(decoded, ShardWrite)
        if type(command) is Operate:
            check_item_count(command.operations)
        shard = command.shard
        if not self._machine.serves(shard):
            raise self._serving.not_served(shard)
        timestamp_ms = command.first_sent_ms
        logged_ms = self._machine.cluster_time_ms
        if timestamp_ms > logged_ms + TIMESTAMP_AHEAD_MS_MAX:  # saves the hot path a call of interpreted code
            self._view.check_timestamp(timestamp_ms, logged_ms)
        writing = (client, request_id, raw, command, 0.0)
        if self._throttle.budgets:
            self._throttle.submit([shard], client, request_id, len(raw), partial(self._submit, writing))
        else:
            self._submit(writing)

    def _submit(self, writing: Writing) -> None:
        client, request_id, raw, command, _ = writing
        if type(command) is DeleteSlice:
            self._slices.add(client, request_id, command)
        elif type(command) is Retain:
            self._clock.retain_term = self._serving.replica.raft.term
            self._serving.replica.submit(raw, client.deliver, request_id, command)
        elif self._waits and self._waits.has_queue((command.shard, command.subject)):
            self._machine.shards.samples.conflict(command.subject)
            self._wait_for_lock(writing, None)  # behind the earlier writes
        else:
            self._serving.replica.submit(raw, self._answer, writing, command)
            if self._lock_queues.queues and type(command) is DeleteIf:
                self._lock_queues.releasing(command.key)

    def _answer(self, writing: Writing, result: Any) -> None:
        client, request_id, _raw, command, _deadline_s = writing
        if type(result) is list and result[CODE] == LOCKED and type(command) is not Clear:  # it has no key to wait for
            self._wait_for_lock(writing, result[HOLDER])
        else:
            client.deliver(request_id, result)

    def _wait_for_lock(self, writing: Writing, holder: bytes | None) -> None:
        client, request_id, raw, command, deadline_s = writing
        shard, key = command.shard, command.subject

        def retry() -> None:
            if not client.closed:
                replica = self._serving.replica
                replica.submit(raw, self._answer, (client, request_id, raw, command, deadline_s), command)

        def refuse() -> None:
            current_holder = self._machine.participants.writer_blocked_by(shard, key) or holder
            client.refuse(request_id, Locked(current_holder or b""))

        deadline_s = deadline_s or self._waits.deadline_s()
        blocked_by = partial(self._machine.participants.writer_blocked_by, shard, key)
        trace = client.trace(request_id)
        self._waits.wait((shard, key), trace, deadline_s, lambda: bool(blocked_by()), retry, refuse, [(shard, key)])
