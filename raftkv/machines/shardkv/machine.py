"""The state machine of a shard group: connects its components and dispatches commands to them.

A command's effect is determined when it is applied, including whether the group serves the shard. A command that was
logged just before the shard was frozen may therefore still be rejected. This module must depend only on the rows and
the log.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, cast

from raftkv.machines.codec import GROUP_COMMANDS
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.keys import CHECK, KeyWrite, Operate, Set, ShardWrite, WriteRun
from raftkv.machines.commands.maintenance import (
    ApplyConfig,
    ApplyConfigWithLoss,
    Purge,
    Reap,
    RestoreClear,
    RestoreClose,
    RestoreFill,
    RestoreOpen,
    RestorePieces,
    RestoreRows,
    ServeAgain,
    StopServing,
    Trim,
    WallTime,
)
from raftkv.machines.commands.migration import (
    ExportList,
    ExportRelease,
    FreezeShard,
    ImportChunk,
    ImportDrop,
    ImportInstall,
    ImportReleased,
    ImportStart,
    RequestHandoff,
)
from raftkv.machines.commands.replicated import AdvanceClusterTime, StoreAddresses, UpdateUsers
from raftkv.machines.commands.transactions import TxnCommit
from raftkv.machines.machine import SessionedMachine
from raftkv.machines.results import CAS_MISMATCH, CODE, LOCKED, OK, RETURNED, VERSION_MISMATCH, Result
from raftkv.machines.rows import CLUSTER_TIME_KEY, pack_u64, prefix_end, unpack_u64
from raftkv.machines.sessions import SESSION_CACHE_WEIGHT, SESSION_LIFETIME_MS
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shardkv.changes.watch_reads import WatchReads
from raftkv.machines.shardkv.configs import Configs
from raftkv.machines.shardkv.keys.collection_rows import CollectionRows
from raftkv.machines.shardkv.keys.collection_writes import CollectionWrites
from raftkv.machines.shardkv.keys.keyspace import Keyspace
from raftkv.machines.shardkv.keys.ranges import RangeReads
from raftkv.machines.shardkv.keys.reads import Reads
from raftkv.machines.shardkv.keys.receipts import Receipts
from raftkv.machines.shardkv.keys.writes import Writes
from raftkv.machines.shardkv.last_leave import LastLeave
from raftkv.machines.shardkv.migration.exports import Exports
from raftkv.machines.shardkv.migration.imports import Imports
from raftkv.machines.shardkv.placement import Placement
from raftkv.machines.shardkv.read_plans import ReadPlanner
from raftkv.machines.shardkv.restores import Restores
from raftkv.machines.shardkv.shards import Shards
from raftkv.machines.shardkv.transactions.participants import Participants
from raftkv.machines.users import UserTable
from raftkv.machines.versioned import on
from raftkv.protocol.limits import GID_MAX
from raftkv.raft.entry import Entry, EntryKind

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, StorageEngine
    from raftkv.storage.read_plan import ReadPlan

_CONFLICTS: Final = (LOCKED, VERSION_MISMATCH, CAS_MISMATCH)


class KvMachine(SessionedMachine):
    """The state machine of group `gid`. Daemons query its components directly; only `apply` and `load` change them.

    - `shards`: the configuration, and the shards that are here. `placement`: where the others are.
    - `keyspace`: the value rows. `reads`, `range_reads`, `writes` and `watch_reads`: clients' requests on them.
    - `collections`: the pages of collections. `receipts`: the elements that blocking pops have taken.
    - `participants`: transactions and their locks.
    - `imports` and `exports`: the two sides of a migration.
    - `last_leave` and `restores`: close the shards before the last group leaves, and for a restore.
    - `planner`: predicts reads, for prefetching.
    - `users`: the group's copy of the user table.
    """

    def __init__(
        self,
        gid: int,
        *,
        session_lifetime_ms: int = SESSION_LIFETIME_MS,
        cache_weight: int = SESSION_CACHE_WEIGHT,
    ) -> None:
        assert 0 < gid <= GID_MAX, gid
        super().__init__(GROUP_COMMANDS, session_lifetime_ms, cache_weight)
        self.gid = gid
        self.users = UserTable()
        self.shards = shards = Shards(gid)
        self.keyspace = Keyspace(shards)
        self.collections = CollectionRows(shards, self.keyspace)
        self.receipts = Receipts(shards, self.keyspace, self.collections)
        self.collection_writes = CollectionWrites(self.keyspace, self.collections, self.receipts)
        self.imports = Imports(shards)
        self.exports = Exports(shards, self.keyspace)
        self.last_leave = LastLeave(shards)
        self.restores = Restores(shards, self.keyspace)
        self.placement = Placement(shards, self.imports, self.exports, self.last_leave, self.restores)
        self.participants = Participants(shards, self.keyspace, self.placement, self.collection_writes)
        self.reads = Reads(shards, self.placement, self.keyspace, self.collections)
        self.range_reads = RangeReads(shards, self.placement, self.keyspace)
        self.writes = Writes(shards, self.keyspace, self.exports, self.collection_writes)
        self.watch_reads = WatchReads(shards, self.keyspace)
        self.planner = ReadPlanner(shards, self.keyspace, self._sessions, self.restores.rows)
        configs = Configs(shards, self.imports, self.exports, self.last_leave, self.restores, self.participants)
        self._serving = shards.serving
        self._execute_write = self.writes.execute  # bound once, not for each write
        self._index = 0
        self._system = dict(
            [
                on(AdvanceClusterTime, self._advance_cluster_time),
                on(ApplyConfig, configs.apply),
                on(ApplyConfigWithLoss, configs.apply_with_loss),
                on(StoreAddresses, shards.store_addresses),
                on(UpdateUsers, self.users.update),
                on(Purge, self.keyspace.purge),
                on(Reap, self.collections.reap),
                on(WallTime, shards.journals.set_time),
                on(Trim, shards.journals.trim),
                on(StopServing, self._stop_serving),
                on(ServeAgain, self.last_leave.serve_again),
                on(RestoreClose, self._close_for_restore),
                on(RestoreFill, self.restores.fill),
                on(RestorePieces, self.restores.fill_pieces),
                on(RestoreRows, self.restores.store_rows),
                on(RestoreClear, self.restores.clear),
                on(RestoreOpen, self.restores.open),
                on(ImportStart, self.imports.start),
                on(ImportChunk, self.imports.chunk),
                on(RequestHandoff, self.imports.request_handoff),
                on(ImportInstall, self._install),
                on(ImportDrop, self.imports.drop),
                on(ImportReleased, self.imports.released),
                on(ExportList, self._export_list),
                on(FreezeShard, self.exports.freeze),
                on(ExportRelease, self.exports.release),
                *self.participants.handlers,
            ]
        )
        self.load(None)

    @property
    def config(self) -> ShardMap | None:
        """The latest shard map that this group has applied; None before the first."""
        return self.shards.config

    @property
    def config_num(self) -> int:
        return self.shards.config_num

    @property
    def shard_count(self) -> int:
        """The cluster's number of shards; 0 before the first configuration."""
        return self.shards.count

    @property
    def groups(self) -> dict[int, tuple[str, ...]]:
        """The latest known addresses of each group in the latest map, by gid."""
        return self.shards.groups

    def serves(self, shard: int) -> bool:
        return shard in self._serving

    @property
    def sweep_pending(self) -> bool:
        return self._sessions.sweep_pending or self.participants.sweep_pending

    @property
    def sweep_is_behind(self) -> bool:
        """Whether expired sessions are piling up. This is a hint for the leader, and not replicated."""
        return self._sessions.sweep_is_behind

    # ---- the runtime's interface

    def load(self, engine: StorageEngine | None) -> None:
        self.users.load(engine)
        self.shards.load(engine)
        self.imports.load(engine)
        self.exports.load(engine)
        self.last_leave.load(engine)
        self.restores.load(engine)
        self.participants.load(engine)
        self._sessions.clear(engine)
        row = None if engine is None else engine.get(CLUSTER_TIME_KEY)
        self._set_cluster_time(0 if row is None else unpack_u64(row))

    def set_cluster_version(self, cluster_version: int) -> None:
        super().set_cluster_version(cluster_version)
        self.shards.set_cluster_version(cluster_version)

    def apply(self, view: Overlay, entry: Entry, commands: Sequence[Command] | None = None) -> list[Result]:
        results = super().apply(view, entry, commands)
        self.shards.trails.record(view)
        self.exports.note_changes(view, entry.index)
        self.shards.history.pack_run()
        return results

    def header_reads(self, commands: Sequence[Command]) -> list[bytes]:
        return self.planner.header_rows(commands)

    def plan_reads(self, commands: Sequence[Command], timestamp_ms: int) -> ReadPlan:
        return self.planner.for_commands(commands, timestamp_ms)

    def frozen(self) -> KvMachine:
        """Return a machine that answers reads from a pin of the current rows. No transaction may be prepared."""
        copy = KvMachine(self.gid)
        copy.set_cluster_version(self.cluster_version)
        copy.shards.copy_served(self.shards)
        return copy

    def dead_ranges(self) -> list[tuple[bytes, bytes]]:
        return self.shards.dead_ranges()

    def is_repeated(self, engine: StorageEngine, command: Command) -> bool:
        """Whether a command is a retry of one that was applied. A leader must not refuse it, or its result is lost."""
        if isinstance(command, ShardWrite) and (shard := self._serving.get(command.shard)) is not None:
            return command.seq in self._sessions.find(engine, shard.session_prefix + command.client_id).replies
        if isinstance(command, TxnCommit) and (shard := self._serving.get(command.parts[0].shard)) is not None:
            return self.participants.outcome(engine, shard, command.txid) is not None
        return False

    def is_loading(self) -> bool:
        return self.restores.closed_for != 0 and not self.restores.step  # steps read the rows that they replace

    # ---- the steps of `SessionedMachine.apply`

    def _begin_entry(self, view: Overlay, entry: Entry) -> None:
        """Record the entry's index, and advance group time to its timestamp.

        Cluster time is a different clock: only `AdvanceClusterTime` and imported shards advance it.
        """
        self._index = entry.index
        self.collections.entry_work_bytes = 0
        self.shards.history.begin_entry(entry.index)
        self.shards.journals.begin_entry()
        if entry.timestamp_ms > self.shards.time_ms:
            self.shards.time_ms = entry.timestamp_ms
        if entry.kind == EntryKind.WRITE_BARRIER:
            self.participants.seal_votes(view, self._serving.values())

    def _answer(self, view: Overlay, command: Command) -> Result:
        if type(command) is WriteRun:
            return self._write_run(view, command)
        write = cast("ShardWrite | Set", command)
        shard = self._serving.get(write.shard)
        if shard is None:
            return self.placement.refusal(write.shard)
        shard.writes += 1
        if type(write) is Set:
            result = self.writes.execute_set(view, shard, write)
        else:
            once = cast(ShardWrite, write)
            session_key = shard.session_prefix + once.client_id
            horizon_ms = max(self._horizon_ms, shard.min_timestamp_ms)
            result = self._sessions.answer_once(view, session_key, horizon_ms, once, self._execute_write, shard)
            if type(write) is Operate:
                result = self.collection_writes.with_replies(view, shard, write, result)
        if self.shards.samples.active and isinstance(write, (KeyWrite, Set)):
            self.shards.samples.applied([write.key], [write.key] if result[CODE] in _CONFLICTS else [])
        return result

    def _write_run(self, view: Overlay, run: WriteRun) -> Result:
        """Return [0, the positions of the steps that have deleted a key], or the refusal of the first step with one."""
        steps, samples = run.steps, self.shards.samples
        for step in steps:
            shard = self._serving.get(step.shard)
            if shard is None:
                return self.placement.refusal(step.shard)
            refusal = self.writes.refuse_step(view, shard, step)
            if refusal is not None:
                samples.applied([], [step.key])
                return refusal
        deleted: list[int] = []
        for position, step in enumerate(steps):
            served = self._serving[step.shard]
            served.writes += 1
            if self.writes.execute_step(view, served, step):
                deleted.append(position)
        if samples.active:
            samples.applied([step.key for step in steps if step.action != CHECK], [])
        return [OK, deleted]

    def _flush(self, view: Overlay) -> None:
        self._sessions.flush(view)
        self.shards.flush(view)

    # ---- commands that involve several components

    def _advance_cluster_time(self, view: Overlay, command: AdvanceClusterTime) -> Result:
        """Drop the sessions, change lists, explicit locks and outcomes that have expired at the new time."""
        self._store_cluster_time(view, command.cluster_time_ms)
        prefixes = [self._serving[number].session_prefix for number in sorted(self._serving)]
        self._sessions.sweep(view, [(prefix, prefix_end(prefix)) for prefix in prefixes], self._horizon_ms)
        self.exports.on_cluster_time(view, self._cluster_time_ms)
        self.participants.on_cluster_time(view)
        return [OK, self._cluster_time_ms]

    def _store_cluster_time(self, view: Overlay, cluster_time_ms: int) -> None:
        if cluster_time_ms > self._cluster_time_ms:
            self._set_cluster_time(cluster_time_ms)
            view.put(CLUSTER_TIME_KEY, pack_u64(cluster_time_ms))

    def _set_cluster_time(self, cluster_time_ms: int) -> None:
        super()._set_cluster_time(cluster_time_ms)
        self.shards.cluster_time_ms = cluster_time_ms

    def _stop_serving(self, view: Overlay, command: StopServing) -> Result:
        return self.last_leave.stop_serving(view, command, len(self.exports.change_lists))

    def _close_for_restore(self, view: Overlay, command: RestoreClose) -> Result:
        return self.restores.close(view, command, len(self.exports.change_lists))

    def _install(self, view: Overlay, command: ImportInstall) -> Result:
        """Cluster time advances to the source's: a request that had expired there must not be executed here."""
        result = self.imports.install(view, command)
        if result[RETURNED]:
            self._store_cluster_time(view, command.cluster_time_ms)
            self.participants.arrived(view, self.shards.here[command.shard])
            self.shards.trails.arrived(view, self.shards.here[command.shard])
        return result

    def _export_list(self, view: Overlay, command: ExportList) -> Result:
        return self.exports.start_change_list(view, command, self._index, self._cluster_time_ms)
