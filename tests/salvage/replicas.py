"""A replica on RocksDB with a random history, and the model of what it holds.

Its engine has small tables at the bottom level, and two at level 0. Its log has only the entries after those.
"""

from __future__ import annotations

import asyncio
import random
import shutil
from collections.abc import Iterable
from contextlib import closing
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any
from unittest.mock import patch

import rocksdict

from raftkv.backup.at_rest import SavedCollection
from raftkv.backup.contents import Contents
from raftkv.backup.manifest import GroupFiles, Manifest
from raftkv.daemons.replica.applying import Applier
from raftkv.machines.collections import operations
from raftkv.machines.collections.copying import operations_adding
from raftkv.machines.shardkv.keys import clearing
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.slots import shard_of
from raftkv.machines.txids import make_txid
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.raft.actions import HardState
from raftkv.salvage.survivors import machine_of
from raftkv.storage.disk import OsDisk
from raftkv.storage.engine import Overlay
from raftkv.storage.identity import Identity
from raftkv.storage.rocks.engine import RocksEngine
from raftkv.storage.store import Store
from tests import wire as op
from tests.machines.support import CLUSTER_ID, Client
from tests.salvage.directories import LOST_MS, SHARDS, Log, config, controllers, join
from tests.storage.helpers import append, reset

Model = dict[bytes, Any]
KEYS = [b"k%03d" % number for number in range(300)]


def model_of(contents: Contents) -> Model:
    return {
        saved.key: [each for chunk in saved.chunks() for each in chunk]
        if isinstance(saved, SavedCollection)
        else saved.value
        for _, saved in contents.pairs()
    }


def split_tables(engine: Path, table_bytes: int) -> None:
    options, how = rocksdict.Options(raw_mode=True), rocksdict.CompactOptions()
    options.set_target_file_size_base(table_bytes)
    options.set_max_open_files(64)
    how.set_bottommost_level_compaction(rocksdict.BottommostLevelCompaction.force())
    with closing(rocksdict.Rdict(str(engine), options, {"default": options})) as db:
        db.compact_range(None, None, how)


class Replica:
    """Member 0 of the group of `log`, in `path`. If it `has_ranges`, it pins its engine after every 25 entries."""

    def __init__(self, path: Path, log: Log, has_ranges: bool = False) -> None:
        self.has_ranges, self.cluster_version = has_ranges, PRESENT.cluster_version(3 if has_ranges else 2)
        self.path, self.log, self.engine = path, log, path / "engine" / "1"
        self.machine: Any = machine_of(self.identity(0))
        self.model: Model = {}

    def identity(self, number: int) -> Identity:
        log = self.log
        return Identity(log.role, log.gid, number, (0, 1, 2), CLUSTER_ID, log.store_id(number), self.cluster_version)

    def run(self, commands: Iterable[list[Any]], *, compacts: bool = True, kept: int = 0) -> None:
        """Log and apply `commands`, and flush them into one table."""
        with closing(OsDisk()) as disk:
            asyncio.run(self._run(disk, commands, compacts, kept))
        (self.path / "identity").write_bytes(self.identity(0).encode())

    def copy(self, name: str, number: int) -> None:
        shutil.copytree(self.path, self.path.with_name(name))
        (self.path.with_name(name) / "identity").write_bytes(self.identity(number).encode())

    async def _run(self, disk: OsDisk, commands: Iterable[list[Any]], compacts: bool, kept: int) -> None:
        engine = partial(RocksEngine, compacts=False)
        with closing(Store.open(disk, str(self.path), engine, self.identity(0), wal_segment_bytes=512 << 10)) as store:
            if store.is_fresh:
                store.form(self.log.members, HardState(1), lambda: None)
            self.view = Overlay(store.engine)
            events = ("answer", "ranges_deleted", "membership_applied", "applied", "go_on", "fatal")
            applier = Applier("test", store, self.machine, **dict.fromkeys(events, lambda *_: None))
            first = applier.index
            for command in commands:
                self.log = self.log.then(command)
                applier.add(self.log.entries[applier.index :])
                while applier.index < len(self.log.entries):
                    applier.apply_some()
                if self.has_ranges and applier.index % 25 == 0:
                    store.engine.pin()
            await store.flush()
            if compacts:  # the segment keeps the latest entries, but never all
                first = max(first + 1, applier.index - kept)
                await reset(store.wal, HardState(1), first, 1, self.log.members)
            for at in range(first, applier.index, 20):
                await append(store.wal, None, self.log.entries[at : at + 20])
            if compacts and kept:
                store.compact(applier.index, 1, self.log.members)
                await append(store.wal, HardState(1), [])
            if isinstance(self.machine, KvMachine):
                manifest = Manifest("", 2, 0, 0, 0, (1,) * SHARDS, (GroupFiles("shardkv", 1, 0, "", ()),))
                self.model = model_of(Contents(manifest, [store.engine]))


