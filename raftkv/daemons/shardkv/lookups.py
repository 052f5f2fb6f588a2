"""Answers the READ requests that depend only on the applied state: scans, outcomes, versions and collections.

The caller has passed the read barrier. A lookup returns the body of the reply, or raises a RaftKVError.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgpack

from raftkv.machines.collections.operations import decode_operations
from raftkv.machines.group.keyspace import SKIPS_MAX
from raftkv.machines.kv import KvMachine
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import BadRequest, Locked, WrongGroup
from raftkv.protocol.messages import (
    KEYS_ONLY,
    TYPED,
    CheckBody,
    NodesBody,
    OutcomeBody,
    PagesBody,
    QueryBody,
    RangeBody,
    ScanBody,
    ShardsBody,
)
from raftkv.protocol.txn_messages import State
from raftkv.storage.engine import StorageEngine


def _scan(machine: KvMachine, engine: StorageEngine, request: ScanBody) -> Any:
    page, more = machine.reads.scan(
        engine,
        request.shard,
        request.prefix,
        request.after_key,
        request.max_pairs,
        request.max_bytes,
    )
    return _as_asked(page, more, request.flags)


def _as_asked(page: list[list[Any]], more: bool | bytes, flags: int) -> list[Any]:
    if flags & KEYS_ONLY:
        return [[[key, b"", *rest] for key, _, *rest in page], more]
    strings = page if flags & TYPED else [pair for pair in page if len(pair) < 6]
    # True means to resume after the last pair that is sent. Clients reject a key that isn't above that pair's.
    if more is True and strings[-1:] != page[-1:]:
        last_key, *_ = page[-1]
        return [strings, last_key]
    return [strings, more]


def _pages(machine: KvMachine, engine: StorageEngine, request: PagesBody) -> Any:
    """Scan several shards, as many as fit into one reply, and return a page of each: [shard, pairs, more].

    A shard is left out if this group doesn't serve it, or if a prepared transaction has locked one of the page's keys.
    """
    if not machine.serves(request.shard):
        raise machine.placement.wrong_group(request.shard)
    pages: list[list[Any]] = []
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


def _range(machine: KvMachine, engine: StorageEngine, request: RangeBody) -> Any:
    return machine.range_reads.read(engine, request).to_wire()


def _outcome(machine: KvMachine, engine: StorageEngine, request: OutcomeBody) -> Any:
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


def _check(machine: KvMachine, engine: StorageEngine, request: CheckBody) -> Any:
    return machine.reads.versions(engine, request.shard, request.keys)


def _query(machine: KvMachine, engine: StorageEngine, request: QueryBody) -> Any:
    if request.shard != shard_of(request.key, machine.shard_count or 1):
        raise BadRequest("the key does not belong to this shard")
    found, replies = machine.reads.query(engine, request.shard, request.key, decode_operations(request.operations))
    return [found.version, msgpack.packb(replies)]


def _nodes(machine: KvMachine, engine: StorageEngine, request: NodesBody) -> Any:
    return machine.reads.pages(engine, request.shard, request.key, request.version, request.numbers)


def _shards(machine: KvMachine, engine: StorageEngine, request: ShardsBody) -> Any:
    return [machine.config_num, machine.placement.held_shards()]


LOOKUPS: dict[type, Callable[[KvMachine, StorageEngine, Any], Any]] = {
    ScanBody: _scan,
    PagesBody: _pages,
    RangeBody: _range,
    OutcomeBody: _outcome,
    CheckBody: _check,
    ShardsBody: _shards,
    QueryBody: _query,
    NodesBody: _nodes,
}
