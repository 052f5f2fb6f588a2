"""A group's shards in all states, and the ownership of all shards. All components of the state machine share this.

Every change is made both in the entry's view and in memory. This module only holds state and makes no decisions.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

import msgpack

from raftkv.machines.addresses import Addresses
from raftkv.machines.commands.replicated import StoreAddresses
from raftkv.machines.results import Result
from raftkv.machines.revisions import ABSENT_MARK
from raftkv.machines.rows import (
    BEGAN_KEY,
    CONFIG_NUM_KEY,
    DATA_END,
    DATA_PREFIX,
    FLOOR_KEY,
    HISTORY_KEY,
    KIND_EXPIRY,
    KIND_OWNER,
    KIND_SESSION,
    KIND_VALUE,
    META_END,
    META_PREFIX,
    NO_OWNER,
    TIME_KEY,
    OwnerHistory,
    ShardMeta,
    config_key,
    meta_key,
    pack_history,
    pack_meta,
    pack_u64,
    prefix_end,
    shard_of_meta_key,
    shard_prefix,
    split_expiry_key,
    unpack_history,
    unpack_meta,
    unpack_u64,
)
from raftkv.machines.shard_map import NO_GROUP, ShardMap
from raftkv.machines.shard_states import ShardEvent, ShardState, next_state
from raftkv.machines.shardkv.changes.history import History
from raftkv.machines.shardkv.changes.journal_rows import Rule
from raftkv.machines.shardkv.changes.journals import Journals
from raftkv.machines.shardkv.changes.trails import Trail, Trails
from raftkv.machines.shardkv.keys.key_samples import KeySamples
from raftkv.machines.shardkv.past_owners import PastOwners
from raftkv.machines.shardkv.transactions.locks import ShardLocks
from raftkv.protocol.cluster_versions import COLLECTIONS_VERSION
from raftkv.protocol.replies.losses import NO_LOSS, Loss

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, StorageEngine

META_KEY_BYTES = len(meta_key(0))


class Shard:
    """One shard that the group holds, in any state. `locks` has its transaction locks.

    `Keyspace` advances `revision` and `last_delete_revision` in memory. The meta row with both is written once, at the
    end of the entry.

    `Keyspace` also maintains `delete_traces`: for each bucket of keys, the revision of its last delete or a later one.
    Only reads depend on it, so it isn't stored. None, as after a restart or a migration, means `last_delete_revision`
    for all buckets. `has_marks` says that the floor row of the delete marks is known to exist.

    `rules` has the retention rules of a served shard, and `retained` their prefixes. `trail` records the changed rows
    for a continuous backup.

    `reads` counts the keys and ranges that this replica has read for clients, and `writes` the keys in the commands
    that it has applied. Both restart at 0 with the object. They differ between replicas, so no command may depend on
    them.
    """

    __slots__ = (
        "clock_ms",
        "delete_traces",
        "expiry_prefix",
        "has_marks",
        "incarnation",
        "last_delete_revision",
        "locks",
        "meta_key",
        "min_timestamp_ms",
        "number",
        "prefix",
        "reads",
        "retained",
        "revision",
        "rules",
        "session_prefix",
        "state",
        "trail",
        "value_prefix",
        "writes",
    )

    def __init__(self, number: int, meta: ShardMeta, cluster_version: int) -> None:
        self.number = number
        (
            self.state,
            self.incarnation,
            self.revision,
            self.last_delete_revision,
            self.min_timestamp_ms,
            self.clock_ms,
        ) = meta
        self.meta_key = meta_key(number)
        self.prefix = shard_prefix(number, self.incarnation)
        self.value_prefix = self.prefix + KIND_VALUE
        self.session_prefix = self.prefix + KIND_SESSION
        self.expiry_prefix = self.prefix + KIND_EXPIRY
        self.locks = ShardLocks(cluster_version)
        self.delete_traces: list[int] | None = None
        self.has_marks = False
        self.rules: list[Rule] = []
        self.retained: tuple[bytes, ...] = ()
        self.trail = Trail()
        self.reads = self.writes = 0

    def meta_row(self) -> bytes:
        return pack_meta(
            self.state,
            self.incarnation,
            self.revision,
            self.last_delete_revision,
            self.min_timestamp_ms,
            self.clock_ms,
        )


class Shards:
    """The shards of group `gid`, the latest configuration, and each shard's ownership history.

    - `here` has the shards that the group holds, by number, and `serving` those that it serves. Neither dict is ever
      replaced, so other components may keep a reference.
    - `ours` has the numbers of the shards whose latest owner is this group, whether it holds them or not.
    - `began` has, for each shard that was ever lost, the configuration that recreated it empty. Any copy at an earlier
      owner is obsolete.
    - `is_declared_lost` says whether the latest configuration counts this group as lost. If so, it owns no shard.
    - `changes` is a counter that advances whenever the migration driver may have new work.
    - `addresses` has the logged addresses of the controllers and other groups. `groups` has the latest known addresses
      of each group in the latest configuration.
    - `history` has the recent changes of keys, and markers for migrations. `samples` counts requests by key.
    - `journals` records the changes of retained keys, and `trails` the names of all changed rows.
    - `floor_ms` is the cluster time at which all shards were last discarded. It is the minimum timestamp of every shard
      that is first assigned afterwards.
    - `time_ms` is group time: the timestamp of the last applied entry. Each shard has a *clock*, which migrates with
      the shard and stops while it is frozen. Expiring keys therefore keep their remaining time in a migration.
    - `cluster_time_ms` is the time by which sessions, locks and transaction outcomes expire.
    - `due` has the next expiry check, as (time on the shard's clock, key), of each served shard with expiring keys.
    - `absent_mark` marks the versions of absent keys as soon as any key can expire in this group. By then, releases
      that don't know the mark can no longer be members. From COLLECTIONS_VERSION on they are always marked.
    - `paged` has the shards that may have pages of collections. No command depends on it.
    """

    def __init__(self, gid: int) -> None:
        self.gid = gid
        self.here: dict[int, Shard] = {}
        self.serving: dict[int, Shard] = {}
        self.due: dict[int, tuple[int, bytes]] = {}
        self.ours: set[int] = set()
        self.paged: set[int] = set()
        self.addresses = Addresses()
        self.history = History()
        self.samples = KeySamples()
        self.journals = Journals(self)
        self.trails = Trails()
        self.changes = 0
        self.cluster_version = 0
        self.cluster_time_ms = 0
        self.load(None)

    def load(self, engine: StorageEngine | None) -> None:
        """Load the state from the engine, replacing that in memory."""
        self.config: ShardMap | None = None
        self.groups: dict[int, tuple[str, ...]] = {}
        self.owners: list[OwnerHistory] = []
        self.floor_ms = 0
        self.time_ms = 0
        self.absent_mark = ABSENT_MARK if self.cluster_version >= COLLECTIONS_VERSION else 0
        self.paged.clear()
        self.here.clear()
        self.serving.clear()
        self.due.clear()
        self.ours.clear()
        self.past = PastOwners()
        self.began: dict[int, int] = {}
        self.is_declared_lost = False
        self._dirty: dict[int, Shard] = {}
        self.addresses.load(engine)
        self.history.clear()
        self.journals.load(engine)
        self.trails.clear()
        self.changes += 1
        row = None if engine is None else engine.get(CONFIG_NUM_KEY)
        if engine is None or row is None:
            return
        encoded = engine.get(config_key(unpack_u64(row)))
        history = engine.get(HISTORY_KEY)
        assert encoded is not None and history is not None, "configuration rows are missing"
        self.config = ShardMap.decode(encoded)
        self.past.add(self.config)
        self._locate_groups()
        began = engine.get(BEGAN_KEY)
        if began is not None:
            self.is_declared_lost, shards = msgpack.unpackb(began)
            self.began = dict(shards)
        self._set_owners(unpack_history(history))
        floor = engine.get(FLOOR_KEY)
        self.floor_ms = 0 if floor is None else unpack_u64(floor)
        time = engine.get(TIME_KEY)
        self.time_ms = 0 if time is None else unpack_u64(time)
        if time is not None:
            self.absent_mark = ABSENT_MARK
        for key, meta_row in engine.scan(META_PREFIX, META_END):
            if len(key) == META_KEY_BYTES:
                self._register(engine, Shard(shard_of_meta_key(key), unpack_meta(meta_row), self.cluster_version))

    def copy_served(self, live: Shards) -> None:
        """Copy what reads need from `live`: its served shards without their locks, and its clocks, which then stop."""
        self.config, self.owners, self.samples = live.config, live.owners, live.samples
        self.time_ms, self.absent_mark = live.time_ms, live.absent_mark
        for number, shard in live.serving.items():
            copy = self.here[number] = self.serving[number] = Shard(
                number, unpack_meta(shard.meta_row()), self.cluster_version
            )
            copy.rules = [rule.copy(shard.prefix) for rule in shard.rules]
            copy.trail = shard.trail.copy()

    def set_cluster_version(self, cluster_version: int) -> None:
        self.cluster_version = cluster_version
        if cluster_version >= COLLECTIONS_VERSION:
            self.absent_mark = ABSENT_MARK
        for shard in self.here.values():
            shard.locks.raise_cluster_version(cluster_version)

    @property
    def config_num(self) -> int:
        return 0 if self.config is None else self.config.num

    @property
    def count(self) -> int:
        """The cluster's number of shards; 0 before the first configuration."""
        return len(self.owners)

    def state(self, number: int) -> ShardState:
        shard = self.here.get(number)
        return ShardState.ABSENT if shard is None else shard.state

    def states(self) -> list[tuple[int, ShardState]]:
        """Return (shard, state) of every shard that isn't absent, ascending."""
        return [(number, shard.state) for number, shard in sorted(self.here.items())]

    def prefixes(self) -> list[bytes]:
        """Return the prefixes of all engine keys that belong to the shards that are here."""
        return [prefix for shard in self.here.values() for prefix in (shard.prefix, shard.meta_key)]

    def owner(self, number: int) -> OwnerHistory:
        """Return the last two owners of a shard; `NO_OWNER` if there is no shard with this number."""
        return self.owners[number] if 0 <= number < len(self.owners) else NO_OWNER

    def is_ours(self, number: int, config_num: int) -> bool:
        """Whether this group owns the shard in the latest configuration, and was assigned it by `config_num`."""
        return number in self.ours and self.owners[number].since == config_num

    def past_owners(self, number: int) -> list[int]:
        """Return the shard's other owners, newest first, as far back as `past` has read.

        Owners from before a loss of the shard are omitted.
        """
        return [gid for gid in self.past.of_shard(number, self.began.get(number, 0)) if gid != self.gid]

    def addresses_of(self, engine: StorageEngine, gid: int) -> tuple[str, ...]:
        """Return the latest known addresses of a group; empty if no configuration has it."""
        if gid in self.groups:
            return self.groups[gid]
        if gid in self.addresses.groups:
            return self.addresses.groups[gid]
        while gid not in self.past.addresses and self.past.read_earlier(engine):
            pass
        return self.past.addresses.get(gid, ())

    def dead_ranges(self) -> list[tuple[bytes, bytes]]:
        """Return the key ranges between the data of the current shards, whose disk space can be freed.

        Only shards that have left had rows there.
        """
        found = []
        start = DATA_PREFIX
        for prefix in sorted(shard.prefix for shard in self.here.values()):
            found.append((start, prefix))
            start = prefix_end(prefix)
        return [*found, (start, DATA_END)]

    # ---- changes

    def apply_config(self, view: Overlay, config: ShardMap, encoded: bytes, loss: Loss = NO_LOSS) -> list[int]:
        """Make `config` the latest configuration, and return the shards whose first owner this group becomes.

        A configuration that discards all shards resets their ownership history. `loss` is what `config` declares lost.
        """
        before = list(self.owners) or [NO_OWNER] * config.shards
        if config.given_up_ms:
            before = [NO_OWNER] * config.shards
            self.floor_ms = config.given_up_ms
            view.put(FLOOR_KEY, pack_u64(self.floor_ms))
        self._apply_loss(view, before, config.num, loss)
        first = [
            number
            for number, owner in enumerate(config.owners)
            if owner == self.gid and before[number].last == NO_GROUP and not self.is_declared_lost
        ]
        self._set_owners([known.then(owner, config.num) for known, owner in zip(before, config.owners, strict=True)])
        self.config = config
        self._locate_groups()
        self.past.add(config)
        self.changes += 1
        view.put(config_key(config.num), encoded)
        view.put(CONFIG_NUM_KEY, pack_u64(config.num))
        view.put(HISTORY_KEY, pack_history(self.owners))
        return first

    def store_addresses(self, view: Overlay, command: StoreAddresses) -> Result:
        result = self.addresses.store(view, command)
        self._locate_groups()
        return result

    def _locate_groups(self) -> None:
        if self.config is not None:
            moved = self.addresses.groups
            self.groups = {gid: moved.get(gid, joined) for gid, joined in self.config.groups.items()}

    def _apply_loss(self, view: Overlay, before: list[OwnerHistory], config_num: int, loss: Loss) -> None:
        """Correct the ownership history, `before`, for what configuration `config_num` declares lost.

        A lost shard has no previous owner. The previous owner of a kept shard is the group that still holds it.
        """
        is_declared_lost = self.gid in loss.gids
        for number in loss.shards:
            before[number] = NO_OWNER
            self.began[number] = config_num
        for number, gid in loss.kept:
            before[number] = OwnerHistory(gid, NO_GROUP, config_num)
        if loss.shards or is_declared_lost != self.is_declared_lost:
            self.is_declared_lost = is_declared_lost
            view.put(BEGAN_KEY, msgpack.packb([is_declared_lost, sorted(self.began.items())]))

    def _set_owners(self, owners: list[OwnerHistory]) -> None:
        self.owners = owners
        owner = NO_GROUP if self.is_declared_lost else self.gid
        self.ours = {number for number, history in enumerate(owners) if owner and history.last == owner}

    def arrive(self, view: Overlay, number: int, event: ShardEvent, meta: ShardMeta) -> Shard:
        """Add an absent shard. Its state results from `event`; the state in `meta` is ignored."""
        assert number not in self.here, f"shard {number} is here already"
        shard = Shard(number, meta._replace(state=next_state(ShardState.ABSENT, event)), self.cluster_version)
        view.put(shard.meta_key, shard.meta_row())
        self._register(view, shard)
        return shard

    def change(self, view: Overlay, shard: Shard, event: ShardEvent) -> None:
        """Apply the state transition for `event` to a shard that stays here, and write its meta row."""
        self.serving.pop(shard.number, None)
        self.journals.retaining.discard(shard.number)
        expires = self.due.pop(shard.number, None) is not None
        shard.state = next_state(shard.state, event)
        if event is ShardEvent.FROZEN:
            shard.clock_ms = max(1, self.clock_ms(shard)) if expires else 0
        elif event is ShardEvent.CLOSED:
            shard.clock_ms = max(1, self.clock_ms(shard))
        elif event in (ShardEvent.INSTALLED, ShardEvent.THAWED, ShardEvent.OPENED) and shard.clock_ms:
            shard.clock_ms -= self.time_ms
        view.put(shard.meta_key, shard.meta_row())
        self._register(view, shard)

    def leave(self, view: Overlay, shard: Shard, event: ShardEvent) -> None:
        """Remove the shard, with its meta row and all rows under the prefix of its incarnation."""
        assert next_state(shard.state, event) is ShardState.ABSENT
        self.serving.pop(shard.number, None)
        self.journals.retaining.discard(shard.number)
        self.trails.forget(shard)
        self.due.pop(shard.number, None)
        view.delete(shard.meta_key)
        view.delete_range(shard.prefix, prefix_end(shard.prefix))
        self._dirty.pop(shard.number, None)
        del self.here[shard.number]
        self.changes += 1

    def discard(self, view: Overlay, numbers: Collection[int]) -> None:
        """Delete those of these shards that are here, because a configuration has discarded them."""
        for shard in [shard for number, shard in sorted(self.here.items()) if number in numbers]:
            self.history.discarded(shard.number, shard.incarnation.config_num)
            self.leave(view, shard, ShardEvent.GIVEN_UP)

    def clock_ms(self, shard: Shard) -> int:
        """Return the time on a served shard's clock, in ms. Its keys expire by this clock, which is monotonic."""
        return self.time_ms + shard.clock_ms

    def mark_dirty(self, shard: Shard) -> None:
        """Mark the shard's counters as changed, so that `flush` writes its meta row at the end of the entry."""
        self._dirty[shard.number] = shard

    def flush(self, view: Overlay) -> None:
        for shard in self._dirty.values():
            view.put(shard.meta_key, shard.meta_row())
        self._dirty.clear()
        if self.due:  # otherwise nothing depends on group time, and the next entry's timestamp restores it
            view.put(TIME_KEY, pack_u64(self.time_ms))
            self.absent_mark = ABSENT_MARK

    def _register(self, view: Overlay | StorageEngine, shard: Shard) -> None:
        self.here[shard.number] = shard
        if shard.state != ShardState.IMPORTING:  # the entry that freezes a shard may have changed it before
            self.trails.load_shard(view, shard)
        if shard.state == ShardState.SERVING:
            self.serving[shard.number] = shard
            self.journals.load_shard(view, shard)
            first = next(view.scan(shard.expiry_prefix, prefix_end(shard.expiry_prefix)), None)
            if first is not None:
                index_key, _ = first
                self.due[shard.number] = split_expiry_key(index_key)
            if next(view.scan(shard.prefix + KIND_OWNER, prefix_end(shard.prefix + KIND_OWNER)), None) is not None:
                self.paged.add(shard.number)
        self.changes += 1