class Workload:
    """Random commands, many of which depend on the current values and versions in `replica`."""

    def __init__(self, replica: Replica, rng: random.Random) -> None:
        self._replica, self._rng = replica, rng
        self._clients = [Client(number, shards=SHARDS, timestamp_ms=LOST_MS) for number in (1, 2)]
        self._later: list[list[Any]] = []

    def put(self, key: bytes, size: int) -> list[Any]:
        return self._clients[0].command(op.PUT, key, self._rng.randbytes(size), None)

    def clear(self, prefix: bytes, shard: int) -> list[Any]:
        return self._clients[0].command(op.CLEAR, prefix, b"", shard=shard)

    def commands(self, count: int, keys: list[bytes]) -> Iterable[list[Any]]:
        for _ in range(count):
            if self._later and self._rng.random() < 0.1:
                yield self._later.pop(0)
            command = self._command(*self._rng.sample(keys, 2))
            if command[0] == op.APPEND and self._rng.random() < 0.3:
                self._later.append(command)  # a retry
            yield command

    def _command(self, key: bytes, other: bytes) -> list[Any]:
        rng, machine, number = self._rng, self._replica.machine, shard_of(key, SHARDS)
        value, command = rng.randbytes(100) * rng.randint(1, 3), rng.choice(self._clients).command
        version = machine.keyspace.version(self._replica.view, machine.shards.here[number], key) - (rng.random() < 0.3)
        parts: dict[int, list[Any]] = {number: [number, [[key, version]], []]}
        parts.setdefault(shard_of(other, SHARDS), [shard_of(other, SHARDS), [], []])[2].append([other, value])
        txid = make_txid(LOST_MS, rng.randbytes(8))
        match rng.randrange(12):
            case 0 | 1:
                return command(op.DELETE, key)
            case 2 | 3:
                return command(op.APPEND, key, value)
            case 4 | 5:
                return command(op.PUT, key, value, version)
            case 6:
                return [op.TXN_COMMIT, txid, sorted(parts.values())]
            case 7 if len(self._later) < 3:
                self._later.append([op.TXN_DECIDE, txid, True, sorted(parts)])
                return [op.TXN_VOTE, txid, 1, 1, sorted(parts), sorted(parts.values())]
            case 8:
                fields = [rng.randbytes(size) for _ in range(6) for size in (4, 200)]
                return command(
                    op.OPERATE,
                    key[:2] + b"50h",
                    operations.encode_operations(operations_adding(operations.HASH, fields)),
                )
            case 9 if rng.random() < 0.2:
                return self.clear(key[:3], number)
            case 10 if self._replica.has_ranges and rng.random() < 0.3:
                return command(op.DELETE_SLICE, key[:2], key, None, 3, shard=number)
        return [op.SET, number, key, value, 0, 0]


def joined(folder: Path, has_ranges: bool = False) -> Replica:
    """Make the directories `controller` and `replica`, whose group serves all shards."""
    controller = Replica(folder / "controller", controllers())
    controller.run([Client(1).command(*join(1), shard=-1)])
    return Replica(folder / "replica", Log(1, cluster_version=3 if has_ranges else 2).then(config(1, 1, 1)), has_ranges)


def make(folder: Path, seed: int, has_ranges: bool = False) -> Model:
    """Add `stopped`, which has flushed its log too, and members that lack that log (`lagging`) or more (`old`)."""
    rng, replica = random.Random(seed), joined(folder, has_ranges)
    workload = Workload(replica, rng)
    replica.run(workload.put(key, 400) for key in KEYS)
    replica.run(workload.commands(300, KEYS))
    split_tables(replica.engine, 16 << 10)
    replica.copy("old", 1)
    with patch.object(clearing, "FEW_KEYS_MAX", 0):  # so that it deletes ranges
        for prefix in (b"k11", b"k22"):
            replica.run(
                chain(workload.commands(75, KEYS), [workload.clear(prefix, 0)], workload.commands(75, KEYS)), kept=200
            )
    replica.copy("lagging", 1)
    replica.run(workload.commands(120, rng.sample(KEYS, 40)), compacts=False)
    replica.copy("stopped", 0)
    shutil.rmtree(replica.engine)
    shutil.copytree(folder / "lagging/engine/1", replica.engine)
    return replica.model
