"""Reports the transactions of a salvaged backup that were in flight, or that only some of their shards have.

This module decides nothing. `Contents.decision` does, from the backup's files alone, so a restore decides the same.

A commit leaves an outcome row in each of its shards, but that row doesn't list the others. Votes, the coordinators'
records and the survivors' logs do. Without any of these, a cross-group commit that only one shard knows is still
recognized as partial.

Only a majority's state proves an abort. A stale survivor's tail may have been overwritten by the opposite outcome.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import StrEnum
from itertools import groupby, islice
from operator import itemgetter
from typing import NamedTuple

import msgpack

from raftkv.backup.contents import Contents
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.transactions import TxnPrepare, TxnVote, WithParts
from raftkv.machines.coordinator import CoordinatorMachine, Record, TxnState
from raftkv.machines.rows import RECORD_PREFIX, prefix_end
from raftkv.machines.rules import refuse, shards_of
from raftkv.machines.shardkv.shards import Shard
from raftkv.machines.shardkv.transactions.locks import Prepared, outcome_key, unpack_outcome
from raftkv.machines.shardkv.transactions.participants import OUTCOME_LIFETIME_MS
from raftkv.machines.txids import make_txid, txid_ms
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.limits import ID_BYTES
from raftkv.salvage.holes import Holes
from raftkv.storage.engine import StorageEngine

PAGE_ROWS = 256


class Verdict(StrEnum):
    """What a restore makes of a transaction."""

    COMMITTED = "committed"
    ABORTED = "aborted"
    IN_DOUBT = "in doubt"
    """It is aborted for lack of evidence, but its client may have been told that it committed."""
    PARTIAL = "partial"
    """It is committed, but some of its shards lack it."""


class Transaction(NamedTuple):
    """A transaction that `shards` have, and `absent` lack. `absent` and `keys`, its writes, are those still known."""

    txid: bytes
    verdict: Verdict
    shards: list[int]
    absent: list[int]
    keys: list[bytes]


class _Trace(NamedTuple):
    """What one row or command says of a transaction. `shard` is set if that shard has committed or prepared it."""

    txid: bytes
    shard: int | None = None
    is_cross_group: bool = True
    named: Sequence[int] = ()
    keys: Sequence[bytes] = ()
    prepared: Prepared | None = None


def logged_votes(commands: Iterable[Command]) -> list[bytes]:
    """Return the txid, shards and written keys of each vote and multi-shard commit in a log: sorted and packed."""
    packed = []
    for command in commands:
        if not isinstance(command, WithParts) or refuse(command, 0, PRESENT.highest):
            continue
        named = (
            command.voters if type(command) is TxnVote else [] if type(command) is TxnPrepare else shards_of(command)
        )
        if len(named) != 1:
            keys = [key for part in command.parts for key, _ in part.writes]
            packed.append(command.txid + msgpack.packb([named, keys]))
    return sorted(packed)


class Audit:
    """Examines the transactions in `contents`.

    `coordinators` has the coordinator groups with a majority, each with the cluster time since which it has every
    decision. `votes` has the `logged_votes` of each survivor, and `holes` the holes of each damaged shard.
    """

    def __init__(
        self, contents: Contents, coordinators: Mapping[int, int], votes: list[list[bytes]], holes: Mapping[int, Holes]
    ) -> None:
        manifest = contents.manifest
        assert manifest.salvage is not None
        self._contents = contents
        self._coordinators = coordinators
        self._votes = votes
        self._holes = holes
        self._omitted = set(manifest.salvage.omitted)
        self._behind = {*manifest.salvage.stale, *manifest.salvage.missing}
        floors = [shard.min_timestamp_ms for shard, _ in contents.shards.values()]
        self._oldest = make_txid(max(0, manifest.cluster_time_ms - OUTCOME_LIFETIME_MS, *floors), b"")
        """Shards may have discarded the outcomes of earlier txids, so that their absence proves nothing."""

    def transactions(self) -> Iterator[Transaction | None]:
        """Yield a result for each transaction, by txid; None for one that has ended and is whole."""
        prepared = [
            _Trace(txid, number, True, vote.shards, [key for key, _ in vote.writes], vote)
            for number, txid, vote in self._contents.prepared()
        ]
        streams: list[Iterable[_Trace]] = [sorted(prepared, key=itemgetter(0))]
        if self._behind:
            streams += [self._commits(shard, engine) for shard, engine in self._contents.shards.values()]
            streams += [self._records(machine, engine) for machine, engine in self._contents.coordinators.values()]
            streams += [map(_unpacked, votes) for votes in self._votes]
        for txid, traces in groupby(heapq.merge(*streams, key=itemgetter(0)), itemgetter(0)):
            yield self._judge(txid, list(traces))

    def _judge(self, txid: bytes, traces: list[_Trace]) -> Transaction | None:
        present = {trace.shard for trace in traces if trace.shard is not None}
        if not present or not any(trace.is_cross_group for trace in traces):
            return None
        votes = {trace.shard: trace.prepared for trace in traces if trace.prepared is not None}
        prepared = next(iter(votes.values()), None)
        named = {shard for trace in traces for shard in trace.named}
        outcomes = {} if prepared is None else self._contents.outcomes(txid)
        present |= {number for number, committed in outcomes.items() if committed}
        record = None if prepared is None else self._record(txid, prepared)
        named.update(record.shards if record and record.digest else ())
        if prepared is None:  # an unreadable outcome doesn't show that a shard lacks the transaction
            shards = self._contents.shards
            hidden = {number for number, holes in self._holes.items() if outcome_key(shards[number][0], txid) in holes}
            present |= hidden & named if named else hidden
        absent = named - present - self._omitted
        is_recent = txid >= self._oldest
        if prepared is None or self._contents.decision(txid, prepared):
            is_alone = bool(self._behind) and not named and not self._omitted and len(present) == 1
            is_partial = absent & outcomes.keys() or (is_recent and (is_alone or absent & self._behind))
            verdict = Verdict.PARTIAL if is_partial else Verdict.COMMITTED
            if verdict is Verdict.COMMITTED and prepared is None:
                return None
        else:
            # A commit's outcomes and record are kept while any shard holds a vote, which a stale copy doesn't prove.
            is_remembered = is_recent or self._behind.isdisjoint(votes)
            is_certain = self._is_refused(txid, prepared, outcomes, record) or (
                is_remembered and self._would_show_commit(txid, prepared, absent)
            )
            verdict = Verdict.ABORTED if is_certain else Verdict.IN_DOUBT
        keys = sorted({key for trace in traces for key in trace.keys})
        return Transaction(txid, verdict, sorted(present), sorted(absent), keys)

    def _is_refused(self, txid: bytes, prepared: Prepared, outcomes: dict[int, bool], record: Record | None) -> bool:
        """Whether a majority has logged the abort of a transaction that nothing shows to be committed."""
        tombstones = outcomes.keys() - self._behind
        if prepared.shards:
            return not tombstones.isdisjoint(prepared.shards)
        is_aborted = record is not None and record.state == TxnState.ABORTED
        return bool(tombstones) or (is_aborted and self._has_all_decisions(prepared.coordinator, txid))

    def _would_show_commit(self, txid: bytes, prepared: Prepared, absent: set[int]) -> bool:
        """Whether a majority is here without which the transaction can't have committed."""
        if not prepared.shards:
            return self._has_all_decisions(prepared.coordinator, txid)
        shards = [self._contents.shards[number][0] for number in (absent - self._behind) & self._contents.shards.keys()]
        return any(shard.min_timestamp_ms <= txid_ms(txid) for shard in shards)  # the others were declared lost since

    def _has_all_decisions(self, coordinator: int, txid: bytes) -> bool:
        return coordinator in self._coordinators and self._coordinators[coordinator] <= txid_ms(txid)

    def _record(self, txid: bytes, prepared: Prepared) -> Record | None:
        known = self._contents.coordinators.get(prepared.coordinator)
        return None if known is None else known[0].record(known[1], txid)

    def _commits(self, shard: Shard, engine: StorageEngine) -> Iterator[_Trace]:
        """Read in pages: all shards are merged, and an open scan keeps tables open."""
        start, end = outcome_key(shard, self._oldest), prefix_end(outcome_key(shard, b""))
        while page := list(islice(engine.scan(start, end), PAGE_ROWS)):
            for key, row in page:
                outcome = unpack_outcome(row)
                if outcome.committed:
                    yield _Trace(key[-ID_BYTES:], shard.number, outcome.by_votes)
            start = page[-1][0] + b"\0"

    def _records(self, machine: CoordinatorMachine, engine: StorageEngine) -> Iterator[_Trace]:
        for key, _ in engine.scan(RECORD_PREFIX + self._oldest, prefix_end(RECORD_PREFIX)):
            record = machine.record(engine, key[-ID_BYTES:])
            if record is not None and record.digest:  # a fence has none, and names all shards of the cluster
                yield _Trace(key[-ID_BYTES:], named=record.shards)


def _unpacked(vote: bytes) -> _Trace:
    named, keys = msgpack.unpackb(vote[ID_BYTES:])
    return _Trace(vote[:ID_BYTES], named=named, keys=keys)
