"""Proposes transaction commands from clients and coordinators to the group's log."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Any, Final

from raftkv.daemons.client_connection import ClientConnection
from raftkv.daemons.failpoints import Failpoints
from raftkv.daemons.map_follower import MapFollower
from raftkv.daemons.replica.prefetch import ROWS_MIN, PrefetchQueue
from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.shardkv.advisory_locks import AdvisoryLocks
from raftkv.daemons.shardkv.decisions import Decisions
from raftkv.daemons.shardkv.lock_waits import LockWaits
from raftkv.daemons.shardkv.serving import Serving
from raftkv.daemons.shardkv.throttle import WriteThrottle
from raftkv.machines.header import NUMBER
from raftkv.machines.key_ranges import RangeSet
from raftkv.machines.kv import MAP_TIME, KvMachine
from raftkv.machines.machine import Command
from raftkv.machines.results import ABORTED, CODE, CONFLICT, HOLDER, LOCKED, OK, REASON, raise_if_refused
from raftkv.machines.txn_commands import (
    IS_COMMIT,
    LOCK_KEYS,
    LOCK_SHARD,
    PART_RANGES,
    PART_SHARD,
    PART_WRITES,
    PARTS,
    SHARDS,
    TXID,
    TXN_ABORT,
    TXN_BEAT,
    TXN_COMMIT,
    TXN_DECIDE,
    TXN_LOCK,
    TXN_OPS,
    TXN_PREPARE,
    TXN_PROBE,
    TXN_RESOLVE,
    TXN_SWEEP,
    TXN_VOTE,
    check_item_counts,
    ranges_of,
    refuse_txn_shape,
    txid_ms,
)
from raftkv.protocol.errors import BadRequest, Busy, Locked, RaftKVError, Unavailable
from raftkv.protocol.frames import encode_body

_FAILPOINTS: Final = {
    TXN_PREPARE: ("group got prepare", "group logged prepare"),
    TXN_VOTE: ("group got prepare", "group logged prepare"),
    TXN_DECIDE: ("group got decision", "group logged decision"),
    TXN_PROBE: ("group got decision", "group logged decision"),
    TXN_ABORT: ("group got decision", "group logged decision"),
    TXN_COMMIT: ("group got commit", "group logged commit"),
}
"""For each kind of command, two steps at which a test can make the daemon crash or stall: before it is logged, and
after."""


class Request:
    """A request with a command, which isn't answered yet.

    `deadline_s` is 0 until it has met a lock. Then it may wait for the lock until that time of the loop.
    """

    def __init__(self, client: ClientConnection, request_id: int, raw: bytes, command: Command) -> None:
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
        follower: MapFollower,
        failpoints: Failpoints,
        decisions: Decisions,
        waits: LockWaits,
        advisory: AdvisoryLocks,
        throttle: WriteThrottle,
        prefetch: PrefetchQueue,
    ) -> None:
        self.replica: Replica | None = None
        self.commits: Counter[str] = Counter()
        """How many transactions that this group decides alone, without coordinators, were committed, aborted or
        failed."""
        self._machine = machine
        self._follower = follower
        self._failpoints = failpoints
        self._serving = serving
        self._decisions = decisions
        self._waits = waits
        self._advisory = advisory
        self._throttle = throttle
        self._prefetch = prefetch
        self._map_time_sent_ms = 0
        """The last map time that this leader has proposed to the log; see `_log_map_time`."""

    def applied(self) -> None:
        self._waits.applied()
        self._advisory.applied()

    def clear(self) -> None:
        """Answer all requests that wait here, because the replica's role has changed or the daemon stops."""
        self._map_time_sent_ms = 0
        self._decisions.flush()
        self._waits.clear()
        self._advisory.clear()

    def count_commit(self, result: Any) -> None:
        """Count in `commits` how a transaction that this group decides alone ended, by the result of its TXN_COMMIT."""
        if type(result) is not list:
            outcome = "failed"
        elif result[CODE] == OK:
            outcome = "committed"
        else:
            outcome = "aborted" if result[CODE] in (CONFLICT, ABORTED) else "failed"
        self.commits[outcome] += 1

    def handle(self, client: ClientConnection, request_id: int, raw: bytes) -> None:
        """Log an encoded command, and answer with its result. This replica must lead."""
        machine = self._machine
        command = client.command(raw)
        if not command or type(command[NUMBER]) is not int or command[NUMBER] not in TXN_OPS:
            raise BadRequest("not a transaction command")
        raise_if_refused(refuse_txn_shape(command, machine.shard_count, machine.level))
        self._check_served(command)
        number: int = command[NUMBER]
        if number in (TXN_COMMIT, TXN_PREPARE, TXN_VOTE):
            check_item_counts(command[PARTS])
        if number in (TXN_COMMIT, TXN_LOCK, TXN_DECIDE) and not client.is_coordinator:  # what they accepted must finish
            self._follower.check_timestamp(txid_ms(command[TXID]), machine.map_time_ms)
        if number in machine.above:  # a new group serves for a moment before it has the cluster's level
            raise Busy(machine.too_early(number)[REASON])
        request = Request(client, request_id, raw, command)
        if number in (TXN_COMMIT, TXN_PREPARE, TXN_VOTE):
            if len(raw) > 3 * ROWS_MIN:  # each key takes at least three bytes
                self._prefetch.add(machine.header_reads([command]), len(raw), partial(self._admit, request))
            else:
                self._admit(request)
            return
        if number == TXN_ABORT or (number == TXN_DECIDE and command[IS_COMMIT]):
            self._decisions.hold(command, partial(self._submit, request))
            self._advisory.decided(command[TXID])
            if self._waits:
                self._decisions.flush()
            return
        self._decisions.flush()
        if number == TXN_LOCK and not self._follower.map_time_ms:  # it would end at once when the time is known
            raise Unavailable("locks need the cluster time, which this leader has not yet received from a controller")
        if number in (TXN_LOCK, TXN_BEAT):  # both hold locks for some time from now, not from the last map time logged
            self._log_map_time()
        if number == TXN_LOCK:
            raise_if_refused(machine.participants.refuse_locks(command[LOCK_SHARD], command[LOCK_KEYS]))
            self._lock(request)
        else:
            self._submit(request)

    def _admit(self, request: Request) -> None:
        """Continue with a commit, prepare or vote whose rows are prefetched."""
        if self._throttle.budgets:
            shards, write = _shards_of(request.command), partial(self._write, request)
            self._throttle.submit(shards, request.client, request.request_id, len(request.raw), write)
        else:
            self._write(request)

    def _write(self, request: Request) -> None:
        """Continue with a commit, prepare or vote that the throttle has let through."""
        self._decisions.flush()
        if request.command[NUMBER] == TXN_COMMIT:
            self._commit(request)
        else:
            self._submit(request)

    def _check_served(self, command: Command) -> None:
        """Raise WrongGroup if a shard of the command isn't served here. The log would give the same answer, only later.

        A command that is answered shard by shard is refused only if none of its shards is here.
        """
        shards = _shards_of(command)
        missing = [shard for shard in shards if not self._machine.serves(shard)]
        if missing and (command[NUMBER] not in (TXN_DECIDE, TXN_PROBE, TXN_ABORT, TXN_SWEEP) or missing == shards):
            raise self._serving.not_served(missing[0])

    # ---- the log

    def _submit(self, request: Request) -> None:
        steps = _FAILPOINTS.get(request.command[NUMBER]) if self._failpoints.armed else None
        assert self.replica is not None
        if self._waits and request.command[NUMBER] == TXN_VOTE:
            self._yield_to_writes(request.command)
        self._decisions.txn_commands_in_flight += request.command[NUMBER] != TXN_COMMIT
        if steps is None:
            self.replica.submit(request.raw, request.command, self._answer, request)
        else:
            before, after = steps
            deliver = partial(self._failpoints.pass_by, after, self._answer)
            self._failpoints.pass_by(before, self.replica.submit, request.raw, request.command, deliver, request)

    def _yield_to_writes(self, vote: Command) -> None:
        """Abort a transaction before its vote if a write already waits for another lock on a range that it scanned.

        Overlapping range locks would otherwise starve that write. The abort has no effect on an earlier yes.
        """
        assert self.replica is not None
        scanned = {part[PART_SHARD]: RangeSet(ranges_of(part)) for part in vote[PARTS] if len(part) > PART_RANGES}
        is_locked = self._machine.participants.is_in_locked_range
        for shard, key in self._waits.written() if scanned else []:
            if shard in scanned and scanned[shard].holds(key) and is_locked(shard, key):
                abort = [TXN_DECIDE, vote[TXID], False, [shard]]
                self.replica.submit(encode_body(abort), abort, lambda token, result: None, None)
                return

    def _answer(self, request: Request, result: Any) -> None:
        command = request.command
        if command[NUMBER] == TXN_COMMIT:
            self.count_commit(result)
        else:
            self._decisions.txn_commands_in_flight -= 1
            self._decisions.answered(command)
        request.client.deliver(request.request_id, result)
        if self._advisory.queues and type(command[TXID]) is bytes:
            self._advisory.release(command[TXID])

    def _log_map_time(self) -> None:
        """Propose the latest map time before a command whose locks are to last for some time from now.

        Do nothing if the log has it or this leader has proposed it.
        """
        assert self.replica is not None
        map_time_ms = self._follower.map_time_ms
        if map_time_ms > max(self._machine.map_time_ms, self._map_time_sent_ms):
            time = [MAP_TIME, map_time_ms]
            self._map_time_sent_ms = map_time_ms
            self.replica.submit(encode_body(time), time, self._map_time_answered, None)

    def _map_time_answered(self, _: None, result: Any) -> None:
        if isinstance(result, RaftKVError):
            self._map_time_sent_ms = 0

    # ---- commands that wait for locks

    def _commit(self, request: Request) -> None:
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
        written = [(part[PART_SHARD], key) for part in request.command[PARTS] for key, _ in part[PART_WRITES]]
        trace = request.client.trace(request.request_id)
        self._waits.wait((*holder, "commit"), trace, request.deadline_s, is_blocked, again, submit, written)

    def _lock(self, request: Request) -> None:
        assert self.replica is not None
        if not request.client.closed:
            self.replica.submit(request.raw, request.command, self._lock_answered, request)

    def _lock_answered(self, request: Request, result: Any) -> None:
        """Answer a TXN_LOCK, or let it wait if another transaction holds one of its keys.

        It waits until that transaction holds nothing at all in the shard.
        """
        if type(result) is not list or result[CODE] != LOCKED:
            request.client.deliver(request.request_id, result)
            return
        shard, holder = request.command[LOCK_SHARD], result[HOLDER]
        request.deadline_s = request.deadline_s or self._waits.deadline_s()
        is_blocked = partial(self._machine.participants.holds_locks, shard, holder)
        give_up = partial(request.client.refuse, request.request_id, Locked(holder))
        again, written = partial(self._lock, request), [(shard, key) for key in request.command[LOCK_KEYS]]
        trace = request.client.trace(request.request_id)
        self._waits.wait((shard, holder), trace, request.deadline_s, is_blocked, again, give_up, written)


def _shards_of(command: Command) -> list[int]:
    """Return the shards of a transaction's command; an empty list for a TXN_RESOLVE, which is about the whole group."""
    number = command[NUMBER]
    if number in (TXN_COMMIT, TXN_PREPARE, TXN_VOTE):
        return [part[PART_SHARD] for part in command[PARTS]]
    if number == TXN_LOCK:
        return [command[LOCK_SHARD]]
    return [] if number == TXN_RESOLVE else list(command[SHARDS])
