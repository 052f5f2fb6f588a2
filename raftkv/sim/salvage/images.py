"""Power-failure images of data directories, and a plain replay of each. This module must not use `raftkv.salvage`."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Any, NamedTuple

from raftkv.machines.codec import GROUP_COMMANDS
from raftkv.machines.commands.base import Command
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.coordinator import CoordinatorMachine
from raftkv.machines.rows import unpack_value
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.shardkv.shards import Shard
from raftkv.machines.shardkv.transactions.locks import Outcome, outcome_key, unpack_outcome
from raftkv.raft.cluster_version import ClusterVersion
from raftkv.raft.entry import EntryKind
from raftkv.raft.membership import Membership
from raftkv.sim.disk import SimDisk
from raftkv.sim.loop import SimLoop
from raftkv.sim.process import DaemonProcess, rows_under
from raftkv.storage.disk import join
from raftkv.storage.engine import Overlay, StorageEngine
from raftkv.storage.identity import Identity
from raftkv.storage.memory import MemoryBacking, MemoryEngine
from raftkv.storage.store import Store


class ShardCopy(NamedTuple):
    """A shard as group `gid` has it."""

    gid: int
    shard: Shard
    engine: StorageEngine

    def values(self) -> dict[bytes, bytes]:
        return {key: unpack_value(row)[0] for key, row in rows_under(self.engine, self.shard.value_prefix).items()}

    def outcomes(self) -> dict[bytes, Outcome]:
        rows = rows_under(self.engine, outcome_key(self.shard, b""))
        return {txid: unpack_outcome(row) for txid, row in rows.items() if txid}


class Image:
    """A daemon's disk as a power failure would leave it now. The daemon isn't affected.

    `disk` has the data directory at `path`. The other members read a private copy, on first use. `commit_index`
    is the highest in the group.
    """

    def __init__(self, process: DaemonProcess, loop: SimLoop, rng: random.Random, commit_index: int) -> None:
        self.path = process.host
        self._commit_index = commit_index
        self._rng = rng
        self.disk = SimDisk(process.media.after_power_loss(rng), loop, lambda: None)
        backing = MemoryBacking(rng)
        backing.unflushed = dict(process.backing.unflushed)
        for directory in process.backing.unflushed:
            if self.disk.is_directory(directory):
                MemoryEngine(self.disk, directory, backing)  # stores some of the unflushed writes, as RocksDB may
        if self.disk.exists(process.options.data_dir):
            self.disk.rename(process.options.data_dir, self.path)

    @cached_property
    def store(self) -> Store | None:
        """The recovered directory; None if it has no log entry and no snapshot."""
        path = join(self.path, "identity")
        if not self.disk.exists(path):
            return None
        media = self.disk.media.after_power_loss(self._rng)
        disk = SimDisk(media, self.disk.loop, lambda: None)
        identity = Identity.decode(path, disk.read(path))
        store = Store.open(disk, self.path, lambda directory: MemoryEngine(disk, directory), identity)
        return store if store.wal.last_index else None

    @property
    def position(self) -> tuple[int, int]:
        """The term and the index of the last entry."""
        assert self.store is not None
        return self.store.entries[-1].term if self.store.entries else self.store.start_term, self.store.wal.last_index

    @property
    def has_uncommitted_tail(self) -> bool:
        return self.position[1] > self._commit_index

    @cached_property
    def membership(self) -> Membership:
        """The last membership in the log, committed or not."""
        assert self.store is not None and self.store.membership is not None
        changes = [entry for entry in self.store.entries if entry.kind == EntryKind.MEMBERSHIP]
        return Membership.decode(changes[-1].data) if changes else self.store.membership

    def commands(self) -> Iterator[Command]:
        """The commands in the log of a shard group's replica."""
        assert self.store is not None
        for entry in self.store.entries:
            yield from GROUP_COMMANDS.decode_entry(entry.data) if entry.kind == EntryKind.COMMANDS else ()

    @cached_property
    def machine(self) -> KvMachine | CoordinatorMachine | ShardMapMachine:
        """The state machine after the whole log. The scenario must have no write barriers."""
        store = self.store
        assert store is not None
        others = {"controller": ShardMapMachine, "coordinator": CoordinatorMachine}
        role = store.identity.role
        machine: Any = KvMachine(store.identity.gid) if role == "shardkv" else others[role]()
        machine.load(store.engine)
        cluster_version = store.cluster_version.number
        machine.set_cluster_version(cluster_version)
        for entry in store.entries[store.applied.index - store.start_index :]:
            assert entry.kind != EntryKind.WRITE_BARRIER
            if entry.kind == EntryKind.CLUSTER_VERSION:
                cluster_version = max(cluster_version, ClusterVersion.decode(entry.data).number)
                machine.set_cluster_version(cluster_version)
            view = Overlay(store.engine)
            machine.apply(view, entry)
            store.engine.write(view.changes, view.range_deletes)
        return machine  # type: ignore[no-any-return]

    def shards(self) -> list[ShardCopy]:
        """The shards after the whole log, in any state."""
        assert self.store is not None
        if self.store.identity.role != "shardkv":
            return []
        assert isinstance(self.machine, KvMachine)
        return [
            ShardCopy(self.machine.shards.gid, each, self.store.engine) for each in self.machine.shards.here.values()
        ]


def newest(images: Sequence[Image]) -> Image:
    """Return the image with the most up-to-date log (Raft §5.4.1)."""
    return max(images, key=lambda image: image.position)


def some_majority(images: Sequence[Image], rng: random.Random) -> list[Image]:
    """Add random images of a group until the newest of them could win an election among them. Empty if it never can."""
    chosen = []
    for image in rng.sample(images, len(images)):
        if image.store is not None:
            chosen.append(image)
            members = newest(chosen).membership
            identities = [each.store.identity for each in chosen if each.store is not None]
            present = {each.number for each in identities if members.store_of(each.number) in (None, each.store_id)}
            if len(present & set(members.voters)) >= members.quorum:
                return chosen
    return []
