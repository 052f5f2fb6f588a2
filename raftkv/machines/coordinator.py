"""The coordinators' state machine: one record for each cross-group transaction. The first decision wins.

From cluster version 2 on, commits need no record (`participants.py`), and only fences create new records.

A transaction is `BEGUN`, then `COMMITTED` or `ABORTED`. It has *ended* when every shard has received the decision.

When a client queries the outcome of a transaction that has no record, the transaction is first `FENCED`: it can no
longer begin, and its state in its shards determines the outcome.

A new leader's first command is `TakeOver`, which aborts every transaction that has begun and is undecided. Fenced
transactions stay fenced, and the leader queries their shards again.

This module must never do I/O, or depend on how votes are collected.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum, unique
from typing import TYPE_CHECKING, Final, NamedTuple

import msgpack

from raftkv.machines.addresses import Addresses
from raftkv.machines.codec import COORDINATOR_COMMANDS
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.coordinator import Begin, Decide, End, Fence, Settle, TakeOver, Unfence
from raftkv.machines.commands.replicated import AdvanceClusterTime, StoreAddresses, UpdateUsers
from raftkv.machines.results import EXPIRED, OK, Result, bad_request
from raftkv.machines.rows import (
    CLUSTER_TIME_KEY,
    FORMAT_OFFSET,
    OPEN_PREFIX,
    OUTCOME_CURSOR_KEY,
    RECORD_PREFIX,
    UnknownRowFormat,
    pack_u64,
    prefix_end,
    unpack_u64,
)
from raftkv.machines.shardkv.transactions.participants import OUTCOME_LIFETIME_MS
from raftkv.machines.sweeps import sweep
from raftkv.machines.txids import txid_ms
from raftkv.machines.users import UserTable
from raftkv.machines.versioned import Versioned, on
from raftkv.raft.entry import Entry, EntryKind
from raftkv.storage.read_plan import ReadPlan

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
    """The coordinators' record of a transaction.

    `digest` identifies its content, and is empty if it never began here. `ended_ms` is the cluster time at which all
    its shards had received the decision, and 0 until then.
    """

    state: TxnState
    digest: bytes
    shards: tuple[int, ...]
    ended_ms: int


class CoordinatorMachine(Versioned):
    """The coordinators' state machine.

    `open` has the records of transactions that haven't ended, by txid. `addresses` has the controllers' addresses.
    """

    def __init__(self) -> None:
        super().__init__(COORDINATOR_COMMANDS)
        self.addresses = Addresses()
        self.users = UserTable()
        self._handlers = dict(
            [
                on(AdvanceClusterTime, self._advance_cluster_time),
                on(StoreAddresses, self.addresses.store),
                on(UpdateUsers, self.users.update),
                on(Begin, self._begin),
                on(Decide, self._decide),
                on(Fence, self._fence),
                on(Settle, self._settle),
                on(End, self._end),
                on(TakeOver, self._take_over),
                on(Unfence, self._unfence),
            ]
        )
        self._reset(None)

    def load(self, engine: StorageEngine) -> None:
        self._reset(engine)

    def _reset(self, engine: StorageEngine | None) -> None:
        self.open: dict[bytes, Record] = {}
        self.addresses.load(engine)
        self.users.load(engine)
        row = None if engine is None else engine.get(CLUSTER_TIME_KEY)
        self.cluster_time_ms = 0 if row is None else unpack_u64(row)
        self.sweep_pending = engine is not None and engine.get(OUTCOME_CURSOR_KEY) is not None
        if engine is None:
            return
        for key, _ in engine.scan(OPEN_PREFIX, prefix_end(OPEN_PREFIX)):
            txid = key[len(OPEN_PREFIX) :]
            record = self.record(engine, txid)
            assert record is not None, "an open transaction has no record"
            self.open[txid] = record

    # ---- queries

    def plan_reads(self, commands: Sequence[Command], timestamp_ms: int) -> ReadPlan:
        return ReadPlan()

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
        """Whether a transaction is so old that its record may have been dropped, leaving its outcome unknown."""
        return txid_ms(txid) < self.cluster_time_ms - OUTCOME_LIFETIME_MS

    # ---- applying

    def apply(self, view: Overlay, entry: Entry, commands: Sequence[Command] | None = None) -> list[Result]:
        if entry.kind != EntryKind.COMMANDS:
            return []
        if commands is None:
            commands = self.codec.decode_entry(entry.data)
        return [self._run(view, command) for command in commands]

    def _run(self, view: Overlay, command: Command) -> Result:
        return self._refuse_logged(command, 0) or self._handlers[type(command)](view, command)

    def _begin(self, view: Overlay, begin: Begin) -> Result:
        """Record that a transaction has begun, unless it already has a record, and return its state.

        Refuse a txid that was already used for different content.
        """
        known = self.record(view, begin.txid)
        if known is None:
            if self.is_expired(begin.txid):
                return [EXPIRED, "the transaction is too old"]
            known = self._keep(view, begin.txid, Record(TxnState.BEGUN, begin.digest, tuple(begin.shards), 0))
        elif known.digest not in (begin.digest, b""):
            return bad_request("this transaction ID was already used to commit different reads or writes")
        return [OK, known.state]

    def _decide(self, view: Overlay, decision: Decide) -> Result:
        """Record the decision on a begun transaction, unless it is already decided, and return its state."""
        return self._record_decision(view, decision.txid, decision.commit, TxnState.BEGUN)

    def _settle(self, view: Overlay, decision: Settle) -> Result:
        """Record the outcome that a fenced transaction's shards report, unless it is decided, and return its state."""
        return self._record_decision(view, decision.txid, decision.commit, TxnState.FENCED)

    def _record_decision(self, view: Overlay, txid: bytes, commit: bool, undecided: TxnState) -> Result:
        """Record the decision if the transaction is still in state `undecided`. Return the resulting state."""
        known = self.record(view, txid)
        if known is None:
            return bad_request("there is no such transaction")
        if known.state == undecided:
            known = self._keep(view, txid, known._replace(state=TxnState.COMMITTED if commit else TxnState.ABORTED))
        return [OK, known.state]

    def _fence(self, view: Overlay, fence: Fence) -> Result:
        """Prevent a transaction without a record from ever beginning, and return its state.

        It stays fenced until its shards have reported its state. Without `shards` it is aborted immediately.
        """
        txid, shards = fence.txid, fence.shards
        known = self.record(view, txid)
        if known is None:
            if self.is_expired(txid) and shards:
                return [EXPIRED, "the transaction is too old"]
            state = TxnState.FENCED if shards else TxnState.ABORTED
            ended_ms = 0 if shards else max(1, self.cluster_time_ms)
            known = self._keep(view, txid, Record(state, b"", tuple(shards), ended_ms))
        return [OK, known.state]

    def _unfence(self, view: Overlay, command: Unfence) -> Result:
        """Drop the record of a fenced transaction. Each of its shards has a tombstone, or refuses it as too old."""
        txid = command.txid
        known = self.open.get(txid)
        if known is not None and known.state == TxnState.FENCED:
            del self.open[txid]
            view.delete(OPEN_PREFIX + txid)
            view.delete(RECORD_PREFIX + txid)
        return [OK]

    def _end(self, view: Overlay, end: End) -> Result:
        """Mark these transactions as ended: all their shards have received the decision."""
        for txid in end.txids:
            known = self.open.get(txid)
            if known is not None and known.state in (TxnState.COMMITTED, TxnState.ABORTED):
                self._keep(view, txid, known._replace(ended_ms=max(1, self.cluster_time_ms)))
        return [OK]

    def _take_over(self, view: Overlay, _: TakeOver) -> Result:
        """Abort the begun, undecided transactions, because their votes went to an earlier leader."""
        for txid, known in sorted(self.open.items()):
            if known.state == TxnState.BEGUN:
                self._keep(view, txid, known._replace(state=TxnState.ABORTED))
        return [OK]

    def _advance_cluster_time(self, view: Overlay, command: AdvanceClusterTime) -> Result:
        if command.cluster_time_ms > self.cluster_time_ms:
            self.cluster_time_ms = command.cluster_time_ms
            view.put(CLUSTER_TIME_KEY, pack_u64(self.cluster_time_ms))
        horizon_ms = self.cluster_time_ms - OUTCOME_LIFETIME_MS
        self.sweep_pending = sweep(view, [RECORD_PREFIX], horizon_ms, self.cluster_version, self._is_garbage)
        return [OK, self.cluster_time_ms]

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
        """Whether a record's transaction began and ended more than `OUTCOME_LIFETIME_MS` of cluster time ago."""
        ended_ms = _unpack(row).ended_ms
        return ended_ms > 0 and max(ended_ms, txid_ms(txid)) < self.cluster_time_ms - OUTCOME_LIFETIME_MS


def _pack(record: Record) -> bytes:
    return bytes((_FORMAT,)) + msgpack.packb(record)


def _unpack(row: bytes) -> Record:
    if row[FORMAT_OFFSET] != _FORMAT:
        raise UnknownRowFormat(f"transaction record of format {row[FORMAT_OFFSET]}")
    state, digest, shards, ended_ms = msgpack.unpackb(row[1:])
    return Record(TxnState(state), digest, tuple(shards), ended_ms)
