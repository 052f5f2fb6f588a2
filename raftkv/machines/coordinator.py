"""The coordinators' state machine: one record for each cross-group transaction. The first decision wins.

From cluster version 2 on, commits need no record (`participants.py`), and only fences create new records.

A transaction is `BEGUN`, then `COMMITTED` or `ABORTED`. It has *ended* when every shard has received the decision.

When a client queries the outcome of a transaction that has no record, the transaction is first `FENCED`: it can no
longer begin, and its state in its shards determines the outcome.

A new leader's first command is TAKE_OVER, which aborts every transaction that has begun and is undecided. Fenced
transactions stay fenced, and the leader queries their shards again.

This module must never do I/O, or depend on how votes are collected.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import IntEnum, unique
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgpack

from raftkv.machines.addresses import Addresses, located_problem
from raftkv.machines.commands import BEGIN as BEGIN
from raftkv.machines.commands import COORDINATOR_COMMANDS, LOCATED, USERS
from raftkv.machines.commands import DECIDE as DECIDE
from raftkv.machines.commands import END as END
from raftkv.machines.commands import FENCE as FENCE
from raftkv.machines.commands import MAP_TIME as MAP_TIME
from raftkv.machines.commands import SETTLE as SETTLE
from raftkv.machines.commands import TAKE_OVER as TAKE_OVER
from raftkv.machines.commands import UNFENCE as UNFENCE
from raftkv.machines.group.participants import OUTCOME_LIFETIME_MS
from raftkv.machines.header import NUMBER
from raftkv.machines.leveled import Leveled
from raftkv.machines.machine import Command, decode_commands
from raftkv.machines.results import EXPIRED, OK, Result, bad_request
from raftkv.machines.rows import (
    FORMAT_OFFSET,
    MAP_TIME_KEY,
    OPEN_PREFIX,
    OUTCOME_CURSOR_KEY,
    RECORD_PREFIX,
    UnknownRowFormat,
    pack_u64,
    prefix_end,
    unpack_u64,
)
from raftkv.machines.sweeps import sweep
from raftkv.machines.txn_commands import are_shards, is_txid, txid_ms
from raftkv.machines.users import UserTable, users_problem
from raftkv.protocol.limits import ARRAY_LEN_MAX, ID_BYTES, NUMBER_MAX
from raftkv.raft.entry import Entry, EntryKind

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, StorageEngine


_FORMAT: Final = 0


@unique
class TxnState(IntEnum):
    """The state of a transaction. It is stored in its record, so the numbers never change."""

    BEGUN = 0
    COMMITTED = 1
    ABORTED = 2
    FENCED = 3


class Record(NamedTuple):
    """What the coordinators keep of a transaction.

    `digest` stands for its content, and is empty if the transaction never began here. `ended_ms` is the map time at
    which all its shards had heard the decision, and 0 until then.
    """

    state: TxnState
    digest: bytes
    shards: tuple[int, ...]
    ended_ms: int


class CoordinatorMachine(Leveled):
    """The state machine of the coordinators: keeps a record of each transaction over several groups.

    `open` has the records of transactions that haven't ended, by txid. `addresses` says where the controllers are.
    """

    def __init__(self) -> None:
        super().__init__(COORDINATOR_COMMANDS)
        self.addresses = Addresses()
        self.users = UserTable()
        self._handlers: dict[int, Callable[..., Result]] = {
            MAP_TIME: self._map_time,
            LOCATED: self.addresses.located,
            USERS: self.users.take,
            BEGIN: self._begin,
            DECIDE: self._decide,
            FENCE: self._fence,
            SETTLE: self._settle,
            END: self._end,
            TAKE_OVER: self._take_over,
            UNFENCE: self._unfence,
        }
        self._reset(None)

    def load(self, engine: StorageEngine) -> None:
        self._reset(engine)

    def _reset(self, engine: StorageEngine | None) -> None:
        self.open: dict[bytes, Record] = {}
        self.addresses.load(engine)
        self.users.load(engine)
        row = None if engine is None else engine.get(MAP_TIME_KEY)
        self.map_time_ms = 0 if row is None else unpack_u64(row)
        self.sweep_pending = engine is not None and engine.get(OUTCOME_CURSOR_KEY) is not None
        if engine is None:
            return
        for key, _ in engine.scan(OPEN_PREFIX, prefix_end(OPEN_PREFIX)):
            txid = key[len(OPEN_PREFIX) :]
            record = self.record(engine, txid)
            assert record is not None, "an open transaction has no record"
            self.open[txid] = record

    # ---- what a shell asks

    def decode(self, data: bytes | memoryview) -> list[Command]:
        return decode_commands(data)

    def header_reads(self, commands: Sequence[Command]) -> list[bytes]:
        return []

    def is_loading(self) -> bool:
        return False

    def dead_ranges(self) -> list[tuple[bytes, bytes]]:
        return []

    def record(self, view: Overlay | StorageEngine, txid: bytes) -> Record | None:
        row = view.get(RECORD_PREFIX + txid)
        return None if row is None else _unpack(row)

    def is_expired(self, txid: bytes) -> bool:
        """Whether a transaction is so old that its record may have been dropped.

        Without a record nobody knows how it ended.
        """
        return txid_ms(txid) < self.map_time_ms - OUTCOME_LIFETIME_MS

    # ---- applying

    def apply(self, view: Overlay, entry: Entry, commands: Sequence[Command] | None = None) -> list[Result]:
        if entry.kind != EntryKind.COMMANDS:
            return []
        return [self._run(view, command) for command in (decode_commands(entry.data) if commands is None else commands)]

    def _run(self, view: Overlay, command: Command) -> Result:
        problem = _shape_problem(command)
        if problem is not None:
            self.stop_if_unknown(command)
            return bad_request(problem)
        number, *fields = command
        if number in self.above:
            return self.too_early(number)
        return self._handlers[number](view, *fields)

    def _begin(self, view: Overlay, txid: bytes, digest: bytes, shards: list[int]) -> Result:
        """Record that a transaction has begun, unless it has a record already, and return its state.

        Refuse a txid under which a transaction with another content has begun before.
        """
        known = self.record(view, txid)
        if known is None:
            if self.is_expired(txid):
                return [EXPIRED, "the transaction is too old"]
            known = self._keep(view, txid, Record(TxnState.BEGUN, digest, tuple(shards), 0))
        elif known.digest not in (digest, b""):
            return bad_request("this transaction ID was already used to commit different reads or writes")
        return [OK, known.state]

    def _decide(self, view: Overlay, txid: bytes, commit: bool) -> Result:
        """Record the decision on a transaction that has begun, unless there is one already, and return its state."""
        return self._end_state(view, txid, commit, TxnState.BEGUN)

    def _settle(self, view: Overlay, txid: bytes, commit: bool) -> Result:
        """Record the decision on a fenced transaction, unless there is one already, and return its state.

        Its shards have told what they know of it, and that is the decision.
        """
        return self._end_state(view, txid, commit, TxnState.FENCED)

    def _end_state(self, view: Overlay, txid: bytes, commit: bool, undecided: TxnState) -> Result:
        """Record the decision if the transaction is still in state `undecided`. Return the state that it is in then."""
        known = self.record(view, txid)
        if known is None:
            return bad_request("there is no such transaction")
        if known.state == undecided:
            known = self._keep(view, txid, known._replace(state=TxnState.COMMITTED if commit else TxnState.ABORTED))
        return [OK, known.state]

    def _fence(self, view: Overlay, txid: bytes, shards: list[int]) -> Result:
        """Make sure that a transaction without a record never begins, and return its state.

        It is fenced until its shards have said what they know of it. Without `shards` it is aborted at once.
        """
        known = self.record(view, txid)
        if known is None:
            if self.is_expired(txid) and shards:
                return [EXPIRED, "the transaction is too old"]
            state = TxnState.FENCED if shards else TxnState.ABORTED
            ended_ms = 0 if shards else max(1, self.map_time_ms)
            known = self._keep(view, txid, Record(state, b"", tuple(shards), ended_ms))
        return [OK, known.state]

    def _unfence(self, view: Overlay, txid: bytes) -> Result:
        """Drop the record of a fenced transaction. Each of its shards has a tombstone, or refuses it as too old."""
        known = self.open.get(txid)
        if known is not None and known.state == TxnState.FENCED:
            del self.open[txid]
            view.delete(OPEN_PREFIX + txid)
            view.delete(RECORD_PREFIX + txid)
        return [OK]

    def _end(self, view: Overlay, txids: list[bytes]) -> Result:
        """Note that these transactions have ended: all their shards have heard the decision."""
        for txid in txids:
            known = self.open.get(txid)
            if known is not None and known.state in (TxnState.COMMITTED, TxnState.ABORTED):
                self._keep(view, txid, known._replace(ended_ms=max(1, self.map_time_ms)))
        return [OK]

    def _take_over(self, view: Overlay) -> Result:
        """Abort the transactions that have begun and aren't decided: the votes for them went to an earlier leader."""
        for txid, known in sorted(self.open.items()):
            if known.state == TxnState.BEGUN:
                self._keep(view, txid, known._replace(state=TxnState.ABORTED))
        return [OK]

    def _map_time(self, view: Overlay, map_time_ms: int) -> Result:
        if map_time_ms > self.map_time_ms:
            self.map_time_ms = map_time_ms
            view.put(MAP_TIME_KEY, pack_u64(map_time_ms))
        horizon_ms = self.map_time_ms - OUTCOME_LIFETIME_MS
        self.sweep_pending = sweep(view, [RECORD_PREFIX], horizon_ms, self.level, self._is_garbage)
        return [OK, self.map_time_ms]

    def _keep(self, view: Overlay, txid: bytes, record: Record) -> Record:
        view.put(RECORD_PREFIX + txid, _pack(record))
        if not record.ended_ms:
            if txid not in self.open:
                view.put(OPEN_PREFIX + txid, b"")
            self.open[txid] = record
        elif self.open.pop(txid, None) is not None:
            view.delete(OPEN_PREFIX + txid)
        return record

    def _is_garbage(self, txid: bytes, row: bytes) -> bool:
        """Whether a record's transaction began and ended more than `OUTCOME_LIFETIME_MS` ago, in map time."""
        ended_ms = _unpack(row).ended_ms
        return ended_ms > 0 and max(ended_ms, txid_ms(txid)) < self.map_time_ms - OUTCOME_LIFETIME_MS


