"""Replays a log over an engine with holes, and removes every key whose value may differ from the real one.

A command is *uncertain* if it reads a row that may be lost. Its keys are then lost too, and so are those of later
commands that name a lost key. It may also have advanced its shard's revision or not, so later commands that compare
versions in that shard are uncertain as well. All other commands have the same effect as they had in the cluster.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import msgpack

from raftkv.machines import rows
from raftkv.machines.collections.editor import generation_of
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.keys import Clear, DeleteSlice, KeyWrite, Set, ShardWrite, WriteRun
from raftkv.machines.commands.maintenance import Purge, Reap, RestoreClose, StopServing
from raftkv.machines.commands.migration import MigrationCommand
from raftkv.machines.commands.transactions import TxnAbort, TxnDecide, TxnLock, TxnPrepare, TxnStep, TxnVote, WithParts
from raftkv.machines.key_ranges import KeyRange, ranges_of
from raftkv.machines.records import Root
from raftkv.machines.results import OK, Result
from raftkv.machines.rows import prefix_end
from raftkv.machines.rules import refuse, shards_of
from raftkv.machines.shardkv.keys.clearing import few_rows, ranges_to_clear
from raftkv.machines.shardkv.keys.keyspace import locate
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.shardkv.shards import Shard
from raftkv.machines.shardkv.transactions.locks import outcome_key, pack_prepared, prepared_key
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.parts import Part
from raftkv.raft.entry import Entry
from raftkv.salvage.holes import Holes, only
from raftkv.salvage.metadata import METADATA
from raftkv.salvage.tables import ROWS_AT_ONCE
from raftkv.storage.engine import Overlay, Range, StorageEngine

_KIND_AT = len(rows.shard_prefix(0, rows.Incarnation(0, 0)))
_HARMLESS = (rows.KIND_MARKS, rows.KIND_REPLY, rows.KIND_OWNER)
"""No key's value depends on rows of these kinds."""
_IN_FLIGHT = (rows.KIND_LOCK, rows.KIND_OUTCOME, rows.KIND_PREPARED, rows.KIND_RECEIPT)
_CLOSING = (StopServing, RestoreClose)
"""These close all shards if they are empty, and so decide whether every later write is accepted."""


class ShardDamage(NamedTuple):
    """What a shard has lost.

    - `ranges` has [first key, end) of the keys that may be absent. An end of None is unbounded.
    - `in_flight` says that prepared transactions, their outcomes, or the elements of blocking pops may be lost.
    - `metadata` says that the shard's state and clock are assumed.
    """

    ranges: list[tuple[bytes, bytes | None]]
    in_flight: bool
    metadata: bool


def damage_of(shard: Shard, holes: Holes) -> ShardDamage | None:
    base = locate(shard)
    ranges = [
        (start[len(base) :], end[len(base) :] if end.startswith(base) else None)
        for start, end in holes.within(*_under(base))
    ]
    damage = ShardDamage(ranges, _has_holes(shard, holes, _IN_FLIGHT), bool(holes.within(*METADATA)))
    return damage if any(damage) else None


def _has_holes(shard: Shard, holes: Holes, kinds: Sequence[bytes]) -> bool:
    return any(holes.within(*_under(shard.prefix + kind)) for kind in kinds)


class _Watched(Overlay):
    """The view of one command. It notes the rows that the command reads, and whether one may be lost."""

    def __init__(self, engine: StorageEngine, view: Overlay, holes: Holes, keeps_older: bool) -> None:
        super().__init__(engine)
        self.changes, self.range_deletes = view.changes, view.range_deletes
        self.is_uncertain = False
        self.read: set[bytes] = set()
        self._holes = holes
        self._keeps_older = keeps_older

    def get(self, key: bytes) -> bytes | None:
        row = super().get(key)
        self.read.add(key)
        if (row is None or self._keeps_older) and key[_KIND_AT : _KIND_AT + 1] not in _HARMLESS:
            self.is_uncertain |= key in self._holes
        return row

    def head(self, key: bytes) -> bytes | None:
        return self.get(key)

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        self.is_uncertain |= bool(self._holes.within(start, end))
        return super().scan(start, end)


