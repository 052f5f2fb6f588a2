"""Handles READ: passes the read barrier, and replies from the applied state.

A read of a key that a prepared transaction has locked waits for the transaction to end. Requests for advisory locks use
the same verb, because the reply to them contains the keys' values.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

from raftkv.daemons.replica.prefetch import ITEM_BYTES, ROWS_MIN, Prefetcher
from raftkv.daemons.server.client_connection import ClientConnection, Handlers
from raftkv.daemons.shardkv.lookups import LOOKUPS, read_pinned
from raftkv.daemons.shardkv.pins import Pins
from raftkv.daemons.shardkv.serving import Serving
from raftkv.daemons.shardkv.transactions.advisory_locks import AdvisoryLocks
from raftkv.daemons.shardkv.transactions.decisions import Decisions
from raftkv.daemons.shardkv.transactions.lock_waits import LockWaits
from raftkv.machines.records import Found
from raftkv.machines.shardkv.keys.keyspace import as_string
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.slots import shard_of
from raftkv.protocol.error_texts import STALE_FORWARDER
from raftkv.protocol.errors import BadRequest, Locked, RaftKVError, Unavailable, WrongGroup, WrongType
from raftkv.protocol.limits import SCAN_BYTES_MAX
from raftkv.protocol.requests.reads import (
    ALREADY_QUEUED,
    FOLLOWER_OK,
    TELL_CONTENDED,
    TRACED,
    TYPED,
    UNCONFIRMED,
    Check,
    Exists,
    Get,
    Gets,
    KeysRead,
    PinnedRead,
    Query,
    Queue,
    Range,
    RangeRead,
    ReadNodes,
    ReadRequest,
    Versions,
)
from raftkv.protocol.runtime.long_work import note_work
from raftkv.storage.read_plan import BLOCK, MISS, VALUE
from raftkv.storage.store import Store

Reading = tuple[ClientConnection, int, ReadRequest, float]
"""A READ in progress: (client, request ID, request, deadline).