def _pack(record: Record) -> bytes:
    return bytes((_FORMAT,)) + msgpack.packb(record)


def _unpack(row: bytes) -> Record:
    if row[FORMAT_OFFSET] != _FORMAT:
        raise UnknownRowFormat(f"transaction record of format {row[FORMAT_OFFSET]}")
    state, digest, shards, ended_ms = msgpack.unpackb(row[1:])
    return Record(TxnState(state), digest, tuple(shards), ended_ms)


def _shape_problem(command: Any) -> str | None:
    if type(command) is not list or not command or type(command[NUMBER]) is not int or command[NUMBER] not in _ITEMS:
        return "unknown command"
    number, *fields = command
    if len(command) != _ITEMS[number]:
        return "wrong number of items in the command"
    if number == TAKE_OVER:
        return None
    if number == LOCATED:
        return located_problem(*fields)
    if number == USERS:
        return users_problem(*fields)
    first, *others = fields
    if number == MAP_TIME:
        return None if type(first) is int and 0 <= first <= NUMBER_MAX else "the cluster time is not a number"
    if number == END:
        good = type(first) is list and len(first) <= ARRAY_LEN_MAX and all(map(is_txid, first))
        return None if good else "not an array of transaction IDs"
    if not is_txid(first):
        return "the transaction ID is not 16 bytes that begin with a timestamp"
    if number == UNFENCE:
        return None
    if number in (DECIDE, SETTLE):
        (commit,) = others
        return None if type(commit) is bool else "malformed transaction decision: the outcome must be true or false"
    *digest, shards = others
    if not all(type(field) is bytes and len(field) == ID_BYTES for field in digest):
        return "the digest is not 16 bytes"
    return None if are_shards(shards) or (number == FENCE and shards == []) else "the shards are not an array of shards"


_ITEMS: Final = {op: spec.items for op, spec in COORDINATOR_COMMANDS.items()}
