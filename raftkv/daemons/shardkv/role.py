"""The shardkv role: assembles the request handlers, passes the replica's events on, and starts each leader term.

Clients read, write and run transactions on the group's shards. Leaders of other groups fetch shards that are migrating
to them. Coordinators send prepare requests and decisions.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Collection
from typing import Any

from raftkv.daemons.context import Context
from raftkv.daemons.monitoring.inspection.hot_keys import HotKeys
from raftkv.daemons.monitoring.inspection.sizes import Sizes
from raftkv.daemons.server.client_connection import ClientConnection, Handlers
from raftkv.daemons.shardkv.disk_reserve import ReserveState
from raftkv.daemons.shardkv.entry_budget import EntryBudget
from raftkv.daemons.shardkv.journals import EntryClock
from raftkv.daemons.shardkv.migration.exports import ExportRequests
from raftkv.daemons.shardkv.migration.throttle import WriteThrottle
from raftkv.daemons.shardkv.named_locks.listing import LockListing
from raftkv.daemons.shardkv.pins import Pins
from raftkv.daemons.shardkv.reads import ReadRequests
from raftkv.daemons.shardkv.serving import Serving
from raftkv.daemons.shardkv.term import LeaderTerm, Totals
from raftkv.daemons.shardkv.transactions.decisions import Decisions
from raftkv.daemons.shardkv.transactions.lock_waits import LockWaits
from raftkv.daemons.shardkv.transactions.requests import Transactions
from raftkv.daemons.shardkv.watches.requests import Watches
from raftkv.daemons.shardkv.write_policy import ShardKvWritePolicy
from raftkv.daemons.shardkv.writes import WriteRequests
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.maintenance import RestoreCommand, StopServing
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.errors import show
from raftkv.protocol.replies.status import ShardKvStatus
from raftkv.protocol.requests.cluster import CloseShards
from raftkv.protocol.requests.commands import RestoreRequest, TxnRequest, WriteRequest
from raftkv.protocol.requests.inspection import InspectHold, InspectHolder, InspectHot, InspectLocks, InspectSizes
from raftkv.protocol.requests.migration import PausePops, ShardRequest
from raftkv.protocol.requests.pins import PinRequest
from raftkv.protocol.requests.reads import PinnedRead, ReadRequest
from raftkv.protocol.requests.watches import WatchRequest

log = logging.getLogger(__name__)

REQUESTS = (
    WriteRequest, ReadRequest, PinnedRead, TxnRequest, ShardRequest, PausePops, CloseShards, RestoreRequest,
    WatchRequest, PinRequest, InspectHot, InspectSizes, InspectHold, InspectHolder, InspectLocks,
)  # fmt: skip
"""The requests that this role handles, with their subclasses."""
LOCKS_SHOWN_MAX = 100
"""How many lock holders a status reply lists, and how many keys for each."""
_REQUEUED = {
    "disconnected": "requeued %d elements of key %s, because their clients had disconnected",
    "unacknowledged": "requeued %d elements of key %s, because their delivery was not confirmed; they may run twice",
    "dropped": "dropped %d undelivered elements of key %s, because the key now has another type",
}


class ShardKvRole:
    """The part of a daemon that serves shards. `handlers` has its request handlers."""

    def __init__(self, context: Context, machine: KvMachine) -> None:
        options, replica, view, tasks, rng, failpoints = context
        store = replica.store
        self.replica = replica
        self.machine = machine
        self.totals = Totals(options)
        self.leader: LeaderTerm | None = None
        self._context = context
        self._view = view
        self._serving = serving = Serving(replica, machine)
        self._reserve = ReserveState(options, machine)
        clock = EntryClock(replica, machine, view)
        self.write_policy = ShardKvWritePolicy(clock, EntryBudget(replica, machine), self._reserve.screen)
        replica.writes.use_policy(self.write_policy)

        self._decisions = decisions = Decisions(machine, serving)
        self._waits = waits = LockWaits(machine, decisions.flush)
        self.pins = Pins(machine, store, serving)
        self.reads = ReadRequests(machine, store, serving, decisions, waits, self.pins)
        self._advisory = advisory = self.reads.advisory
        self._throttle = throttle = WriteThrottle(machine)
        self._transactions = Transactions(machine, serving, view, failpoints, decisions, waits, advisory, throttle)
        self.commits = self._transactions.commits
        machine.shards.history.bytes_max = options.watch_history_bytes
        self.watches = Watches(machine, serving, waits, rng)
        writes = WriteRequests(machine, store, serving, view, waits, self.watches.lock_queues, throttle, clock)
        self.handlers: Handlers = {
            WriteRequest: writes.handle,
            TxnRequest: self._transactions.handle,
            ShardRequest: ExportRequests(options, machine, store, serving, view, throttle).handle,
            PausePops: self._pause_pops,
            CloseShards: self._close_shards,
            RestoreRequest: self._restore,
            WatchRequest: self.watches.handle,
            PinRequest: self.pins.handle,
            InspectHot: HotKeys(machine.shards, tasks).handle,
            InspectSizes: Sizes(options, machine, store, serving, tasks).handle,
            **self.reads.handlers,
            **LockListing(machine, serving, self.watches, tasks).handlers,
        }

    def stop(self) -> None:
        self._transactions.clear()
        self.watches.stop()
        self.pins.stop()
        self._stop_leading()

    def status(self, shows_secrets: bool) -> ShardKvStatus:
        """Without `shows_secrets`, the txids and keys of locks are left empty."""
        machine, replica, leader = self.machine, self.replica, self.leader
        now_ms = max(self._view.time_now_ms(), machine.cluster_time_ms)
        group_ms = replica.raft.timestamp_now(replica.now_ms())
        in_doubt = machine.participants.in_doubt()
        coordinated = {(each.txid, each.coordinator) for each in in_doubt}
        return {
            "config_num": machine.config_num,
            "map_time_ms": machine.cluster_time_ms,
            "shards": [(shard, state.name.lower()) for shard, state in machine.shards.states()],
            "load": [(number, shard.reads, shard.writes) for number, shard in machine.shards.serving.items()],
            "level_waits_for": self._view.term.cluster_version_waits_for,
            "migrations": [] if leader is None else leader.moves.status(),
            "outgoing": [] if leader is None else leader.outgoing.status(),
            "prepared": len(in_doubt),
            "in_doubt": sorted(Counter(gid for _, gid in coordinated).items()),
            "locks": [
                {
                    "txid": txid if shows_secrets else b"",
                    "shard": shard,
                    "kind": kind,
                    "keys": keys if shows_secrets else [],
                    "age_ms": max(0, now_ms - since_ms if voted_ms is None else group_ms - voted_ms),
                    "voters": machine.participants.voters(shard, txid),
                    "client": self._transactions.clients.get(txid),
                }
                for txid, shard, kind, keys, since_ms, voted_ms in machine.participants.held_locks(LOCKS_SHOWN_MAX)
            ],
            "explicit_locks": machine.participants.explicit_locks,
            "waiting_for_locks": self.waiting_for_locks,
            "retention": sorted(machine.shards.journals.checksums().items()),
        }

    @property
    def waiting_for_locks(self) -> int:
        """How many requests wait for a lock."""
        return len(self._waits) + self._advisory.waiting

    # ---- for the Redis gateway

    @property
    def cluster_time_ms(self) -> int:
        """The latest cluster time that this replica knows. It is the timestamp of Redis clients' writes."""
        return max(self._view.term.cluster_time_ms, self.machine.cluster_time_ms)

    @property
    def throttled_shards(self) -> Collection[int]:
        """The migrating shards whose writes are throttled."""
        return self._throttle.budgets

    def is_waited_for(self, shard: int, key: bytes) -> bool:
        """Whether writes are waiting for a lock on the key, or for the shard's throttle. New ones must queue, too."""
        return shard in self._throttle.budgets or (bool(self._waits) and self._waits.has_queue((shard, key)))

    def flush_decisions(self) -> None:
        """Submit the delayed decisions, so that the next commit doesn't conflict with their locks."""
        self._decisions.flush()

    def count_commit(self, result: Any) -> None:
        """See `Transactions.count_commit`."""
        self._transactions.count_commit(result)

    # ---- replica events

    def role_changed(self, role: str, term: int) -> None:
        self._stop_leading()
        if role == "leader":
            self.leader = LeaderTerm(self._context, self.machine, self._reserve, self.write_policy, self.totals)
        self.machine.shards.samples.leads = role == "leader"
        self._transactions.clear()
        self.pins.role_changed()
        self.watches.role_changed(role == "leader")

    def applied(self) -> None:
        self.watches.applied()
        self.pins.applied()
        if self.leader is not None:
            self.leader.applied()
        self._transactions.applied()
        if self.machine.receipts.requeued:
            self._report_requeued()

    def _report_requeued(self) -> None:
        receipts = self.machine.receipts
        requeued, receipts.requeued = Counter(receipts.requeued), []
        for (key, is_overdue, is_dropped), count in requeued.items() if self.leader is not None else ():
            cause = "dropped" if is_dropped else "unacknowledged" if is_overdue else "disconnected"
            self.totals.requeued[cause] += count
            log.log(logging.INFO if cause == "disconnected" else logging.WARNING, _REQUEUED[cause], count, show(key))

    def _stop_leading(self) -> None:
        if self.leader is not None:
            self.leader.close()
            self.leader = None
            self._throttle.stop()

    # ---- requests

    def _pause_pops(self, client: ClientConnection, request_id: int, request: PausePops) -> None:
        self._reserve.note(request)
        if self.leader is not None:
            self.leader.reserve.begin_screening()
        client.reply(request_id, [])

    def _close_shards(self, client: ClientConnection, request_id: int, request: CloseShards) -> None:
        """Log a command that closes the shards if they are empty. A cluster's last group needs this to leave."""
        command = StopServing(request.leave_num, request.config_num)
        self._serving.require_leader().submit(command.encode(), client.deliver, request_id)

    def _restore(self, client: ClientConnection, request_id: int, raw: bytes, command: Command) -> None:
        """Log a command that closes the shards for a restore, or fills them."""
        self.machine.validate(command, RestoreCommand)
        self.replica.submit(raw, client.deliver, request_id, command)
