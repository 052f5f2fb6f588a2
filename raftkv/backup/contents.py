"""Reads a backup's key-value pairs from the checkpoints of all groups: each key once, each transaction atomically.

A prepared transaction is resolved by the same rule as in the cluster. It is committed if any shard has committed it, if
the coordinators have logged the commit, or if it is decided by its votes and all its shards have voted yes. The write
barrier sealed those votes, so the cluster can't abort it afterwards.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from raftkv.backup.manifest import Manifest
from raftkv.machines.coordinator import CoordinatorMachine, TxnState
from raftkv.machines.kv import KvMachine
from raftkv.machines.locks import Prepared
from raftkv.machines.records import Pair
from raftkv.protocol.users import User
from raftkv.storage.engine import StorageEngine
from raftkv.storage.store import read_level


class Contents:
    """The pairs of a backup. `engines` has the opened copy of each of the manifest's groups, in their order."""

    def __init__(self, manifest: Manifest, engines: Sequence[StorageEngine]) -> None:
        self.manifest = manifest
        self._machines: dict[int, tuple[KvMachine, StorageEngine]] = {}
        self._coordinators: dict[int, tuple[CoordinatorMachine, StorageEngine]] = {}
        for group, engine in zip(manifest.groups, engines, strict=True):
            machine = KvMachine(group.gid) if group.role == "shardkv" else CoordinatorMachine()
            machine.load(engine)
            machine.set_level(read_level(f"{group.role} {group.gid}", engine).number)
            if isinstance(machine, KvMachine):
                self._machines[group.gid] = machine, engine
            else:
                self._coordinators[group.gid] = machine, engine

    @property
    def users(self) -> Mapping[str, User]:
        """The users in the newest of the groups' tables. A backup has no copy of the controllers, which keep it."""
        tables = [each[0].users for each in self._machines.values()]
        tables += [each[0].users for each in self._coordinators.values()]
        return max(tables, key=lambda table: table.num).users if tables else {}

    def pairs(self, prefix: bytes = b"", start: tuple[int, bytes] = (0, b"")) -> Iterator[tuple[int, Pair]]:
        """Yield the pairs whose keys begin with `prefix`, each with its shard. Raise StorageError.

        They come in the order of (shard, key), from `start` on.
        """
        for shard, gid in enumerate(self.manifest.places):
            if gid and shard >= start[0]:
                machine, engine = self._machines[gid]
                _, first_key = max((shard, prefix), start)
                for pair in machine.reads.pairs_at_rest(engine, shard, self._is_committed, first_key):
                    if not pair.key.startswith(prefix):
                        break
                    yield shard, pair

    def _is_committed(self, txid: bytes, prepared: Prepared) -> bool:
        if prepared.shards and all(self._has_voted(shard, txid) for shard in prepared.shards):
            return True
        known = self._coordinators.get(prepared.coordinator)
        record = None if known is None else known[0].record(known[1], txid)
        if record is not None and record.state in (TxnState.COMMITTED, TxnState.ABORTED):
            return record.state == TxnState.COMMITTED
        for shard, gid in enumerate(self.manifest.places):
            if gid:
                machine, engine = self._machines[gid]
                outcome = machine.participants.outcome(engine, machine.shards.here[shard], txid)
                if outcome is not None and outcome.committed:
                    return True
        return False

    def _has_voted(self, shard: int, txid: bytes) -> bool:
        gid = self.manifest.places[shard]
        return bool(gid and self._machines[gid][0].participants.voters(shard, txid))