class UncertainMachine(KvMachine):
    """A group's state machine that adds to `holes` what it can't compute. `settle` must follow the replay.

    Without its metadata it executes nothing, and only notes which keys the commands name.
    """

    def __init__(self, gid: int, engine: StorageEngine, holes: Holes, keeps_older: bool) -> None:
        super().__init__(gid)
        self._engine = engine
        self._holes = holes
        self._keeps_older = keeps_older
        self._executes = not holes.within(*METADATA)
        self._lost: set[bytes] = set()
        """The rows to remove after the replay: values, votes and outcomes."""
        self._shifted: set[int] = set()
        """The shards whose revision is uncertain."""
        self._sessions_lost: set[bytes] = set()
        self._contested: dict[tuple[int, bytes], tuple[KeyRange, ...]] = {}
        """The ranges that an uncertain vote may have locked, by shard and txid. Writes to them are uncertain."""
        self._is_work_uncertain = False
        self.shards.journals.is_enabled = self.shards.trails.is_enabled = False
        self.load(engine)
        for dead in self.dead_ranges():  # a shard that arrives later comes from the log alone
            holes.remove(*dead)
        for shard in self.shards.here.values():  # these rows are only read when the machine is loaded
            if _has_holes(shard, holes, (rows.KIND_EXPIRY, *_IN_FLIGHT)):
                self._shifted.add(shard.number)

    def lose_votes(self, applied: Iterable[Command]) -> None:
        """Lose the keys of each vote in a hole that may be undecided. `applied` has the engine's latest commands."""
        view, here = Overlay(self._engine), self.shards.here
        votes = {
            (number, txid): [*vote.reads, *(key for key, _ in vote.writes)]
            for number, shard in here.items()
            for txid, vote in shard.locks.prepared.items()
        }
        stored = set(votes)
        scanned = {(number, txid): here[number].locks.prepared[txid].ranges for number, txid in stored}
        for command in applied:
            if isinstance(command, (TxnPrepare, TxnVote)) and self._is_valid(command):
                for part in command.parts:
                    scanned[part.shard, command.txid] = ranges_of(part)
                    votes[part.shard, command.txid] = _keys_in(part)
            elif isinstance(command, TxnDecide) and self._is_valid(command) and command.commit:
                for decided in {(number, command.txid) for number in command.shards} - stored:
                    votes.pop(decided, None)
        for (number, txid), keys in votes.items():
            if (shard := here.get(number)) and self._is_unknown(view, prepared_key(shard, txid)):
                self._lose(
                    view, None, [shard], {prepared_key(shard, txid), *(locate(shard, key) for key in keys)}, True
                )
                self._contested[number, txid] = scanned[number, txid]

    def apply(self, view: Overlay, entry: Entry, commands: Sequence[Command] | None = None) -> list[Result]:
        self._is_work_uncertain = False
        return super().apply(view, entry, commands)

    def _is_valid(self, command: Command) -> bool:
        return refuse(command, self.shard_count, self.cluster_version) is None

    def _run(self, view: Overlay, command: Command) -> Result:
        if not self._is_valid(command):
            return super()._run(view, command)
        shards, named = self._named(command)
        parts = command.parts if isinstance(command, WithParts) else []
        watched = _Watched(self._engine, view, self._holes, self._keeps_older)
        was_executed, work_bytes = self._executes, self.collections.entry_work_bytes
        if was_executed:
            try:
                super()._run(watched, command)
            except RaftKVError:  # a commit has needed a lost page, and is applied in part
                self._executes = False
        has_worked = self.collections.entry_work_bytes > work_bytes
        if isinstance(command, Purge) and has_worked:  # it has requeued elements
            named |= {key for shard in shards for key in watched.read if key.startswith(locate(shard))}
        sessions = {shard.session_prefix + command.client_id for shard in shards if isinstance(command, ShardWrite)}
        self._sessions_lost |= {key for key in sessions & watched.read if self._is_unknown(view, key)}
        compares = getattr(command, "if_version", None) or any(part.reads or part.ranges for part in parts)
        compares = compares or (isinstance(command, WriteRun) and any(step.if_version for step in command.steps))
        if (
            watched.is_uncertain
            or not self._executes
            or self._depends_on_uncertain_range(parts, shards, named)
            or not self._lost.isdisjoint(named | watched.read)
            or not self._sessions_lost.isdisjoint(sessions)
            or (compares and any(shard.number in self._shifted for shard in shards))
            or (has_worked and self._is_work_uncertain)  # an entry refuses operations beyond a limit
        ):
            self._lose(view, command, shards, named, was_executed or not self._keeps_older)
            self._is_work_uncertain |= has_worked
            self._executes &= not isinstance(command, _CLOSING)
            if isinstance(command, (TxnPrepare, TxnVote)):
                self._contested |= {(part.shard, command.txid): ranges_of(part) for part in parts}
        if isinstance(command, TxnAbort) or (isinstance(command, TxnDecide) and command.commit):
            for shard in shards:
                self._contested.pop((shard.number, command.txid), None)
        return [OK]

    def _depends_on_uncertain_range(self, parts: list[Part], shards: list[Shard], named: set[bytes]) -> bool:
        """Whether the command names a key in a contested range, or has scanned a range with a hole."""
        here = {shard.number: shard for shard in shards}
        for (number, _), ranges in self._contested.items():
            for start, end in [_rows_of(here[number], keys) for keys in ranges if number in here]:
                if any(start <= row_key < end for row_key in named):
                    return True
        parts = [part for part in parts if part.shard in here]
        return any(self._holes.within(*_rows_of(here[part.shard], keys)) for part in parts for keys in ranges_of(part))

    def _is_unknown(self, view: Overlay, key: bytes) -> bool:
        return key in self._holes and (self._keeps_older or view.get(key) is None)

    def _named(self, command: Command) -> tuple[list[Shard], set[bytes]]:
        """Return the shards of a command, and the rows of the keys and the transaction that it names."""
        keys = _keys_by_shard(command)
        shards = [self.shards.here[number] for number in keys if number in self.shards.here]
        named: set[bytes] = set()
        for shard in shards:
            if isinstance(command, TxnStep):
                txid = command.txid
                named |= {prepared_key(shard, txid), outcome_key(shard, txid)}
                keys[shard.number] += [key for key, lock in shard.locks.explicit.items() if lock.txid == txid]
                if prepared := shard.locks.prepared.get(txid):
                    keys[shard.number] += [key for key, _ in prepared.writes]
            named.update(locate(shard, key) for key in keys[shard.number])
        return shards, named

    def _lose(
        self, view: Overlay, command: Command | None, shards: list[Shard], named: set[bytes], removes: bool
    ) -> None:
        self._shifted.update(shard.number for shard in shards)
        self._lost.update(named if removes else ())
        for key in named:
            self._holes.add(*only(key))
        if not isinstance(command, (Clear, DeleteSlice)):
            return
        for shard in shards:
            ranges = _deletable(shard, command)
            few = few_rows(view, ranges) if removes else []
            for key in few or ():
                view.delete(key)
            for deleted in ranges:
                self._holes.add(*deleted)
                if few is None:
                    view.delete_range(*deleted)

    async def settle(self) -> Overlay:
        """Return the changes that remove the lost keys, and all that a restore would apply to them."""
        view = Overlay(self._engine)
        shards = {locate(shard): shard for shard in self.shards.here.values()}
        for key in sorted(self._lost):
            if holder := shards.get(key[: _KIND_AT + 1]):
                self.keyspace.remove(view, holder, key[_KIND_AT + 1 :])
            else:
                view.delete(key)
        for shard in self.shards.here.values():
            if self._holes.within(*_under(shard.prefix)):
                await self._drop_collections(view, shard)
                self._drop_in_flight(view, shard)
        return view

    async def _drop_collections(self, view: Overlay, shard: Shard) -> None:
        """Remove each collection that may lack a page, or whose root may be older than its pages."""
        for count, root in enumerate(self.keyspace.pairs(self._engine, shard, b"", 0)):
            if isinstance(root, Root) and (generation := generation_of(root.value)):
                key = locate(shard, root.key)
                pages = _under(shard.prefix + rows.KIND_PAGE + rows.owner_id(root.key, generation))
                if self._holes.within(*pages) or self._is_unknown(view, key):
                    self._holes.add(*only(key))
                    self.keyspace.remove(view, shard, root.key)
            if count % ROWS_AT_ONCE == 0:
                await asyncio.sleep(0)

    def _drop_in_flight(self, view: Overlay, shard: Shard) -> None:
        """Operations on a lost collection would create a wrong one."""
        for txid, prepared in shard.locks.prepared.items():
            writes = [each for each in prepared.writes if not self._is_unknown(view, locate(shard, each[0]))]
            if prepared_key(shard, txid) not in self._lost:
                view.put(prepared_key(shard, txid), pack_prepared(prepared._replace(writes=writes)))
        for key, row in self._engine.scan(*_under(shard.prefix + rows.KIND_RECEIPT)):
            if self._is_unknown(view, key) or self._is_unknown(view, locate(shard, msgpack.unpackb(row)[0])):
                view.delete(key)


