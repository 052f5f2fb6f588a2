"""Reads a backup's key-value pairs from the checkpoints of all groups: each key once, each transaction atomically.

A prepared transaction is resolved by the same rule as in the cluster. It is committed if any shard has committed it, if
the coordinators have logged the commit, or if it is decided by its votes and all its shards have voted yes. The write
barrier sealed those votes, so the cluster can't abort it afterwards.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import islice

from raftkv.backup.at_rest import Saved, SavedCollection, ShardAtRest
from raftkv.backup.manifest import Manifest
from raftkv.machines.coordinator import CoordinatorMachine, TxnState
from raftkv.machines.records import Root
from raftkv.machines.shardkv.keys.receipts import Requeued
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.shardkv.shards import Shard
from raftkv.machines.shardkv.transactions.locks import Prepared, outcome_key, unpack_outcome
from raftkv.machines.slots import shard_of
from raftkv.machines.users import UserTable
from raftkv.protocol.users import Mode, User
from raftkv.storage.engine import StorageEngine
from raftkv.storage.store import read_cluster_version


class Contents:
    """The pairs of a backup. `engines` has the opened copy of each of the manifest's groups, in their order.

    `shards` has each shard that the backup has, with its engine. A caller that has learned elsewhere that a prepared
    transaction is committed adds its txid to `committed_later`.
    """

    def __init__(self, manifest: Manifest, engines: Sequence[StorageEngine]) -> None:
        self.manifest = manifest
        self._machines: dict[int, tuple[KvMachine, StorageEngine]] = {}
        self.coordinators: dict[int, tuple[CoordinatorMachine, StorageEngine]] = {}
        for group, engine in zip(manifest.groups, engines, strict=True):
            machine = KvMachine(group.gid) if group.role == "shardkv" else CoordinatorMachine()
            machine.load(engine)
            machine.set_cluster_version(read_cluster_version(f"{group.role} {group.gid}", engine).number)
            if isinstance(machine, KvMachine):
                self._machines[group.gid] = machine, engine
            else:
                self.coordinators[group.gid] = machine, engine
        self.shards: dict[int, tuple[Shard, StorageEngine]] = {
            number: (self._machines[gid][0].shards.here[number], self._machines[gid][1])
            for number, gid in enumerate(manifest.places)
            if gid
        }
        self.committed_later: set[bytes] = set()
        lags = zip(manifest.groups, manifest.lags_ms, strict=False)
        self._lags_ms = {group.gid: lag_ms for group, lag_ms in lags if group.role == "shardkv"}

    @property
    def users(self) -> Mapping[str, User]:
        return self.user_table.users

    @property
    def had_authentication(self) -> bool:
        """Whether the cluster that was backed up refused anonymous clients."""
        return self.user_table.mode is Mode.ON or self.manifest.required_tls

    @property
    def user_table(self) -> UserTable:
        """The newest of the groups' tables. A backup has no copy of the controllers, which keep it."""
        tables = [each[0].users for each in self._machines.values()]
        tables += [each[0].users for each in self.coordinators.values()]
        return max(tables, key=lambda table: table.num, default=UserTable())

    @property
    def rules(self) -> dict[bytes, int]:
        """The `keep_ms` of the retention rules, by prefix. If the shards differ, the longest counts."""
        return dict(sorted({(rule.prefix, rule.keep_ms) for shard, _ in self.shards.values() for rule in shard.rules}))

    def machine_of(self, shard: int) -> KvMachine:
        machine, _ = self._machines[self.manifest.places[shard]]
        return machine

    def pairs(
        self, prefix: bytes = b"", start: tuple[int, bytes] = (0, b""), shards: Collection[int] | None = None
    ) -> Iterator[tuple[int, Saved]]:
        """Yield the strings and collections whose keys begin with `prefix`, of all or some `shards`.

        They come with their shard, in the order of (shard, key), from `start` on. Raise StorageError.
        """
        for shard in sorted(self.shards if shards is None else shards):
            if shard >= start[0] and shard in self.shards:
                _, first_key = max((shard, prefix), start)
                yield from self._pairs_of(shard, prefix, first_key)

    def sorted_pairs(self, prefix: bytes = b"", shards: Collection[int] | None = None) -> Iterator[tuple[int, Saved]]:
        """Like `pairs`, but in the order of the keys."""
        selected = [self._pairs_of(each, prefix, prefix) for each in self.shards if shards is None or each in shards]
        return heapq.merge(*selected, key=lambda each: each[1].key)

    def named(self, keys: Collection[bytes], shards: Collection[int] | None = None) -> Iterator[tuple[int, Saved]]:
        """Like `sorted_pairs`, but for those of exactly these `keys` that exist."""
        for key in sorted(set(keys)):
            shard = shard_of(key, len(self.manifest.places))
            if shard in self.shards and (shards is None or shard in shards):
                yield from (each for each in islice(self._pairs_of(shard, key, key), 1) if each[1].key == key)

    def requeued(self, shards: Collection[int] | None = None) -> list[Requeued]:
        """Return what `pairs` does with the elements of unacknowledged blocking pops."""
        selected = [number for number in self.shards if shards is None or number in shards]
        return [each for number in selected for each in self._at_rest(number).requeued]

    def prepared(self) -> Iterator[tuple[int, bytes, Prepared]]:
        """Yield (shard, txid, vote) for each transaction that a shard has prepared."""
        for number, (shard, _) in self.shards.items():
            for txid, prepared in shard.locks.prepared.items():
                yield number, txid, prepared

    def outcomes(self, txid: bytes) -> dict[int, bool]:
        """Return whether a transaction is committed, for each shard in which it has ended."""
        rows = {number: engine.get(outcome_key(shard, txid)) for number, (shard, engine) in self.shards.items()}
        return {number: unpack_outcome(row).committed for number, row in rows.items() if row is not None}

    def decision(self, txid: bytes, prepared: Prepared) -> bool | None:
        """Return whether a prepared transaction is committed; None if the backup shows no commit and no abort."""
        if prepared.shards and all(self.has_voted(shard, txid) for shard in prepared.shards):
            return True
        known = self.coordinators.get(prepared.coordinator)
        record = None if known is None else known[0].record(known[1], txid)
        state = None if record is None else record.state
        outcomes = self.outcomes(txid)
        if state == TxnState.COMMITTED or any(outcomes.values()):
            return True
        if prepared.shards:  # a fence also leaves tombstones in shards that have no vote
            return None if outcomes.keys().isdisjoint(prepared.shards) else False
        return False if state == TxnState.ABORTED or outcomes else None

    def _pairs_of(self, shard: int, prefix: bytes, first_key: bytes) -> Iterator[tuple[int, Saved]]:
        at_rest = self._at_rest(shard)
        for pair in at_rest.pairs(first_key, self._lags_ms.get(self.manifest.places[shard], 0)):
            if prefix and not pair.key.startswith(prefix):
                break
            yield shard, SavedCollection(pair.key, pair, at_rest) if isinstance(pair, Root) else pair

    def _at_rest(self, number: int) -> ShardAtRest:
        votes = sorted(self.shards[number][0].locks.prepared.items())
        commits = [prepared.writes for txid, prepared in votes if self._is_committed(txid, prepared)]
        return ShardAtRest(*self._machines[self.manifest.places[number]], number, commits)

    def _is_committed(self, txid: bytes, prepared: Prepared) -> bool:
        return txid in self.committed_later or bool(self.decision(txid, prepared))

    def has_voted(self, shard: int, txid: bytes) -> bool:
        gid = self.manifest.places[shard]
        return bool(gid and self._machines[gid][0].participants.voters(shard, txid))
