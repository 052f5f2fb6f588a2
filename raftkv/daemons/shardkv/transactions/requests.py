"""Proposes transaction commands from clients and coordinators to the group's log."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Any, Final, Generic, TypeVar, cast

from raftkv.daemons.failpoints import Failpoints
from raftkv.daemons.remote.controller_view import ControllerView
from raftkv.daemons.replica.prefetch import ROWS_MIN
from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.daemons.shardkv.migration.throttle import WriteThrottle
from raftkv.daemons.shardkv.serving import Serving
from raftkv.daemons.shardkv.transactions.advisory_locks import AdvisoryLocks
from raftkv.daemons.shardkv.transactions.decisions import Decisions
from raftkv.daemons.shardkv.transactions.lock_waits import LockWaits
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.replicated import AdvanceClusterTime
from raftkv.machines.commands.transactions import (
    TxnAbort,
    TxnCommand,
    TxnCommit,
    TxnDecide,
    TxnHeartbeat,
    TxnLock,
    TxnPrepare,
    TxnProbe,
    TxnStep,
    TxnSweep,
    TxnVote,
    WithParts,
)
from raftkv.machines.key_ranges import RangeSet, ranges_of
from raftkv.machines.results import ABORTED, CODE, CONFLICT, HOLDER, LOCKED, OK, REASON, raise_if_refused
from raftkv.machines.rules import WITH_PARTS, check_item_counts, shards_of
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.txids import txid_ms
from raftkv.protocol.errors import Busy, Locked, RaftKVError, Unavailable
from raftkv.protocol.replies.status import ClientStatus

ENDED_CLIENTS_MAX = 1_024
"""The clients of ended transactions are forgotten in bulk after about this many, which costs commits nothing."""
_FAILPOINTS: Final[dict[type[Command], tuple[str, str]]] = {
    TxnPrepare: ("group got prepare", "group logged prepare"),
    TxnVote: ("group got prepare", "group logged prepare"),
    TxnDecide: ("group got decision", "group logged decision"),
    TxnProbe: ("group got decision", "group logged decision"),
    TxnAbort: ("group got decision", "group logged decision"),
    TxnCommit: ("group got commit", "group logged commit"),
}
"""For each kind of command, two steps at which a test can make the daemon crash or stall: before it is logged, and
after."""


C = TypeVar("C", bound=TxnCommand, covariant=True)


class Request(Generic[C]):
    """A request with a command, which isn't answered yet.

    `deadline_s` is 0 until it has met a lock. Then it may wait for the lock until that time of the loop.
    """

    def __init__(self, client: ClientConnection, request_id: int, raw: bytes, command: C) -> None:
        self.client = client
        self.request_id = request_id
        self.raw = raw
        self.command = command
        self.deadline_s = 0.0


class Transactions:
    """The transactions of one replica: their commands, and the requests that wait for their locks."""

    def __init__(
        self,
        machine: KvMachine,
        serving: Serving,
        view: ControllerView,
        failpoints: Failpoints,
        decisions: Decisions,
        waits: LockWaits,
        advisory: AdvisoryLocks,
        throttle: WriteThrottle,
    ) -> None:
        self.commits: Counter[str] = Counter()
        """How many transactions that this group decides alone, without coordinators, were committed, aborted or
        failed."""
        self.clients: dict[bytes, ClientStatus] = {}
        """The clients that hold explicit locks, by txid. A new leader learns them from their heartbeats."""
        self._clients_max = ENDED_CLIENTS_MAX
        self._machine = machine
        self._view = view
        self._failpoints = failpoints
        self._serving = serving
        self._replica = serving.replica
        self._decisions = decisions
        self._waits = waits
        self._advisory = advisory
        self._throttle = throttle
        self._cluster_time_sent_ms = 0
        """The last cluster time that this leader has proposed to the log; see `_log_cluster_time`."""

    def applied(self) -> None:
        self._waits.applied()
        self._advisory.applied()

    def clear(self) -> None:
        """Answer all requests that wait here, because the replica's role has changed or the daemon stops."""
        self._cluster_time_sent_ms = 0
        self.clients.clear()
        self._decisions.flush()
        self._waits.clear()
        self._advisory.clear()

    def count_commit(self, result: Any) -> None:
        """Count the result of a `TxnCommit` in `commits`."""
        if type(result) is not list:
            outcome = "failed"
        elif result[CODE] == OK:
            outcome = "committed"
        else:
            outcome = "aborted" if result[CODE] in (CONFLICT, ABORTED) else "failed"
        self.commits[outcome] += 1

    def handle(self, client: ClientConnection, request_id: int, raw: bytes, decoded: Command) -> None:
        """Log a command, and answer with its result."""
        replica = self._serving.require_leader()
        machine = self._machine
        command = machine.validate(decoded, TxnCommand)
        self._check_served(command)
        has_parts = type(command) in WITH_PARTS  # msgspec's metaclass makes isinstance slow
        if has_parts:
            check_item_counts(cast(WithParts, command).parts)
        # A coordinator's command is exempt, because what the coordinators have accepted must finish.
        if not client.is_coordinator and isinstance(command, (TxnCommit, TxnLock, TxnDecide)):
            self._view.check_timestamp(txid_ms(command.txid), machine.cluster_time_ms)
        if type(command) in machine.above:  # the controllers are upgraded first
            raise Busy(machine.too_early(type(command))[REASON])
        if has_parts:
            write = Request(client, request_id, raw, cast(WithParts, command))
            if len(raw) > 3 * ROWS_MIN:  # each key takes at least three bytes
                replica.prefetcher.add_headers(machine.header_reads([command]), client, len(raw), self._admit, write)
            else:
                self._admit(write, None)
            return
        request = Request(client, request_id, raw, command)
        if (type(command) is TxnDecide and command.commit) or type(command) is TxnAbort:
            self._decisions.hold(command, partial(self._submit, request))
            self._advisory.decided(command.txid)
            if self._waits:
                self._decisions.flush()
            return
        self._decisions.flush()
        if type(command) is TxnLock and not self._view.term.cluster_time_ms:  # it would expire once the time is known
            raise Unavailable("locks need the cluster time, which this leader has not yet received from a controller")
        if isinstance(command, (TxnLock, TxnHeartbeat)):  # their deadline counts from now, not from the logged time
            self._log_cluster_time()
        if type(command) is TxnLock:
            raise_if_refused(machine.participants.refuse_locks(command.shard, command.keys))
            self._lock(Request(client, request_id, raw, command))
        else:
            if type(command) is TxnHeartbeat:
                self._note_client(command.txid, client)
            self._submit(request)

    def _note_client(self, txid: bytes, client: ClientConnection) -> None:
        if len(self.clients) >= self._clients_max:
            locks = [shard.locks for shard in self._machine.shards.serving.values()]
            holders = {holder for each in locks for holder in [*each.held, *each.prepared]}
            self.clients = {holder: origin for holder, origin in self.clients.items() if holder in holders}
            self._clients_max = 2 * len(self.clients) + ENDED_CLIENTS_MAX
        self.clients[txid] = client.origin

    def _admit(self, request: Request[WithParts], refusal: RaftKVError | None) -> None:
        """Continue with a commit, prepare or vote whose rows are prefetched."""
        if refusal is not None:
            request.client.refuse(request.request_id, refusal)
        elif self._throttle.budgets:
            shards, write = shards_of(request.command), partial(self._write, request)
            self._throttle.submit(shards, request.client, request.request_id, len(request.raw), write)
        else:
            self._write(request)

    def _write(self, request: Request[WithParts]) -> None:
        """Continue with a commit, prepare or vote that the throttle has let through."""
        self._decisions.flush()
        if type(request.command) is TxnCommit:
            self._commit(cast("Request[TxnCommit]", request))
        else:
            self._submit(request)

    def _check_served(self, command: Command) -> None:
        """Raise WrongGroup if a shard of the command isn't served here. The log would give the same answer, only later.

        A command that is answered shard by shard is refused only if none of its shards is here.
        """
        shards = shards_of(command)
        missing = [shard for shard in shards if not self._machine.serves(shard)]
        if missing and (not isinstance(command, (TxnDecide, TxnProbe, TxnAbort, TxnSweep)) or missing == shards):
            raise self._serving.not_served(missing[0])

    # ---- the log

    def _submit(self, request: Request[TxnCommand]) -> None:
        command = request.command
        steps = _FAILPOINTS.get(type(command)) if self._failpoints.armed else None
        if self._waits and type(command) is TxnVote:
            self._yield_to_writes(command)
        self._decisions.txn_commands_in_flight += type(command) is not TxnCommit
        if steps is None:
            self._replica.submit(request.raw, self._answer, request, command)
        else:
            before, after = steps
            deliver = partial(self._failpoints.pass_by, after, self._answer)
            self._failpoints.pass_by(before, self._replica.submit, request.raw, deliver, request, command)

    def _yield_to_writes(self, vote: TxnVote) -> None:
        """Abort a transaction before its vote if a write already waits for another lock on a range that it scanned.

        Overlapping range locks would otherwise starve that write. The abort has no effect on an earlier yes.
        """
        scanned = {part.shard: RangeSet(ranges_of(part)) for part in vote.parts if part.ranges}
        is_locked = self._machine.participants.is_in_locked_range
        for shard, key in self._waits.written() if scanned else []:
            if shard in scanned and scanned[shard].holds(key) and is_locked(shard, key):
                self._replica.submit(TxnDecide(vote.txid, False, [shard]).encode(), lambda token, result: None, None)
                return

    def _answer(self, request: Request[TxnCommand], result: Any) -> None:
        command = request.command
        if type(command) is TxnCommit:
            self.count_commit(result)
        else:
            self._decisions.txn_commands_in_flight -= 1
            self._decisions.answered(command)
        request.client.deliver(request.request_id, result)
        if self._advisory.queues and TxnStep in type(command).__mro__:
            self._advisory.release(cast(TxnStep, command).txid)

    def _log_cluster_time(self) -> None:
        """Propose the latest cluster time before a command whose locks are to last for some time from now.

        Do nothing if the log has it or this leader has proposed it.
        """
        cluster_time_ms = self._view.term.cluster_time_ms
        if cluster_time_ms > max(self._machine.cluster_time_ms, self._cluster_time_sent_ms):
            self._cluster_time_sent_ms = cluster_time_ms
            self._replica.submit(AdvanceClusterTime(cluster_time_ms).encode(), self._cluster_time_answered, None)

    def _cluster_time_answered(self, _: None, result: Any) -> None:
        if isinstance(result, RaftKVError):
            self._cluster_time_sent_ms = 0

    # ---- commands that wait for locks

    def _commit(self, request: Request[TxnCommit]) -> None:
        """Log the commit of a transaction of this group alone. Defer it while a prepared one holds one of its keys.

        The prepared one may be this client's last transaction: the client knows that it is committed, and this group
        hasn't heard so yet. A deferred transaction holds no locks, so nobody waits for it. At its deadline it is logged
        all the same, and gets the log's answer, a conflict perhaps.
        """
        if request.client.closed:
            return
        holder = self._machine.participants.commit_blocked_by(request.command)
        if holder is None:
            self._submit(request)
            return
        request.deadline_s = request.deadline_s or self._waits.deadline_s()
        is_blocked = partial(self._machine.participants.is_prepared, *holder)
        again, submit = partial(self._commit, request), partial(self._submit, request)
        written = [(part.shard, key) for part in request.command.parts for key, _ in part.writes]
        trace = request.client.trace(request.request_id)
        self._waits.wait((*holder, "commit"), trace, request.deadline_s, is_blocked, again, submit, written)

    def _lock(self, request: Request[TxnLock]) -> None:
        if not request.client.closed:
            self._replica.submit(request.raw, self._lock_answered, request, request.command)

    def _lock_answered(self, request: Request[TxnLock], result: Any) -> None:
        """Answer a `TxnLock`, or let it wait if another transaction holds one of its keys.

        It waits until that transaction holds nothing at all in the shard.
        """
        if type(result) is not list or result[CODE] != LOCKED:
            self._note_client(request.command.txid, request.client)
            request.client.deliver(request.request_id, result)
            return
        shard, holder = request.command.shard, result[HOLDER]
        request.deadline_s = request.deadline_s or self._waits.deadline_s()
        is_blocked = partial(self._machine.participants.holds_locks, shard, holder)
        give_up = partial(request.client.refuse, request.request_id, Locked(holder))
        again, written = partial(self._lock, request), [(shard, key) for key in request.command.keys]
        trace = request.client.trace(request.request_id)
        self._waits.wait((shard, holder), trace, request.deadline_s, is_blocked, again, give_up, written)