def _keys_by_shard(command: Command) -> dict[int, list[bytes]]:
    """Return the shards that a command names, each with the keys that it names there."""
    if isinstance(command, WithParts):
        voters = command.voters if isinstance(command, TxnVote) else []
        return {number: [] for number in voters} | {part.shard: _keys_in(part) for part in command.parts}
    if isinstance(command, TxnLock):
        return {command.shard: list(command.keys)}
    if isinstance(command, (KeyWrite, Set)):
        return {command.shard: [command.key]}
    if isinstance(command, WriteRun):
        keys: dict[int, list[bytes]] = {}
        for step in command.steps:
            keys.setdefault(step.shard, []).append(step.key)
        return keys
    if isinstance(command, (ShardWrite, MigrationCommand, Purge, Reap)):
        return {command.shard: []}
    return {number: [] for number in shards_of(command)} if isinstance(command, TxnStep) else {}


def _keys_in(part: Part) -> list[bytes]:
    return [key for key, _ in (*part.reads, *part.writes)]


def _deletable(shard: Shard, command: Clear | DeleteSlice) -> list[Range]:
    """Return the rows that the command may delete. Where a slice ends depends on the rows before."""
    if isinstance(command, Clear):
        return ranges_to_clear(locate(shard), command.prefix, command.spared, [])
    return [_rows_of(shard, KeyRange(command.prefix, command.low, command.high))]


def _rows_of(shard: Shard, keys: KeyRange) -> Range:
    return locate(shard, keys.start), prefix_end(locate(shard)) if keys.end is None else locate(shard, keys.end)


def _under(prefix: bytes) -> Range:
    return prefix, prefix_end(prefix)
