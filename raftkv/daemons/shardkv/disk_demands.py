"""Classifies clients' commands by what they would do to a nearly full disk. `disk_reserve.py` admits or refuses them.

This runs only on a leader, before a command is logged, so it never affects the result of a logged command.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftkv.daemons.shardkv.effects import EDIT, EFFECTS, Change, Effect, changes_of
from raftkv.machines.collections import operations as ops
from raftkv.machines.collections.operations import Operation
from raftkv.machines.commands import keys
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.transactions import WithParts
from raftkv.machines.shardkv.changes.journals import is_retained
from raftkv.machines.shardkv.keys.keyspace import key_of
from raftkv.machines.shardkv.keys.slices import plan_slice
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.limits import LONG_QUEUE_BYTES, LONG_QUEUE_ELEMENTS, SMALL_WRITE_BYTES
from raftkv.storage.engine import Overlay, StorageEngine

POPPED_KEYS_MAX: Final = 1_024
HUGE_SET_MEMBERS: Final = 10_000
"""A single ZADD onto so many members counts as a push even if none was popped, because the consumers may be down."""

_ADDING: Final = frozenset((
    ops.HASH_PUT, ops.HASH_INCR, ops.HASH_INCR_FLOAT, ops.SET_ADD, ops.LIST_PUSH, ops.LIST_SET, ops.LIST_INSERT,
    ops.SORTED_ADD, ops.STREAM_ADD, ops.STREAM_SET_ID,
))  # fmt: skip
POPS: Final = frozenset((ops.LIST_POP, ops.LIST_TAKE, ops.SET_POP, ops.SORTED_POP, ops.SORTED_TAKE))
REMOVALS: Final = frozenset((ops.LIST_TRIM, ops.SORTED_REMOVE, ops.SORTED_REMOVE_RANGE))
"""These count as pops in a transaction that has read the collection, which is how schedulers take the due jobs. A rate
limiter also adds to it, and so doesn't count."""
_NOT_ADDING: Final = POPS | REMOVALS | {
    ops.DELETE, ops.EXPIRE, ops.ACKNOWLEDGE, ops.REQUEUE, ops.HASH_REMOVE, ops.SET_REMOVE, ops.LIST_REMOVE,
    ops.STREAM_REMOVE, ops.STREAM_TRIM,
}  # fmt: skip
assert {number for number, spec in ops.OPERATIONS.items() if spec.writes} == _ADDING | _NOT_ADDING
EXEMPT_FLAGS: Final = ops.BY_CONSUMER | ops.QUIET
"""A push with one of these flags passes a job on, and is no new work. LMOVE's push is QUIET."""


@dataclass(slots=True)
class Demand:
    """What a command does. All fields are false for a deletion that no journal records."""

    is_bulk: bool = False
    """It writes or copies large strings, restores data, or is a producer's push onto a long queue."""
    pops: bool = False
    adds_strings: bool = False
    adds_elements: bool = False
    fills_journal: bool = False
    """It changes a retained key, so it takes space even if it is a deletion."""
    copied_bytes: int = 0
    renewed: dict[bytes, int] = field(default_factory=dict)
    """The keys that get a new TTL, and the sizes that this writes again."""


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
        effect = EFFECTS[type(command)]
        demand = Demand(is_bulk=effect is Effect.LOADS or (effect is Effect.LOCKS and size_bytes > SMALL_WRITE_BYTES))
        demand.adds_strings = any(change.action in (keys.STORE, keys.EXTEND) for change in changes_of(command))
        if isinstance(command, keys.WriteRun):
            size_bytes = max(len(step.key) + len(step.value) for step in command.steps)  # they are separate writes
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

    def add_copies(self, engine: StorageEngine, command: Command, demand: Demand) -> None:
        """Add the stored values that a command writes again: into journals, and with a suffix or another TTL."""
        machine = self._machine
        for change in self._sliced(engine, command) if isinstance(command, keys.DeleteSlice) else changes_of(command):
            if (shard := machine.shards.serving.get(change.shard)) is None:
                continue
            journals = sum(map(change.key.startswith, shard.retained))
            copies = journals + (change.action in (keys.EXTEND, keys.SET_TTL))
            size_bytes = copies and copies * machine.keyspace.string_bytes(engine, shard, change.key)
            demand.copied_bytes += size_bytes
            if change.action == keys.SET_TTL:
                demand.renewed[change.key] = len(change.key) + size_bytes
            demand.fills_journal |= journals > 0 and (change.action != EDIT or size_bytes > 0)
            if (size_bytes if isinstance(command, keys.WriteRun) else demand.copied_bytes) > SMALL_WRITE_BYTES:
                demand.is_bulk = True
                return

    def _sliced(self, engine: StorageEngine, command: keys.DeleteSlice) -> list[Change]:
        machine, bounds = self._machine, (command.prefix, command.low, command.high)
        shard = machine.shards.serving.get(command.shard)
        if shard is None or not is_retained(shard, command.prefix):
            return []
        plan = plan_slice(machine.keyspace, Overlay(engine), shard, *bounds, command.rows_max, machine.cluster_time_ms)
        return [Change(shard.number, key_of(shard, row_key), keys.REMOVE) for row_key, _ in plan.rows]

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
