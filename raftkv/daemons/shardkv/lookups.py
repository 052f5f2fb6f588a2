"""Answers the READ requests that depend only on the applied state: scans, outcomes, collections, journals and trails.

The caller has passed the read barrier. A lookup returns the body of the reply, or raises a RaftKVError.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgpack

from raftkv.machines.collections.operations import decode_operations
from raftkv.machines.records import Found
from raftkv.machines.shardkv.changes.journal_reads import read_journal, read_rules
from raftkv.machines.shardkv.changes.trail_reads import read_trails
from raftkv.machines.shardkv.keys.keyspace import SKIPS_MAX, as_string
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.slots import shard_of
from raftkv.machines.users import UserTable
from raftkv.protocol.errors import BadRequest, Locked, WrongGroup, WrongType
from raftkv.protocol.limits import SCAN_BYTES_MAX
from raftkv.protocol.replies.transactions import State
from raftkv.protocol.requests.reads import (
    KEYS_ONLY,
    TYPED,
    CheckRange,
    Get,
    Gets,
    Query,
    Range,
    ReadJournal,
    ReadNodes,
    ReadOutcome,
    ReadRequest,
    ReadRules,
    ReadShards,
    ReadTrails,
    ReadUsers,
    Scan,
    ScanShards,
)
from raftkv.protocol.runtime.wall_clock import wall_clock
from raftkv.storage.engine import RowSource


def _scan(machine: KvMachine, engine: RowSource, request: Scan) -> Any:
    page, more = machine.reads.scan(
        engine,
        request.shard,
        request.prefix,
        request.after_key,
        request.max_pairs,
        request.max_bytes,
    )
    return _as_asked(page, more, request.flags)


def _as_asked(page: list[list[Any]], more: bool | bytes, flags: int) -> list[object]:
    if flags & KEYS_ONLY:
        return [[[key, b"", *rest] for key, _, *rest in page], more]
    strings = page if flags & TYPED else [pair for pair in page if len(pair) < 6]
    # True means to resume after the last pair that is sent. Clients reject a key that isn't above that pair's.
    if more is True and strings[-1:] != page[-1:]:
        last_key, *_ = page[-1]
        return [strings, last_key]
    return [strings, more]


def _pages(machine: KvMachine, engine: RowSource, request: ScanShards) -> Any:
    """Scan several shards, as many as fit into one reply, and return a page of each: [shard, pairs, more].

    A shard is left out if this group doesn't serve it, or if a prepared transaction has locked one of the page's keys.
    """
    if not machine.serves(request.shard):
        raise machine.placement.wrong_group(request.shard)
    pages: list[list[object]] = []
    bytes_left, skips_max = request.max_bytes, SKIPS_MAX // len(request.shards)
    for shard in request.shards:
        try:
            page, more = machine.reads.scan(
                engine, shard, request.prefix, request.after_key, request.max_pairs, bytes_left, skips_max
            )
        except (Locked, WrongGroup):
            continue
        pages.append([shard, *_as_asked(page, more, request.flags)])
        bytes_left -= sum(len(key) + len(value) for key, value, *_ in page)
        if bytes_left <= 0 or type(more) is bytes:  # skipping many expired or deleted keys takes time too
            break
    return pages


def _range(machine: KvMachine, engine: RowSource, request: Range) -> Any:
    return machine.range_reads.read(engine, request).to_wire()


def _outcome(machine: KvMachine, engine: RowSource, request: ReadOutcome) -> Any:
    """Return how far a transaction is in the shard, as [state, revision, coordinators' gid if they have prepared it].

    Return None if nothing is known of it. Raise Locked while the shard has voted yes, and the votes may be the commit.
    """
    participants, shard, txid = machine.participants, machine.placement.served(request.shard), request.txid
    outcome = participants.outcome(engine, shard, txid)
    if participants.voters(request.shard, txid):
        raise Locked(txid)
    if outcome is None and participants.holds_locks(request.shard, txid):
        prepared = shard.locks.prepared.get(txid)
        return [int(State.BEGUN), 0, 0 if prepared is None else prepared.coordinator]
    if outcome is None:
        return [int(State.EXPIRED), 0] if participants.is_expired(shard, txid) else None
    return [int(State.COMMITTED if outcome.committed else State.ABORTED), outcome.revision]


def _check_range(machine: KvMachine, engine: RowSource, request: CheckRange) -> Any:
    return machine.participants.ranges.check(request)


def _query(machine: KvMachine, engine: RowSource, request: Query) -> Any:
    if request.shard != shard_of(request.key, machine.shard_count or 1):
        raise BadRequest("the key does not belong to this shard")
    found, replies = machine.reads.query(engine, request.shard, request.key, decode_operations(request.operations))
    return [found.version, msgpack.packb(replies)]


def _nodes(machine: KvMachine, engine: RowSource, request: ReadNodes) -> Any:
    return machine.reads.pages(engine, request.shard, request.key, request.version, request.numbers)


def _shards(machine: KvMachine, engine: RowSource, request: ReadShards) -> Any:
    return [machine.config_num, machine.placement.held_shards()]


def _rules(machine: KvMachine, engine: RowSource, request: ReadRules) -> Any:
    machine.placement.served(request.shard)
    return read_rules(machine.shards, request, max(0, int(wall_clock()() * 1e6)))


def _journal(machine: KvMachine, engine: RowSource, request: ReadJournal) -> Any:
    return read_journal(engine, machine.placement.served(request.shard), request, machine.shards.time_ms)


def _trails(machine: KvMachine, engine: RowSource, request: ReadTrails) -> Any:
    return read_trails(machine.shards, machine.collections, engine, request)


def _users(machine: KvMachine, engine: RowSource, request: ReadUsers) -> Any:
    table = UserTable()  # the machine of a snapshot has none
    table.load(engine)
    return [table.changes_since(0).encode()]


LOOKUPS: dict[type, Callable[[KvMachine, RowSource, Any], Any]] = {
    Scan: _scan,
    ScanShards: _pages,
    Range: _range,
    ReadOutcome: _outcome,
    CheckRange: _check_range,
    ReadShards: _shards,
    Query: _query,
    ReadNodes: _nodes,
    ReadRules: _rules,
    ReadJournal: _journal,
    ReadTrails: _trails,
    ReadUsers: _users,
}


def read_pinned(machine: KvMachine, rows: RowSource, request: ReadRequest) -> Any:
    """Return the reply to a READ of a snapshot. As in a live read, a GETS stops at the first key that would fail."""
    if type(request) is Get:
        return _get(machine, rows, request.key, request.flags).to_wire()
    if type(request) is Gets:
        replies: list[list[object]] = []
        bytes_left = SCAN_BYTES_MAX
        with suppress(WrongGroup, WrongType):
            for key in request.keys:
                found = _get(machine, rows, key, request.flags)
                replies.append(found.to_wire())
                bytes_left -= len(found.value or b"")
                if bytes_left < 0:
                    break
        return replies
    if type(request) is ReadShards:  # a renewal
        return []
    if type(request) not in (Range, Query, ReadNodes, ReadRules, ReadJournal, ReadTrails, ReadUsers):
        raise BadRequest("a snapshot does not support this read")
    return LOOKUPS[type(request)](machine, rows, request)


def _get(machine: KvMachine, rows: RowSource, key: bytes, flags: int) -> Found:
    found = machine.reads.get(rows, shard_of(key, machine.shard_count), key)
    return found if flags & TYPED else as_string(found)
