"""Classifies clients' commands by what they would do to a nearly full disk. `disk_reserve.py` admits or refuses them.

This runs only on a leader, before a command is logged, so it never affects the result of a logged command.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftkv.machines.collections import operations as ops
from raftkv.machines.collections.operations import Operation
from raftkv.machines.commands import keys
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.maintenance import RestoreFill, RestorePieces
from raftkv.machines.commands.transactions import TxnCommit, WithParts
from raftkv.machines.group.journals import is_retained
from raftkv.machines.kv import KvMachine
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.limits import LONG_QUEUE_BYTES, LONG_QUEUE_ELEMENTS, SMALL_WRITE_BYTES
from raftkv.storage.engine import StorageEngine

POPPED_KEYS_MAX: Final = 1_024
HUGE_SET_MEMBERS: Final = 10_000
"""A single ZADD onto so many members counts as a push even if none was popped, because the consumers may be down."""

_STRING_WRITES: Final = (
    keys.Put, keys.PutExpiring, keys.Set, keys.Append, keys.AppendIf, keys.Cas, keys.Incr, keys.IncrExpiring,
    keys.IncrCapped, keys.Overwrite,
)  # fmt: skip
_ADDING: Final = frozenset((
    ops.HASH_PUT, ops.HASH_INCR, ops.HASH_INCR_FLOAT, ops.SET_ADD, ops.LIST_PUSH, ops.LIST_SET, ops.LIST_INSERT,
    ops.SORTED_ADD, ops.STREAM_ADD, ops.STREAM_SET_ID,
))  # fmt: skip
POPS: Final = frozenset((ops.LIST_POP, ops.LIST_TAKE, ops.SET_POP, ops.SORTED_POP, ops.SORTED_TAKE))
REMOVALS: Final = frozenset((ops.LIST_TRIM, ops.SORTED_REMOVE, ops.SORTED_REMOVE_RANGE))
"""These count as pops in a transaction that has read the collection, which is how schedulers take the due jobs. A rate
limiter also adds to it, and so doesn't count."""
EXEMPT_FLAGS: Final = ops.BY_CONSUMER | ops.QUIET
"""A push with one of these flags passes a job on, and is no new work. LMOVE's push is QUIET."""


@dataclass(slots=True)
class Demand:
    """What a command does. All fields are false for a deletion that no journal records."""

    is_bulk: bool = False
    """It writes large strings, restores data, or is a producer's push onto a long queue."""
    pops: bool = False
    adds_strings: bool = False
    adds_elements: bool = False
    deletes_retained: bool = False
    """It frees no space, because a journal keeps the deleted values."""


class _Edit(NamedTuple):
    shard: int
    key: bytes
    encoded: bytes
    is_read: bool
    is_in_transaction: bool = True


