"""The state machine of a shard group: connects its components and dispatches commands to them.

A command's effect is determined when it is applied, including whether the group serves the shard. A command that was
logged just before the shard was frozen may therefore still be rejected. This module must depend only on the rows and
the log.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from raftkv.machines import commands as op
from raftkv.machines.commands import APPEND as APPEND
from raftkv.machines.commands import APPEND_IF as APPEND_IF
from raftkv.machines.commands import CAS as CAS
from raftkv.machines.commands import CONFIG as CONFIG
from raftkv.machines.commands import CONFIG_LOST as CONFIG_LOST
from raftkv.machines.commands import DELETE as DELETE
from raftkv.machines.commands import EXPIRE_IF as EXPIRE_IF
from raftkv.machines.commands import MAP_TIME as MAP_TIME
from raftkv.machines.commands import PUT as PUT
from raftkv.machines.commands import PUT_EXPIRING as PUT_EXPIRING
from raftkv.machines.commands import SET as SET
from raftkv.machines.group.collection_rows import CollectionRows
from raftkv.machines.group.collection_writes import CollectionWrites
from raftkv.machines.group.configs import Configs
from raftkv.machines.group.drains import Drain
from raftkv.machines.group.exports import Exports
from raftkv.machines.group.header_reads import rows_of_commands
from raftkv.machines.group.imports import Counters, Imports, Rows
from raftkv.machines.group.keyspace import Keyspace
from raftkv.machines.group.kv_reads import Reads
from raftkv.machines.group.kv_writes import Writes
from raftkv.machines.group.participants import Participants
from raftkv.machines.group.placement import Placement
from raftkv.machines.group.range_reads import RangeReads
from raftkv.machines.group.receipts import Receipts
from raftkv.machines.group.restores import Refill
from raftkv.machines.group.shards import Shards
from raftkv.machines.group.watch_reads import WatchReads
from raftkv.machines.header import CLIENT_ID, KEY, NUMBER, SHARD
from raftkv.machines.machine import Command, SessionedMachine
from raftkv.machines.results import CAS_MISMATCH, CODE, LOCKED, OK, RETURNED, VERSION_MISMATCH, Result
from raftkv.machines.rows import MAP_TIME_KEY, pack_u64, prefix_end, unpack_u64
from raftkv.machines.sessions import SESSION_CACHE_WEIGHT, SESSION_LIFETIME_MS
from raftkv.machines.shapes import refuse_shape
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.users import UserTable
from raftkv.protocol.limits import GID_MAX
from raftkv.raft.entry import Entry, EntryKind

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, StorageEngine

_CONFLICTS: Final = (LOCKED, VERSION_MISMATCH, CAS_MISMATCH)


class KvMachine(SessionedMachine):
    """The state machine of group `gid`. Daemons query its components directly; only `apply` and `load` change them.

    - `shards`: the configuration, and the shards that are here. `placement`: where the others are.
    - `keyspace`: the value rows. `reads`, `range_reads`, `writes` and `watch_reads`: clients' requests on them.
    - `collections`: the pages of collections. `receipts`: the elements that blocking pops have taken.
    - `participants`: transactions and their locks.
    - `imports` and `exports`: the two sides of a migration.
    - `drain` and `refill`: close the shards before the last group leaves, and for a restore.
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
        super().__init__(op.GROUP_COMMANDS, session_lifetime_ms, cache_weight)
        self.gid = gid
        self.users = UserTable()
        self.shards = shards = Shards(gid)
        self.keyspace = Keyspace(shards)
        self.collections = CollectionRows(shards, self.keyspace)
        self.receipts = Receipts(shards, self.keyspace, self.collections)
        self.collection_writes = CollectionWrites(self.keyspace, self.collections, self.receipts)
        self.imports = Imports(shards)
        self.exports = Exports(shards, self.keyspace)
        self.drain = Drain(shards)
        self.refill = Refill(shards, self.keyspace)
        self.placement = Placement(shards, self.imports, self.exports, self.drain, self.refill)
        self.participants = Participants(shards, self.keyspace, self.placement, self.collection_writes)
        self.reads = Reads(shards, self.placement, self.keyspace, self.collections)
        self.range_reads = RangeReads(shards, self.placement, self.keyspace)
        self.writes = Writes(shards, self.keyspace, self.exports, self.collection_writes)
        self.watch_reads = WatchReads(shards, self.keyspace)
        configs = Configs(shards, self.imports, self.exports, self.drain, self.refill, self.participants)
        self._serving = shards.serving
        self._index = 0
        self._system = {
            op.CONFIG: configs.apply,
            op.CONFIG_LOST: configs.apply_with_loss,
            op.MAP_TIME: self._take_map_time,
            op.STOP_SERVING: self._stop_serving,
            op.SERVE_AGAIN: self.drain.lift,
            op.RESTORE_CLOSE: self._close_for_restore,
            op.RESTORE_FILL: self.refill.fill,
            op.RESTORE_PIECES: self.refill.fill_pieces,
            op.RESTORE_OPEN: self.refill.open,
            op.PURGE: self.keyspace.purge,
            op.REAP: self.collections.reap,
            op.LOCATED: shards.located,
            op.USERS: self.users.take,
            op.IMPORT_START: self.imports.start,
            op.IMPORT_CHUNK: self.imports.chunk,
            op.IMPORT_ASK: self.imports.request_handoff,
            op.IMPORT_INSTALL: self._install,
            op.IMPORT_DROP: self.imports.drop,
            op.IMPORT_RELEASED: self.imports.released,
            op.EXPORT_LIST: self._export_list,
            op.EXPORT_ASK: self.exports.freeze,
            op.EXPORT_RELEASE: self.exports.release,
            **self.participants.handlers,
        }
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
        self.drain.load(engine)
        self.refill.load(engine)
        self.participants.load(engine)
        self._sessions.clear(engine)
        row = None if engine is None else engine.get(MAP_TIME_KEY)
        self._set_map_time(0 if row is None else unpack_u64(row))

    def set_level(self, level: int) -> None:
        super().set_level(level)
        self.shards.set_level(level)

    def apply(self, view: Overlay, entry: Entry, commands: Sequence[Command] | None = None) -> list[Result]:
        results = super().apply(view, entry, commands)
        self.exports.note_changes(view, entry.index)
        self.shards.history.pack_run()
        return results

    def header_reads(self, commands: Sequence[Command]) -> list[bytes]:
        return rows_of_commands(self.shards, commands)

    def frozen(self) -> KvMachine:
        """Return a machine that answers reads from a pin of the present rows. No transaction may be prepared."""
        copy = KvMachine(self.gid)
        copy.set_level(self.level)
        copy.shards.copy_served(self.shards)
        return copy

    def dead_ranges(self) -> list[tuple[bytes, bytes]]:
        return self.shards.dead_ranges()

    def is_loading(self) -> bool:
        return self.refill.closed_for != 0

    # ---- the steps of `SessionedMachine.apply`

    def _begin_entry(self, view: Overlay, entry: Entry) -> None:
        """Keep the entry's index, and advance the group's replicated time to its stamp.

        Cluster time is a different clock: only MAP_TIME commands and imported shards advance it.
        """
        self._index = entry.index
        self.collections.entry_work_bytes = 0
        self.shards.history.begin_entry(entry.index)
        if entry.stamp_ms > self.shards.time_ms:
            self.shards.time_ms = entry.stamp_ms
        if entry.kind == EntryKind.HALT:
            self.participants.seal_votes(view, self._serving.values())

    def _refuse_shape(self, command: Command) -> Result | None:
        return refuse_shape(command, len(self.shards.owners), self.level)

    def _answer(self, view: Overlay, command: Command) -> Result:
        shard = self._serving.get(command[SHARD])
        if shard is None:
            return self.placement.refusal(command[SHARD])
        shard.writes += 1
        if command[NUMBER] == SET:
            _, _, key, value, ttl_ms, expires_ms = command
            result = self.writes.execute_set(view, shard, key, value, ttl_ms, expires_ms)
        else:
            key, session_key = command[KEY], shard.session_prefix + command[CLIENT_ID]
            horizon_ms = max(self._horizon_ms, shard.min_timestamp_ms)
            result = self._sessions.answer_once(view, session_key, horizon_ms, command, self.writes.execute, shard)
            if command[NUMBER] == op.OPERATE:
                result = self.collection_writes.with_replies(view, shard, command, result)
        if self.shards.samples.active and command[NUMBER] not in (op.CLEAR, op.DELETE_SLICE):
            self.shards.samples.applied([key], [key] if result[CODE] in _CONFLICTS else [])
        return result

    def _flush(self, view: Overlay) -> None:
        self._sessions.flush(view)
        self.shards.flush(view)

    # ---- commands that involve several components

    def _take_map_time(self, view: Overlay, map_time_ms: int) -> Result:
        """Advance cluster time, and drop the sessions, change lists, explicit locks and outcomes that are too old."""
        self._advance_map_time(view, map_time_ms)
        prefixes = [self._serving[number].session_prefix for number in sorted(self._serving)]
        self._sessions.sweep(view, [(prefix, prefix_end(prefix)) for prefix in prefixes], self._horizon_ms)
        self.exports.on_cluster_time(view, self._map_time_ms)
        self.participants.on_cluster_time(view)
        return [OK, self._map_time_ms]

    def _advance_map_time(self, view: Overlay, map_time_ms: int) -> None:
        if map_time_ms > self._map_time_ms:
            self._set_map_time(map_time_ms)
            view.put(MAP_TIME_KEY, pack_u64(map_time_ms))

    def _set_map_time(self, map_time_ms: int) -> None:
        super()._set_map_time(map_time_ms)
        self.shards.map_time_ms = map_time_ms

    def _stop_serving(self, view: Overlay, drain: int, config_num: int) -> Result:
        return self.drain.begin(view, drain, config_num, len(self.exports.change_lists))

    def _close_for_restore(self, view: Overlay, restore: int, config_num: int, floor_ms: int) -> Result:
        return self.refill.close(view, restore, config_num, floor_ms, len(self.exports.change_lists))

    def _install(
        self,
        view: Overlay,
        number: int,
        config_num: int,
        attempt: int,
        list_id: int,
        chunk: int,
        rows: Rows,
        revision: int,
        last_delete_revision: int,
        stamp_floor_ms: int,
        map_time_ms: int,
        clock_ms: int = 0,
    ) -> Result:
        """Store the last rows of a shard that was imported, and serve it from here on.

        Cluster time advances to `map_time_ms`, the source's: a request that had expired there must not be executed
        here. Entries of release 0.1.0 may lack `clock_ms`.
        """
        counters = Counters(revision, last_delete_revision, stamp_floor_ms, clock_ms)
        result = self.imports.install(view, number, config_num, attempt, list_id, chunk, rows, counters)
        if result[RETURNED]:
            self._advance_map_time(view, map_time_ms)
            self.participants.arrived(view, self.shards.here[number])
        return result

    def _export_list(self, view: Overlay, number: int, to_gid: int, config_num: int, attempt: int) -> Result:
        return self.exports.start_change_list(view, number, to_gid, config_num, attempt, self._index, self._map_time_ms)
