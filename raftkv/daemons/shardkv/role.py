"""The shardkv's request handlers. Also starts and stops the leader's background tasks.

Clients read, write and run transactions on the group's shards. Leaders of other groups fetch shards that are migrating
to them. Coordinators send prepare requests and decisions.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import msgpack

from raftkv.daemons.client_connection import ClientConnection, Verb
from raftkv.daemons.failpoints import Failpoints
from raftkv.daemons.map_follower import MapFollower
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.shardkv.in_doubt import InDoubtTransactions
from raftkv.daemons.shardkv.lookups import LOOKUPS
from raftkv.daemons.shardkv.moves import Moves
from raftkv.daemons.shardkv.purges import Purges
from raftkv.daemons.shardkv.reaper import reap_orphans
from raftkv.daemons.shardkv.transactions import Transactions
from raftkv.daemons.shardkv.watches import Watches
from raftkv.daemons.tasks import Tasks
from raftkv.machines import moves as op
from raftkv.machines.commands import (
    CLEAR,
    DELETE_IF,
    GROUP_COMMANDS,
    OPERATE,
    RESTORE_CLOSE,
    RESTORE_FILL,
    RESTORE_PIECES,
    STOP_SERVING,
)
from raftkv.machines.group.keyspace import as_string
from raftkv.machines.header import KEY, SHARD
from raftkv.machines.kv import KvMachine
from raftkv.machines.machine import Command, decode_command
from raftkv.machines.records import Found
from raftkv.machines.restore_commands import refuse_backup_fields
from raftkv.machines.results import LOCKED, raise_if_refused
from raftkv.machines.shard_states import ShardState
from raftkv.machines.slots import shard_of
from raftkv.protocol import messages
from raftkv.protocol.error_texts import STALE_FORWARDER
from raftkv.protocol.errors import BadRequest, Busy, Locked, RaftKVError, Unavailable, WrongGroup, WrongType, show
from raftkv.protocol.item_count import check_item_count
from raftkv.protocol.limits import SCAN_BYTES_MAX
from raftkv.protocol.messages import (
    FOLLOWER_OK,
    TELL_CONTENDED,
    TRACED,
    TYPED,
    UNCONFIRMED,
    ExistsBody,
    GetBody,
    GetsBody,
    QueueBody,
    ReadBody,
    decode_control_body,
    decode_drain_body,
    decode_read_body,
    decode_write_body,
)
from raftkv.protocol.move_messages import ShardBody, ShardOp, decode_shard_body
from raftkv.protocol.restores import CLOSED
from raftkv.protocol.txn_messages import decode_txn_body
from raftkv.storage.store import Store

log = logging.getLogger(__name__)

Reading = tuple[ClientConnection, int, ReadBody, float]
"""A READ that isn't answered yet: (client, request id, request, deadline).

The deadline is 0 until the READ has met a lock. Then it may wait for the lock until the deadline, in loop time.
"""

Writing = tuple[ClientConnection, int, bytes, Command, float]
"""A request with a command, which isn't answered yet: (client, request id, encoded command, command, deadline).