class Demands:
    """Classifies the commands for one state machine."""

    def __init__(self, machine: KvMachine) -> None:
        self._machine = machine
        self._popped: dict[bytes, None] = {}
        """The sorted sets that were popped recently, and so are queues. Others may index the jobs in progress."""

    def of(self, engine: StorageEngine, command: Command, size_bytes: int) -> Demand:
        """Classify a command whose encoding has `size_bytes`."""
        demand = Demand(is_bulk=isinstance(command, (RestoreFill, RestorePieces)))
        demand.adds_strings = isinstance(command, _STRING_WRITES) or (
            isinstance(command, WithParts)
            and any(item is not None and not _encoded(item) for part in command.parts for _, item in part.writes)
        )
        if isinstance(command, keys.WriteRun):
            demand.adds_strings = any(step.action in (keys.STORE, keys.EXTEND) for step in command.steps)
            size_bytes = max(len(step.key) + len(step.value) for step in command.steps)  # they are separate writes
        demand.deletes_retained = self._deletes_retained(command)
        for edit in _edits(command):
            size_bytes -= len(edit.encoded)
            operations = _decoded(edit.encoded)
            numbers = {operation[ops.NUMBER] for operation in operations}
            adds = bool(numbers & _ADDING)
            demand.adds_elements |= adds
            demand.pops |= bool(numbers & POPS) or (edit.is_read and not adds and not numbers.isdisjoint(REMOVALS))
            if ops.SORTED_POP in numbers or ops.SORTED_TAKE in numbers:
                self._note_popped(edit.key)
            demand.is_bulk = demand.is_bulk or any(self._feeds_backlog(engine, edit, each) for each in operations)
        demand.is_bulk |= demand.adds_strings and size_bytes > SMALL_WRITE_BYTES
        return demand

    def is_repeated(self, engine: StorageEngine, command: Command) -> bool:
        """Whether a command is a retry whose result is recorded. Refusing it would lose the reply to a pop."""
        serving = self._machine.shards.serving
        if isinstance(command, keys.ShardWrite) and command.shard in serving:
            return self._machine.has_reply(engine, serving[command.shard], command)
        if isinstance(command, TxnCommit) and (shard := serving.get(command.parts[0].shard)) is not None:
            return self._machine.participants.outcome(engine, shard, command.txid) is not None
        return False

    def _deletes_retained(self, command: Command) -> bool:
        serving = self._machine.shards.serving
        if isinstance(command, keys.DeleteSlice):
            return command.shard in serving and is_retained(serving[command.shard], command.prefix)
        deleted = [(command.shard, command.key)] if isinstance(command, (keys.Delete, keys.DeleteIf)) else []
        if isinstance(command, WithParts):
            deleted = [(part.shard, key) for part in command.parts for key, item in part.writes if item is None]
        elif isinstance(command, keys.WriteRun):
            deleted = [(step.shard, step.key) for step in command.steps if step.action == keys.REMOVE]
        return any(shard in serving and key.startswith(serving[shard].retained) for shard, key in deleted)

    def _note_popped(self, key: bytes) -> None:
        self._popped.pop(key, None)
        self._popped[key] = None
        if len(self._popped) > POPPED_KEYS_MAX:
            del self._popped[next(iter(self._popped))]

    def _feeds_backlog(self, engine: StorageEngine, edit: _Edit, operation: Operation) -> bool:
        number = operation[ops.NUMBER]
        if number not in (ops.LIST_PUSH, ops.SORTED_ADD) or operation[ops.FLAGS] & EXEMPT_FLAGS:
            return False
        length = self._length(engine, edit, ops.OPERATIONS[number].kind)
        if number == ops.SORTED_ADD and edit.key not in self._popped:
            return length >= HUGE_SET_MEMBERS and not edit.is_in_transaction
        *_, element = operation
        return length >= LONG_QUEUE_ELEMENTS or length * len(element) >= LONG_QUEUE_BYTES

    def _length(self, engine: StorageEngine, edit: _Edit, kind: int) -> int:
        """Return 0 if the state machine is going to refuse the command anyway."""
        machine = self._machine
        if (shard := machine.shards.serving.get(edit.shard)) is None:
            return 0
        found = machine.keyspace.unpurged(engine, shard, edit.key)
        try:
            (length,) = machine.collections.query(engine, shard, edit.key, found, [[ops.LENGTH, kind]])
        except RaftKVError:
            return 0
        return length if type(length) is int else 0


def _edits(command: Command) -> Iterator[_Edit]:
    if isinstance(command, keys.Operate):
        yield _Edit(command.shard, command.key, command.operations, is_read=False, is_in_transaction=False)
    elif isinstance(command, WithParts):
        for part in command.parts:
            read = {key for key, _ in part.reads}
            for key, item in part.writes:
                if encoded := _encoded(item):
                    yield _Edit(part.shard, key, encoded, key in read)


def _encoded(item: object) -> bytes:
    """Return the operations in a transaction's `WireItem`; empty if it stores a string or deletes."""
    match item:
        case [bytes(operations), bytes()]:
            return operations
    return b""


def _decoded(encoded: bytes) -> list[Operation]:
    try:
        return ops.decode_operations(encoded)
    except RaftKVError:
        return []  # the state machine refuses it, with the right error
