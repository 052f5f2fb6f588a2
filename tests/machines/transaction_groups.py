"""The groups of a transaction world and the network that reaches them: cluster time, moves, restarts and backups.

One machine stands for each group, since a group's replicas are equal. Messages are lost, duplicated and delivered in
any order, however late. A shard is frozen and later installed with all its rows; `move_world.py` models the copying.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from typing import Any

import msgpack

from raftkv.backup.contents import Contents
from raftkv.backup.manifest import GroupFiles, Manifest
from raftkv.machines.coordinator import CoordinatorMachine
from raftkv.machines.rows import Incarnation, shard_prefix, unpack_meta
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shard_states import ShardEvent, ShardState
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.shardkv.transactions.locks import Prepared
from raftkv.machines.slots import shard_of
from raftkv.raft.entry import EntryKind
from raftkv.storage.engine import Overlay
from tests.machines.support import Replica, addresses_of, cluster_time_command, config_command, read_key

SHARDS = 4
GIDS = (1, 2)
COORDINATORS = 9
KEYS = [
    key for shard in range(SHARDS) for key in [b"%d" % n for n in range(50) if shard_of(b"%d" % n, SHARDS) == shard][:3]
]

Message = Callable[[], object]
Lists = dict[bytes, list[bytes]]
"""The value of each key: the txids that have appended to it."""


class Network:
    """The messages in flight. `hits` counts the rare states that a run has reached.

    Random delays alone rarely keep a transaction half done for long. So messages belong to *streams*, such as the
    decisions for one group, and whole streams stall until the next `reroute`.
    """

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.messages: list[Message] = []
        self.delayed: list[Message] = []
        self.is_faulty = True
        self._stalls: dict[Hashable, bool] = {}
        self._stalled: list[Message] = []
        self._stall_rate = rng.choice([0.1, 0.3, 0.5])
        self.hits: Counter[str] = Counter()

    def send(self, message: Message, stream: Hashable = None) -> None:
        if not self.is_faulty:
            self.messages.append(message)
            return
        fate = self.rng.random()
        if stream is not None and self._stalls.setdefault(stream, self.rng.random() < self._stall_rate):
            if fate < 0.5:
                self._stalled.append(message)
            return
        if 0.03 < fate < 0.12:
            self.delayed.append(message)
        if fate > 0.06:
            self.messages.append(message)

    def deliver(self) -> None:
        if self.messages:
            self.messages.pop(self.rng.randrange(len(self.messages)))()

    def deliver_delayed(self) -> None:
        if self.delayed:
            self.delayed.pop(self.rng.randrange(len(self.delayed)))()

    def reroute(self) -> None:
        self.delayed += self._stalled
        self._stalls, self._stalled = {}, []

    def heal(self) -> None:
        self.reroute()
        self.is_faulty = False
        self.messages += self.delayed
        self.delayed = []


class Groups:
    """The groups, `by_gid`. `holders` has the gid of the group that serves each shard, or keeps it `frozen`."""

    def __init__(self, network: Network, cluster_version: int) -> None:
        self._rng = network.rng
        self._hits = network.hits
        self.by_gid = {gid: Replica(KvMachine(gid)) for gid in GIDS}
        for group in self.by_gid.values():
            group.machine.set_cluster_version(cluster_version)
        self.holders = [1, 1, 2, 2]
        self.frozen: set[int] = set()
        self._num = 0
        self._configure()

    def of(self, shard: int) -> Replica[KvMachine]:
        return self.by_gid[self.holders[shard]]

    def read(self, key: bytes) -> tuple[list[bytes], int]:
        """Return a key's list and its version. Raise Locked or WrongGroup."""
        group = self.of(shard_of(key, SHARDS))
        value, version = read_key(group.machine, group.engine, shard_of(key, SHARDS), key)
        return [] if value is None else msgpack.unpackb(value), version

    def prepared(self) -> Iterator[tuple[bytes, Prepared]]:
        """Yield what each shard has prepared, with its txid. Frozen shards are included."""
        for shard in range(SHARDS):
            yield from self.of(shard).machine.shards.here[shard].locks.prepared.items()

    def has_committed(self, txid: bytes) -> bool:
        """Whether any shard has an outcome that says so."""
        machines = {number: self.of(number).machine for number in range(SHARDS)}
        outcomes = (m.participants.outcome(self.of(n).engine, m.shards.here[n], txid) for n, m in machines.items())
        return any(outcome is not None and outcome.committed for outcome in outcomes)

    def restart(self, gid: int) -> None:
        """Rebuild a group's machine from its rows."""
        group = self.by_gid[gid]
        cluster_version, group.machine = group.machine.cluster_version, KvMachine(gid)
        group.machine.load(group.engine)
        group.machine.set_cluster_version(cluster_version)

    def backup(self, coordinators: Replica[CoordinatorMachine]) -> Lists:
        """Log a write barrier at every group, and return what a restore of that state would contain."""
        for group in self.by_gid.values():
            group.apply(group.entry([], EntryKind.WRITE_BARRIER))
        copies = [
            *(GroupFiles("shardkv", gid, 0, "", ()) for gid in GIDS),
            GroupFiles("coordinator", COORDINATORS, 0, "", ()),
        ]
        manifest = Manifest("", coordinators.machine.cluster_version, 1, 0, 0, tuple(self.holders), tuple(copies))
        contents = Contents(manifest, [*(group.engine for group in self.by_gid.values()), coordinators.engine])
        return {key: [] for key in KEYS} | {pair.key: msgpack.unpackb(pair.value) for _, pair in contents.pairs()}

    # ---- moves

    def freeze(self) -> None:
        number = self._rng.randrange(SHARDS)
        if not self.frozen:
            self.frozen.add(number)
            old = self.of(number)
            view = Overlay(old.engine)
            old.machine.shards.change(view, old.machine.shards.here[number], ShardEvent.FROZEN)
            old.engine.write(view.changes, view.range_deletes)

    def install(self) -> None:
        """Install the frozen shard at the other group, which takes the source's cluster time as IMPORT_INSTALL does."""
        if not self.frozen:
            return
        number = self.frozen.pop()
        old = self.of(number)
        self.holders[number] = 3 - self.holders[number]
        self._configure()
        new = self.of(number)
        new.run_one(cluster_time_command(old.machine.cluster_time_ms))
        shards: Any = old.machine.shards
        shard = shards.here[number]
        meta = unpack_meta(shard.meta_row())._replace(incarnation=Incarnation(self._num, 1), state=ShardState.IMPORTING)
        prefix = shard_prefix(number, meta.incarnation)
        view = Overlay(new.engine)
        arrived = new.machine.shards.arrive(view, number, ShardEvent.IMPORT_STARTED, meta)
        for key, row in old.engine.rows.items():
            if key.startswith(shard.prefix):
                view.put(prefix + key[len(shard.prefix) :], row)
        new.machine.shards.change(view, arrived, ShardEvent.INSTALLED)
        new.machine.participants.arrived(view, arrived)
        new.engine.write(view.changes, view.range_deletes)
        view = Overlay(old.engine)
        shards.leave(view, shard, ShardEvent.RELEASED)
        old.engine.write(view.changes, view.range_deletes)
        self._hits["moved with prepared"] += bool(arrived.locks.prepared)

    def _configure(self) -> None:
        self._num += 1
        config = ShardMap(self._num, tuple(self.holders), {gid: tuple(addresses_of(gid)) for gid in GIDS})
        for group in self.by_gid.values():
            assert group.run_one(config_command(config))[0] == 0