The deadline is the same as in `Reading`.
"""


LOCKS_SHOWN_MAX = 100
"""How many holders of locks a status lists, and how many keys of each."""
_REQUEUED = {
    "disconnected": "requeued %d elements of key %s, because their clients had disconnected",
    "unacknowledged": "requeued %d elements of key %s, because their delivery was not confirmed; they may run twice",
    "dropped": "dropped %d undelivered elements of key %s, because the key now has another type",
}


class ShardKvRole:
    """The part of a daemon that serves shards: answers clients and other groups, and starts the background work."""

    def __init__(
        self,
        options: DaemonOptions,
        store: Store,
        machine: KvMachine,
        tasks: Tasks,
        rng: random.Random,
        failpoints: Failpoints,
    ) -> None:
        self.machine = machine
        self._store = store
        self._tasks = tasks
        self._replica: Replica | None = None
        self._follower = MapFollower(options, store, self.machine, rng)
        self._following: asyncio.Task[None] | None = None
        self._moves = Moves(options, store, self.machine, tasks, rng)
        self.controller_is_at = self._follower.controller_is_at
        self._in_doubt = InDoubtTransactions(options, store, self.machine, self._follower, rng, failpoints)
        self._watching: asyncio.Task[None] | None = None
        """The task that asks about transactions in doubt."""
        self._transactions = Transactions(machine, self._follower, failpoints, self._elsewhere, self._grant)
        self._waits = self._transactions.waits
        self._advisory = self._transactions.advisory
        self.commits = self._transactions.commits
        self._purges = Purges(self.machine)
        self._reaping: asyncio.Task[None] | None = None
        self.requeued: Counter[str] = Counter()
        """How many elements of blocking pops this replica has put back as the leader, or has dropped, by cause."""
        machine.shards.history.bytes_max = options.watch_history_bytes
        self.watches = Watches(machine, self._waits, rng, self._elsewhere)
        self._lock_queues = self.watches.lock_queues
        self.verbs: dict[int, Verb] = {
            messages.Verb.WRITE: self._write,
            messages.Verb.READ: self._read,
            messages.Verb.SHARD: self._shard,
            messages.Verb.DRAIN: self._drain,
            messages.Verb.TXN: self._txn,
            messages.Verb.RESTORE: self._restore,
            messages.Verb.WATCH: self.watches.handle,
        }

    def attach(self, replica: Replica) -> None:
        self._replica = replica
        self._follower.replica = replica
        self._moves.replica = replica
        self._in_doubt.replica = replica
        self._purges.replica = replica
        self._transactions.replica = replica
        self.watches.attach(replica)

    def stop(self) -> None:
        self._transactions.clear()
        self.watches.stop()
        self._stop_leading()

    def status(self, shows_secrets: bool) -> dict[str, Any]:
        """Without `shows_secrets`, the txids and keys of locks are left empty."""
        machine = self.machine
        now_ms = max(self._follower.time_now_ms(), machine.map_time_ms)
        in_doubt = machine.participants.in_doubt()
        coordinated = {(each.txid, each.coordinator) for each in in_doubt}
        return {
            "config_num": machine.config_num,
            "map_time_ms": machine.map_time_ms,
            "shards": [[shard, state.name.lower()] for shard, state in machine.shards.states()],
            "level_waits_for": self._follower.level_waits_for,
            "migrations": self._moves.status(),
            "prepared": len(in_doubt),
            "in_doubt": sorted(Counter(gid for _, gid in coordinated).items()),
            "locks": [
                {
                    "txid": txid if shows_secrets else b"",
                    "shard": shard,
                    "kind": kind,
                    "keys": keys if shows_secrets else [],
                    "age_ms": max(0, now_ms - since_ms),
                    "voters": machine.participants.voters(shard, txid),
                }
                for txid, shard, kind, keys, since_ms in machine.participants.held_locks(LOCKS_SHOWN_MAX)
            ],
            "explicit_locks": self.machine.participants.explicit_locks,
            "waiting_for_locks": self.waiting_for_locks,
        }

    @property
    def moves(self) -> Moves:
        return self._moves

    @property
    def waiting_for_locks(self) -> int:
        """How many requests wait for a lock."""
        return len(self._waits) + self._advisory.waiting

    # ---- what the Redis gateway needs

    @property
    def replica(self) -> Replica | None:
        """The replica of this daemon; None while the group isn't formed."""
        return self._replica

    @property
    def map_time_ms(self) -> int:
        """The latest map time that this replica knows. Writes of Redis clients are stamped with it."""
        return max(self._follower.map_time_ms, self.machine.map_time_ms)

    def look_up(self, shard: int, key: bytes, may_be_stale: bool = False) -> Found:
        """Read a key as `Reads.get` does, but with its remaining time as of now. Raise WrongGroup or Locked."""
        found = self.machine.reads.get(self._store.engine, shard, key, may_be_stale)
        if found.ttl_ms:
            found.ttl_ms = max(1, found.ttl_ms - self._ready().applier.idle_ms)
        return found

    def is_waited_for(self, shard: int, key: bytes) -> bool:
        """Whether writes to the key wait for a lock on it. Further writes then have to queue behind them."""
        return bool(self._waits) and self._waits.has_queue((shard, key))

    def flush_decisions(self) -> None:
        """Submit the decisions that are held back, so that a commit that follows doesn't conflict with their locks."""
        self._transactions.decisions.flush()

    def count_commit(self, result: Any) -> None:
        """See `Transactions.count_commit`."""
        self._transactions.count_commit(result)

    # ---- events of the replica

    def role_changed(self, role: str, term: int, leader: int | None) -> None:
        if role == "leader":
            if self._following is None:
                self._following = self._tasks.start(self._follower.follow(), "map-follower")
                self._watching = self._tasks.start(self._in_doubt.watch(), "doubts")
                self._moves.start()
                self._purges.start()
        elif self._following is not None:
            self._stop_leading()
        self._transactions.clear()
        self.watches.role_changed(role == "leader")

    def applied(self) -> None:
        self.watches.applied()
        self._moves.applied()
        self._transactions.applied()
        self._purges.applied()
        if self.machine.shards.paged and self._reaping is None and self._following is not None:
            self._reaping = self._tasks.start(reap_orphans(self.machine, self._ready()), "reaper")
        if self.machine.receipts.requeued:
            self._report_requeued()

    def _report_requeued(self) -> None:
        receipts = self.machine.receipts
        requeued, receipts.requeued = Counter(receipts.requeued), []
        for (key, is_overdue, is_dropped), count in requeued.items() if self._following is not None else ():
            cause = "dropped" if is_dropped else "unacknowledged" if is_overdue else "disconnected"
            self.requeued[cause] += count
            log.log(logging.INFO if cause == "disconnected" else logging.WARNING, _REQUEUED[cause], count, show(key))

    def _stop_leading(self) -> None:
        for task in (self._following, self._watching, self._reaping):
            if task is not None:
                task.cancel()
        self._following = self._watching = self._reaping = None
        self._follower.stop()
        self._moves.stop()
        self._in_doubt.stop()
        self._purges.stop()

    # ---- verbs

    def _write(self, client: ClientConnection, request_id: int, body: list[Any]) -> None:
        replica = self._leading()
        _, raw = decode_write_body(body)
        command = client.command(raw)
        self.machine.validate(command)
        if command[0] == OPERATE:
            check_item_count(command[-1])
        shard = command[SHARD]
        if not self.machine.serves(shard):
            raise self._elsewhere(shard)
        writing = (client, request_id, raw, command, 0.0)
        if self._waits and self._waits.has_queue((shard, command[KEY])):
            self._wait_to_write(writing, None)  # behind those that came before
        else:
            replica.submit(raw, command, self._written, writing)
            if self._lock_queues.queues and command[0] == DELETE_IF:
                self._lock_queues.releasing(command[KEY])

    def _written(self, writing: Writing, result: Any) -> None:
        if type(result) is list and result[0] == LOCKED and writing[3][0] != CLEAR:  # which has no key to wait for
            self._wait_to_write(writing, result[1])
        else:
            writing[0].deliver(writing[1], result)

    def _wait_to_write(self, writing: Writing, holder: bytes | None) -> None:
        client, request_id, raw, command, deadline_s = writing
        shard, key = command[SHARD], command[KEY]

        def go_on() -> None:
            if not client.closed:
                self._ready().submit(raw, command, self._written, (client, request_id, raw, command, deadline_s))

        def give_up() -> None:
            now_by = self.machine.participants.writer_blocked_by(shard, key) or holder
            client.refuse(request_id, Locked(now_by or b""))

        deadline_s = deadline_s or self._waits.deadline_s()
        is_blocked = partial(self.machine.participants.writer_blocked_by, shard, key)
        self._waits.wait((shard, key), deadline_s, lambda: is_blocked() is not None, go_on, give_up)

    def _read(self, client: ClientConnection, request_id: int, body: list[Any]) -> None:
        request = decode_read_body(body)
        replica = self._ready()
        if type(request) is QueueBody:
            self._queue(client, request_id, request)
            return
        flags: int = request.flags
        reading = (client, request_id, request, 0.0)
        if flags & UNCONFIRMED and replica.is_leader:
            self._readable(reading, None)
        else:
            replica.read(self._readable, reading, follower_ok=bool(flags & FOLLOWER_OK))

    def _queue(self, client: ClientConnection, request_id: int, request: QueueBody) -> None:
        """Take or release a transaction's advisory locks."""
        self._leading()
        if not request.keys:
            self._advisory.release(request.txid)
            client.reply(request_id, [])
        elif self.machine.serves(request.shard):
            self._advisory.acquire(client, request_id, request.txid, request.keys)
        else:
            raise self._elsewhere(request.shard)

    def _grant(self, client: ClientConnection, request_id: int, keys: list[bytes]) -> None:
        """Answer a request for advisory locks with the values of its keys, as far as they can be read."""
        try:
            self._ready().check_readable()
            found = [] if client.connection.congested else self._values_of(keys, UNCONFIRMED)
        except RaftKVError:
            found = []
        client.reply(request_id, found)

    def _txn(self, client: ClientConnection, request_id: int, body: list[Any]) -> None:
        self._leading()
        self._transactions.handle(client, request_id, decode_txn_body(body))

    def _shard(self, client: ClientConnection, request_id: int, body: list[Any]) -> None:
        """Carry out a request of another group's leader, to which a shard moves.

        Raise NotLeader unless this replica leads.
        """
        replica = self._leading()
        request = decode_shard_body(body)
        self._check_level(client, request)
        if request.op in (ShardOp.PULL, ShardOp.CHANGES):
            replica.read(self._page, (client, request_id, request))
            return
        if request.op == ShardOp.LIST:
            raise_if_refused(self.machine.exports.refusal(request.shard, request.to_gid, request.config_num))
        command = _EXPORT_COMMANDS[request.op](request)
        replica.submit(msgpack.packb(command), command, client.deliver, request_id)

    def _check_level(self, client: ClientConnection, request: ShardBody) -> None:
        """Raise Unavailable if the group that asks for a shard is at an earlier level than this one.

        That group might not be able to read the shard's rows. Once this group is about to raise its level, no further
        shard is frozen for a group that is still below the next one; a shard that is frozen already may go there.
        """
        level = self._store.level.number
        if request.op == ShardOp.RELEASE:
            return
        if request.op == ShardOp.ASK and self.machine.shards.state(request.shard) is not ShardState.EXPORTING:
            level = max(level, self._follower.next_level)
        if client.level < level:
            raise Unavailable(
                f"group {request.to_gid} is at level {client.level}: the shard waits until it is at {level}"
            )

    def _drain(self, client: ClientConnection, request_id: int, body: list[Any]) -> None:
        """Have the group stop serving, if it holds no data. The last group of a cluster does so before it leaves."""
        replica = self._leading()
        command = [STOP_SERVING, *decode_drain_body(body)]
        replica.submit(msgpack.packb(command), command, client.deliver, request_id)

    def _restore(self, client: ClientConnection, request_id: int, body: list[Any]) -> None:
        """Log a command that closes the shards for a restore, or fills them."""
        raw = decode_control_body(body)
        command = decode_command(raw)
        number = command[0] if command and type(command[0]) is int else 0
        if number not in (RESTORE_CLOSE, RESTORE_FILL, RESTORE_PIECES) or len(command) != GROUP_COMMANDS[number].items:
            raise BadRequest("not a restore command")
        raise_if_refused(refuse_backup_fields(number, command[1:]))
        self._ready().submit(raw, command, client.deliver, request_id)

    def _elsewhere(self, shard: int) -> RaftKVError:
        return self._explained(self.machine.placement.wrong_group(shard))

    def _explained(self, refusal: WrongGroup) -> RaftKVError:
        """Return what a client is told of a shard that isn't served here. During a restore nobody else serves it."""
        return Busy(CLOSED) if self.machine.refill.closed_for else refusal

    def _page(self, token: tuple[ClientConnection, int, ShardBody], error: RaftKVError | None) -> None:
        client, request_id, _ = token
        if error is not None:
            client.refuse(request_id, error)
        else:
            client.when_writable(self._answer_page, token)

    def _answer_page(self, token: tuple[ClientConnection, int, ShardBody]) -> None:
        client, request_id, request = token
        machine, engine = self.machine, self._store.engine
        claim = (request.to_gid, request.config_num, request.attempt, request.list_id)
        try:
            replica = self._ready()
            replica.check_readable()
            self._check_level(client, request)
            if request.op == ShardOp.PULL:
                (rows, cursor), final = machine.exports.pull(engine, request.shard, claim, request.cursor), None
            else:
                (rows, cursor), final = machine.exports.changed_rows(
                    engine, request.shard, claim, request.since, request.cursor
                )
        except RaftKVError as refusal:
            client.refuse(request_id, refusal)
        else:
            clock_ms = 0 if final is None else machine.exports.clock_ms(request.shard)
            client.reply(request_id, [replica.applied_index, rows, cursor, final, clock_ms])

    def _ready(self) -> Replica:
        if self._replica is None:
            raise Unavailable("this replica isn't a member of its group yet")
        return self._replica

    def _leading(self) -> Replica:
        replica = self._ready()
        if not replica.is_leader:
            raise replica.not_leader()
        return replica

    def _get(self, shard: int, key: bytes, flags: int) -> tuple[Found, bool]:
        """Read a key for a GET. Also return whether to tell the client that transactions queue for the key."""
        found: Found | None = None
        is_contended = flags & TELL_CONTENDED != 0 and key in self._advisory.queues
        if flags & TRACED:
            found = self.machine.reads.traced(self._store.engine, shard, key)
        elif flags & UNCONFIRMED and not is_contended:
            found = self._transactions.decisions.handed_over(shard, key)
        if found is None:
            found = self.look_up(shard, key, is_contended)
        return as_string(found) if found.kind and not flags & TYPED else found, is_contended

    def _get_all(self, keys: Sequence[bytes], flags: int) -> Iterator[tuple[Found, bool]]:
        """Read the keys in order, up to one that is locked, is not served here, or has the wrong type.

        Raise WrongGroup if the first key isn't served here.
        """
        shards = self.machine.shard_count or 1
        for number, key in enumerate(keys):
            try:
                result = self._get(shard_of(key, shards), key, flags)
            except (Locked, WrongType):
                return
            except WrongGroup:
                if number:
                    return
                raise
            yield result

    def _values_of(self, keys: Sequence[bytes], flags: int) -> list[Any]:
        """Return the answers to GETs of the keys, until the reply is full."""
        answers: list[Any] = []
        bytes_left = SCAN_BYTES_MAX
        for found, is_contended in self._get_all(keys, flags):
            answers.append(_get_answer(found, is_contended))
            bytes_left -= len(found.value or b"")
            if bytes_left < 0:
                break
        return answers

    def _readable(self, reading: Reading, error: RaftKVError | None) -> None:
        client = reading[0]
        if error is not None:
            client.refuse(reading[1], error)
        elif client.login.is_node and client.login.is_checked:  # the read has waited for a revocation
            client.refuse(reading[1], Unavailable(STALE_FORWARDER))
        else:
            client.when_writable(self._answer_read, reading)

    def _answer_read(self, reading: Reading) -> None:
        """Answer a READ from the applied state, which is fresh enough for it however late this is called."""
        client, request_id, request, _ = reading
        try:
            self._ready().check_readable()
            if type(request) is GetBody:
                found, is_contended = self._get(request.shard, request.key, request.flags)
                if found.value is None and request.shard != shard_of(request.key, self.machine.shard_count):
                    raise BadRequest("the key does not belong to this shard")
                answer: Any = _get_answer(found, is_contended)
            elif type(request) is GetsBody:
                answer = self._values_of(request.keys, request.flags)
            elif type(request) is ExistsBody:
                answer = [each.value is not None for each, _ in self._get_all(request.keys, TYPED)]
            else:
                answer = LOOKUPS[type(request)](self.machine, self._store.engine, request)
        except Locked as refusal:
            self._wait_to_read(reading, refusal)
        except WrongGroup as elsewhere:
            client.refuse(request_id, self._explained(elsewhere))
        except RaftKVError as problem:
            client.refuse(request_id, problem)
        else:
            client.reply(request_id, answer)

    def _wait_to_read(self, reading: Reading, refusal: Locked) -> None:
        """Try the READ again when the transaction that locks its key has ended here. It may meet another lock then."""
        client, request_id, request, deadline_s = reading
        deadline_s = deadline_s or self._waits.deadline_s()
        again = (client, request_id, request, deadline_s)
        is_blocked = partial(self.machine.participants.is_prepared, request.shard, refusal.txn)
        go_on = partial(client.when_writable, self._answer_read, again)
        give_up = partial(client.refuse, request_id, refusal)
        self._waits.wait((request.shard, refusal.txn, "read"), deadline_s, is_blocked, go_on, give_up)


def _get_answer(found: Found, is_contended: bool) -> list[Any]:
    return [True, found.to_wire()] if is_contended else found.to_wire()


_EXPORT_COMMANDS: dict[int, Callable[[ShardBody], list[Any]]] = {
    ShardOp.LIST: lambda body: [op.EXPORT_LIST, body.shard, body.to_gid, body.config_num, body.attempt],
    ShardOp.ASK: lambda body: [
        op.EXPORT_ASK, body.shard, body.to_gid, body.config_num, body.attempt, body.list_id, body.since,
    ],
    ShardOp.RELEASE: lambda body: [op.EXPORT_RELEASE, body.shard, body.to_gid, body.config_num],
}  # fmt: skip
"""For each kind of request from a group to which a shard moves, a function that makes the command to be logged."""