The deadline limits the wait for locks, in loop time. It is 0 until the request first finds a key locked.
"""


class _Overlap:
    """A GET whose prefetch overlaps its read barrier. It continues after both, or at the first error."""

    def __init__(self, reading: Reading) -> None:
        self.reading = reading
        self.pending = 2


class ReadRequests:
    """The READ handler of one replica."""

    def __init__(
        self,
        machine: KvMachine,
        store: Store,
        serving: Serving,
        decisions: Decisions,
        waits: LockWaits,
        pins: Pins,
    ) -> None:
        self._machine = machine
        self._store = store
        self._serving = serving
        self._decisions = decisions
        self._waits = waits
        self._pins = pins
        self.advisory = AdvisoryLocks(machine, decisions, self._grant_advisory)
        self.handlers: Handlers = {
            ReadRequest: self._handle,
            Exists: self._handle_headers,
            Check: self._handle_headers,
            Versions: self._handle_headers,
            Queue: self._handle_advisory,
            PinnedRead: self._handle_pinned,
        }

    def _handle(self, client: ClientConnection, request_id: int, request: ReadRequest) -> None:
        reading, flags = (client, request_id, request, 0.0), request.flags
        replica = self._serving.replica
        if flags & UNCONFIRMED and replica.is_leader:
            self._after_barrier(reading, None)
        elif self._store.waits.is_cold and type(request) is Get and replica.is_leader:
            overlap = _Overlap(reading)
            replica.prefetcher.add(self._machine.planner.for_request(request), client, 0, self._after_either, overlap)
            replica.read(self._after_either, overlap)
        else:
            replica.read(self._after_barrier, reading, follower_ok=bool(flags & FOLLOWER_OK))

    def _handle_headers(self, client: ClientConnection, request_id: int, request: KeysRead) -> None:
        """Prefetch the rows of a request that reads many keys, but not their values."""
        if len(request.keys) < ROWS_MIN:  # they are not prefetched, so don't locate their rows
            self._handle(client, request_id, request)
            return
        rows, reading = self._machine.planner.rows_of(request.keys), (client, request_id, request, 0.0)
        self._prefetcher.add_headers(rows, client, 0, self._after_headers, reading)

    def _after_headers(self, reading: Reading, error: RaftKVError | None) -> None:
        client, request_id, request, _ = reading
        if error is None:
            self._handle(client, request_id, request)
        else:
            client.refuse(request_id, error)

    @property
    def _prefetcher(self) -> Prefetcher:
        return self._serving.replica.prefetcher

    def _after_either(self, overlap: _Overlap, error: RaftKVError | None) -> None:
        overlap.pending -= 1
        if not overlap.pending or (error is not None and overlap.pending > 0):
            overlap.pending = 0
            _proceed(overlap.reading, error, self._answer)

    def _after_barrier(self, reading: Reading, error: RaftKVError | None) -> None:
        _, _, request, _ = reading
        if type(request) is not Get:
            _proceed(reading, error, self._wait_for_turn)
        else:
            _proceed(reading, error, self._prefetch if self._store.waits.is_cold else self._answer)

    def _wait_for_turn(self, reading: Reading) -> None:
        """The turn precedes the prefetch, because fetched rows would be evicted while they wait."""
        self._in_turn(reading, self._prefetch)

    def _in_turn(self, reading: Reading, then: Callable[[Reading], None]) -> None:
        client, _, _, _ = reading
        self._serving.replica.turns.add(client, partial(_proceed, reading, None, then))

    def _prefetch(self, reading: Reading) -> None:
        if self._store.waits.is_cold:
            client, _, request, _ = reading
            plan = self._machine.planner.for_request(request)
            self._prefetcher.add(plan, client, _size_bytes(request), self._after_prefetch, reading)
        else:
            self._answer(reading)

    def _after_prefetch(self, reading: Reading, error: RaftKVError | None) -> None:
        _proceed(reading, error, self._answer)

    def _answer(self, reading: Reading) -> None:
        """Reply from the applied state. Any state after the barrier is fresh enough, so this call may be delayed."""
        client, request_id, request, _ = reading
        try:
            self._serving.replica.check_readable()
            if type(request) is Get:
                found, is_contended = self._get(request.shard, request.key, request.flags)
                if found.value is None and request.shard != shard_of(request.key, self._machine.shard_count):
                    raise BadRequest("the key does not belong to this shard")
                answer: Any = _get_reply(found, is_contended)
            elif type(request) is Gets:
                answer = self._values_of(request.keys, request.flags)
            elif type(request) is Exists:
                answer = [each.value is not None for each, _ in self._get_all(request.keys, TYPED, self._header)]
            elif type(request) is Versions:
                answer = [each.version for each, _ in self._get_all(request.keys, TYPED, self._header)]
            elif type(request) is Check:
                answer = self._machine.reads.versions(self._store.engine, request.shard, request.keys)
            elif type(request) is Range:
                answer = self._machine.range_reads.read(self._store.engine, request, self._store.engine).to_wire()
            else:
                answer = LOOKUPS[type(request)](self._machine, self._store.engine, request)
        except Locked as refusal:
            self._wait_for_lock(reading, refusal)
        except WrongGroup as wrong_group:
            client.refuse(request_id, self._serving.redirect(wrong_group))
        except RaftKVError as problem:
            client.refuse(request_id, problem)
        else:
            client.reply(request_id, answer)

    def _handle_pinned(self, client: ClientConnection, request_id: int, request: PinnedRead) -> None:
        reading = (client, request_id, request.read, 0.0)
        answer = partial(self._answer_pinned, request.token)
        if not self._store.waits.is_cold:
            self._in_turn(reading, answer)
            return
        plan = self._pins.state_of(request.token).machine.planner.for_request(request.read)
        plan.need = BLOCK
        deliver = partial(_proceed, then=answer)
        self._in_turn(reading, partial(self._prefetcher.add, plan, client, _size_bytes(request.read), deliver))

    def _answer_pinned(self, token: bytes, reading: Reading) -> None:
        """Reply from a snapshot's state, which needs no barrier and has no locks."""
        client, request_id, request, _ = reading
        try:
            state = self._pins.state_of(token)
            answer = read_pinned(state.machine, state.rows, request)
        except RaftKVError as problem:
            client.refuse(request_id, problem)
        else:
            client.reply(request_id, answer)

    def _wait_for_lock(self, reading: Reading, refusal: Locked) -> None:
        """Retry the READ once the transaction that holds the lock has ended here. The retry may find another lock."""
        client, request_id, request, deadline_s = reading
        deadline_s = deadline_s or self._waits.deadline_s()
        is_prepared = self._machine.participants.is_prepared
        shard = request.shard
        if isinstance(request, RangeRead):
            shard = next((number for number in request.shards if is_prepared(number, refusal.txn)), shard)
        is_blocked = partial(is_prepared, shard, refusal.txn)
        retry = partial(client.when_writable, self._answer, (client, request_id, request, deadline_s))
        refuse = partial(client.refuse, request_id, refusal)
        self._waits.wait((shard, refusal.txn, "read"), client.trace(request_id), deadline_s, is_blocked, retry, refuse)

    # ---- keys

    def look_up(self, shard: int, key: bytes, may_be_stale: bool = False) -> Found:
        """Read a key as `Reads.get` does, but with its TTL as of now. Raise WrongGroup or Locked."""
        found = self._machine.reads.get(self._store.engine, shard, key, may_be_stale)
        if found.ttl_ms:
            found.ttl_ms = max(1, found.ttl_ms - self._serving.replica.applier.idle_ms)
        return found

    def _get(self, shard: int, key: bytes, flags: int) -> tuple[Found, bool]:
        """Read a key for a GET. Also return whether to tell the client that transactions queue for the key."""
        found: Found | None = None
        is_contended = flags & TELL_CONTENDED != 0 and key in self.advisory.queues
        if flags & TRACED:
            found = self._machine.reads.traced(self._store.engine, shard, key)
        elif flags & UNCONFIRMED and not is_contended:
            found = self._decisions.handed_over(shard, key)
        if found is None:
            found = self.look_up(shard, key, is_contended)
        return as_string(found) if found.kind and not flags & TYPED else found, is_contended

    def _header(self, shard: int, key: bytes, flags: int) -> tuple[Found, bool]:
        return self._machine.reads.header(self._store.engine, shard, key), False

    def _get_all(
        self, keys: Sequence[bytes], flags: int, get: Callable[[int, bytes, int], tuple[Found, bool]]
    ) -> Iterator[tuple[Found, bool]]:
        """Read the keys in order, and stop at the first that is locked, is not served here, or has the wrong type.

        Raise WrongGroup if the first key isn't served here.
        """
        shards = self._machine.shard_count or 1
        for number, key in enumerate(keys):
            note_work()  # the engine doesn't for a cached row
            try:
                result = get(shard_of(key, shards), key, flags)
            except (Locked, WrongType):
                return
            except WrongGroup:
                if number:
                    return
                raise
            yield result

    def _values_of(self, keys: Sequence[bytes], flags: int) -> list[list[object]]:
        """Return a GET reply for each key, until the reply's size limit is reached.

        Also stop if the engine turns cold. The client requests the other keys again, and then they are prefetched.
        """
        replies: list[list[object]] = []
        bytes_left, waits = SCAN_BYTES_MAX, self._store.waits
        was_cold = waits.is_cold
        for found, is_contended in self._get_all(keys, flags, self._get):
            replies.append(_get_reply(found, is_contended))
            bytes_left -= len(found.value or b"")
            if bytes_left < 0 or waits.is_cold != was_cold:
                break
        return replies

    # ---- advisory locks

    def _handle_advisory(self, client: ClientConnection, request_id: int, request: Queue) -> None:
        """Acquire or release a transaction's advisory locks."""
        self._serving.require_leader()
        if not request.keys:
            self.advisory.release(request.txid)
            client.reply(request_id, [])
        elif self._machine.serves(request.shard):
            client.trace(request_id).begin_lock_wait()
            may_join = not request.flags & ALREADY_QUEUED
            self.advisory.acquire(client, request_id, request.txid, request.keys, may_join)
        else:
            raise self._serving.not_served(request.shard)

    def _grant_advisory(self, client: ClientConnection, request_id: int, keys: list[bytes]) -> None:
        """Reply to a request for advisory locks with the values of as many of its keys as can be read."""
        try:
            self._serving.replica.check_readable()
            values = [] if client.connection.congested else self._values_of(self._cached(keys), UNCONFIRMED)
        except RaftKVError:
            values = []
        client.reply(request_id, values)

    def _cached(self, keys: list[bytes]) -> list[bytes]:
        """Return the keys before the first that a cold engine would read from the disk."""
        for at, key in enumerate(keys if self._store.waits.is_cold else []):
            if any(self._store.engine.touch(row, VALUE) == MISS for row in self._machine.planner.rows_of([key])):
                return keys[:at]
        return keys


def _proceed(reading: Reading, error: RaftKVError | None, then: Callable[[Reading], None]) -> None:
    """Continue a read that has waited. A revocation meanwhile has closed the connection, unless that is a gateway's."""
    client, request_id, _request, _deadline_s = reading
    if error is not None:
        client.refuse(request_id, error)
    elif client.login.is_node and client.login.is_checked:
        client.refuse(request_id, Unavailable(STALE_FORWARDER))
    else:
        client.when_writable(then, reading)


def _size_bytes(request: ReadRequest) -> int:
    """Estimate the memory of a request, apart from its keys."""
    if type(request) is ReadNodes:
        return ITEM_BYTES * len(request.numbers)
    return len(request.operations) if type(request) is Query else 0


def _get_reply(found: Found, is_contended: bool) -> list[object]:
    return [True, found.to_wire()] if is_contended else found.to_wire()
