"""The controllers' state machine: the numbered configurations of the shard map, and the commands that change it.

Every configuration is kept. A rejected change never creates one. Outside the configurations, the controllers also store
the user table, the node table, the coordinators' addresses and a `Directory` of each group's members.
Applying a command from the log must never raise, unless the command is from a newer release.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING, Final

import msgpack

from raftkv.machines.codec import CONTROLLER_COMMANDS
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.controller import (
    BeginChain,
    BeginLastLeave,
    BootstrapGroup,
    CancelLastLeave,
    ControlCommand,
    CorrectJoin,
    DeclareLost,
    EndChain,
    FinishLastLeave,
    ForceLeave,
    InitClosedCluster,
    InitCluster,
    Join,
    Leave,
    LeaveCommand,
    Move,
    RecordBackup,
    RecordCut,
    RegisterCoordinators,
    RestoreBegin,
    RestoreEnd,
    RestoreEndAt,
    RestoreMark,
    RestoreStep,
    SetGroupAddresses,
    UpdateNodeTable,
    UpdatePermits,
)
from raftkv.machines.controller.balance import rebalance
from raftkv.machines.controller.directory import LISTINGS_MAX, Directory, Mismatch
from raftkv.machines.controller.follower_book import FollowerBook
from raftkv.machines.controller.last_leave_book import LastLeaveBook
from raftkv.machines.controller.losses import LossBook
from raftkv.machines.controller.restore_book import RestoreBook
from raftkv.machines.controller.user_changes import UserChanges
from raftkv.machines.machine import SessionedMachine
from raftkv.machines.nodes.book import NodeBook
from raftkv.machines.results import (
    BAD_SHARD,
    BUSY,
    CODE,
    DRAIN_OVER,
    GROUP_EXISTS,
    LAST_GROUP,
    NO_SUCH_GROUP,
    OK,
    UNAVAILABLE,
    Result,
    bad_request,
)
from raftkv.machines.rows import (
    CLUSTER_KEY,
    CLUSTER_TIME_KEY,
    CONFIG_NUM_KEY,
    CONTROLLER_SHARD,
    COORDINATORS_KEY,
    KIND_SESSION,
    Incarnation,
    config_key,
    pack_u64,
    prefix_end,
    shard_prefix,
    unpack_u64,
)
from raftkv.machines.sessions import SESSION_CACHE_WEIGHT, SESSION_LIFETIME_MS
from raftkv.machines.shard_map import GROUPS_MAX, NO_GROUP, ShardMap
from raftkv.machines.users import UserTable
from raftkv.machines.versioned import on
from raftkv.protocol import errors
from raftkv.protocol.cluster_versions import DELETED_GROUPS_VERSION
from raftkv.protocol.limits import COORDINATORS_MAX
from raftkv.protocol.node_records import COORDINATOR, SHARDKV, Change, GroupId, GroupState, PermitChange
from raftkv.protocol.replies.losses import Loss, Losses
from raftkv.protocol.replies.restores import CLOSED, Restore
from raftkv.protocol.typed import unpack
from raftkv.protocol.users import Mode
from raftkv.raft.entry import Entry, EntryKind

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, StorageEngine


CONFIGS_CACHED_MAX: Final = 64
"""The size of the LRU cache of decoded configurations."""
RECENT_CONFIGS: Final = 17
"""`address_mismatches` covers the groups of this many configurations, like a client's search for a shard's holder."""

_SESSION_PREFIX: Final = shard_prefix(CONTROLLER_SHARD, Incarnation(0, 0)) + KIND_SESSION


class ShardMapMachine(SessionedMachine):
    """The controllers' state machine, which stores the shard map and applies changes to it."""

    def __init__(
        self, *, session_lifetime_ms: int = SESSION_LIFETIME_MS, cache_weight: int = SESSION_CACHE_WEIGHT
    ) -> None:
        super().__init__(CONTROLLER_COMMANDS, session_lifetime_ms, cache_weight)
        self._engine: StorageEngine | None = None
        self._system = dict(
            [
                on(InitCluster, self._init),
                on(InitClosedCluster, self._init_closed),
                on(UpdateNodeTable, self._update_node_table),
                on(UpdatePermits, self._update_permits),
            ]
        )
        self.nodes = NodeBook()
        self.users = UserTable()
        self._user_changes = UserChanges(self.users)
        self._restores = RestoreBook()
        self.follower = FollowerBook()
        self._others = dict(
            [
                on(BeginLastLeave, self._begin_last_leave),
                on(CancelLastLeave, self._cancel_last_leave),
                on(RegisterCoordinators, self._register),
                on(BootstrapGroup, self._bootstrap_group),
                on(SetGroupAddresses, self._set_group_addresses),
                on(DeclareLost, self._declare_lost),
                on(RestoreBegin, self._begin_restore),
                on(RestoreMark, self._restores.mark),
                on(RestoreEnd, self._end_restore),
                on(RestoreStep, self._restores.begin_step),
                on(RestoreEndAt, self._end_restore_at),
                on(RecordBackup, self._record_backup),
                on(BeginChain, self._begin_chain),
                on(EndChain, self._end_chain),
                on(RecordCut, self._record_cut),
                *self._user_changes.handlers,
            ]
        )
        """The handlers of the session commands that aren't in `_changes`."""
        self._changes = dict(
            [
                on(Join, self._join_if_allowed),
                on(CorrectJoin, self._correct_join),
                on(Leave, _leave),
                on(ForceLeave, self._force_leave),
                on(FinishLastLeave, self._finish_last_leave),
                on(Move, _move),
            ]
        )
        """Each takes the latest configuration, and returns the next one, or a result if it creates none."""
        self._last_leaves = LastLeaveBook()
        self._directory = Directory()
        self._losses = LossBook()
        self._reset()

    def _reset(self, engine: StorageEngine | None = None) -> None:
        self._latest: ShardMap | None = None
        self._recent: OrderedDict[int, ShardMap] = OrderedDict()
        self._cluster_id = b""
        self._coordinators: dict[int, tuple[str, ...]] = {}
        self.users.load(engine)
        self.nodes.load(engine)
        self._last_leaves.load(engine)
        self._directory.load(engine)
        self._losses.load(engine)
        self._restores.load(engine)
        self.follower.load(engine)
        self._sessions.clear(engine)
        self._set_cluster_time(0)

    def load(self, engine: StorageEngine) -> None:
        self._reset(engine)
        self._engine = engine
        row = engine.get(CLUSTER_TIME_KEY)
        self._set_cluster_time(0 if row is None else unpack_u64(row))
        row = engine.get(COORDINATORS_KEY)
        if row is not None:
            self._coordinators = {gid: tuple(addresses) for gid, addresses in msgpack.unpackb(row)}
        row = engine.get(CLUSTER_KEY)
        if row is not None:
            self._cluster_id, *_ = msgpack.unpackb(row)
            num = engine.get(CONFIG_NUM_KEY)
            assert num is not None, "the configuration number's row is missing"
            self._latest = self.config(unpack_u64(num))

    # ---- queries

    @property
    def cluster_id(self) -> bytes:
        """The cluster ID, 16 bytes; empty until the cluster is bootstrapped."""
        return self._cluster_id

    @property
    def latest(self) -> ShardMap | None:
        """The latest configuration; None until the cluster is bootstrapped."""
        return self._latest

    @property
    def present(self) -> ShardMap | None:
        """The latest configuration, with its groups' current addresses instead of those they joined with."""
        return None if self._latest is None else self._directory.with_current_addresses(self._latest)

    @property
    def moved_away(self) -> dict[int, tuple[str, ...]]:
        """The current addresses of groups that have left, if they have changed since the groups joined, by gid."""
        return {} if self._latest is None else self._directory.moved_away(self._latest)

    @property
    def addresses_version(self) -> tuple[int, int]:
        """Changes whenever `address_mismatches` may have changed."""
        return self.config_num, self._directory.changes

    def address_mismatches(self) -> list[Mismatch]:
        """Groups that have left recently are included, because they may still hold shards."""
        groups: dict[int, tuple[str, ...]] = {}
        for num in range(max(0, self.config_num - RECENT_CONFIGS), self.config_num):
            groups.update(self.config(num + 1).groups)
        found = [self._directory.mismatch(gid, addresses) for gid, addresses in groups.items()]
        return [each for each in found if each is not None and self.nodes.join_problem(each.gid, each.own) is None]

    @property
    def config_num(self) -> int:
        return 0 if self._latest is None else self._latest.num

    @property
    def last_ended_leave(self) -> int:
        """The highest number of a last leave that has ended. Shards closed for it, or an earlier one, may reopen."""
        return self._last_leaves.last_ended

    @property
    def coordinators(self) -> dict[int, tuple[str, ...]]:
        """The addresses of each coordinator group, by gid, ascending."""
        return self._coordinators

    @property
    def known_groups(self) -> list[tuple[str, int]]:
        """The role and gid of every group that has bootstrapped, or that is in the latest configuration."""
        joined = [] if self._latest is None else [(SHARDKV, gid) for gid in self._latest.groups]
        return [*self._directory.groups, *joined]

    def losses(self, config_num: int) -> Losses:
        """Return the losses that a group needs to apply this configuration."""
        return self._losses.as_of(config_num)

    @property
    def restore(self) -> Restore:
        return self._restores.latest

    @property
    def backup_age_ms(self) -> int | None:
        """The age of the last complete backup, in cluster time; None if there is none."""
        backed_up_ms = self._restores.backed_up_ms
        return self._cluster_time_ms - backed_up_ms if backed_up_ms else None

    def cluster_time_at(self, timestamp_ms: int) -> int:
        """Convert an entry's timestamp to cluster time. The two differ after a restore."""
        return timestamp_ms + self._restores.ahead_ms

    @property
    def wants_ticks(self) -> bool:
        """Whether cluster time must advance without commands, to expire sessions or a last leave."""
        return self.sweep_pending or self._last_leaves.any_is_active

    def lists_group(self, gid: int) -> bool:
        """Whether a shardkv group is known without reading earlier configurations, which may name further ones."""
        is_joined = self._latest is not None and gid in self._latest.groups
        return is_joined or self._directory.knows(SHARDKV, gid) or gid in self._losses.groups

    def config(self, num: int) -> ShardMap:
        """Return configuration `num`, or the latest one if `num` is -1.

        Raise NoSuchConfig if it doesn't exist, or Unavailable until the cluster is bootstrapped.
        """
        if num == -1 and self._latest is not None:
            return self._latest
        known = self._recent.get(num)
        if known is None:
            encoded = None if self._engine is None or num < 0 else self._engine.get(config_key(num))
            if encoded is None and not self._cluster_id:
                raise errors.Unavailable(_NOT_BOOTSTRAPPED)
            if encoded is None:
                raise errors.NoSuchConfig(num)
            known = ShardMap.decode(encoded)
            self._cache_config(known)
        self._recent.move_to_end(num)
        return known

    # ---- applying

    def _begin_entry(self, view: Overlay, entry: Entry) -> None:
        """Advance cluster time by the timestamp of any kind of entry. A tick also drops expired sessions."""
        self._store_cluster_time(view, self.cluster_time_at(entry.timestamp_ms))
        if entry.kind == EntryKind.TICK:
            self._sessions.sweep(view, [(_SESSION_PREFIX, prefix_end(_SESSION_PREFIX))], self._horizon_ms)

    def _store_cluster_time(self, view: Overlay, cluster_time_ms: int) -> None:
        if cluster_time_ms > self._cluster_time_ms:
            self._set_cluster_time(cluster_time_ms)
            view.put(CLUSTER_TIME_KEY, pack_u64(cluster_time_ms))
            self._last_leaves.end_if_timed_out(view, cluster_time_ms)

    def _flush(self, view: Overlay) -> None:
        self._sessions.flush(view)

    def _init(self, view: Overlay, command: InitCluster) -> Result:
        if not self._cluster_id:
            self._cluster_id = command.cluster_id
            view.put(CLUSTER_KEY, msgpack.packb([self._cluster_id, command.shards]))
            self._save_config(view, ShardMap.initial(command.shards))
        return [OK, self.config_num]

    def _init_closed(self, view: Overlay, command: InitClosedCluster) -> Result:
        if not self._cluster_id:
            self._user_changes.set_mode(view, Mode.ON)
        return self._init(view, command)

    def _answer(self, view: Overlay, command: Command) -> Result:
        assert isinstance(command, ControlCommand)
        session_key = _SESSION_PREFIX + command.client_id
        horizon_ms = max(self._horizon_ms, 0)
        return self._sessions.answer_once(view, session_key, horizon_ms, command, self._execute, None)

    def _execute(self, view: Overlay, where: None, command: ControlCommand) -> Result:
        change = self._changes.get(type(command))
        if self.restore.is_on and (change is not None or isinstance(command, (BeginLastLeave, DeclareLost))):
            return bad_request(f"{CLOSED}; wait for the restore, or run `raftkv-ctl Restore --cancel`")
        if change is None:
            return self._others[type(command)](view, command)
        if self._latest is None:
            return [UNAVAILABLE, _NOT_BOOTSTRAPPED]
        outcome = change(self._latest, command)
        if not isinstance(outcome, ShardMap):
            return outcome
        self._save_config(view, outcome)
        return [OK, outcome.num]

    def _join_if_allowed(self, latest: ShardMap, join: Join) -> Result | ShardMap:
        for gid, addresses in join.groups if self.nodes.table.revision else []:
            problem = self.nodes.join_problem(gid, addresses)
            if problem is not None:
                return bad_request(problem)
        return _join(latest, join)

    def _correct_join(self, latest: ShardMap, command: CorrectJoin) -> Result | ShardMap:
        if latest.num != command.config_num:
            return bad_request("the shard map changed while the addresses were checked; try again")
        groups, reached = dict(latest.groups), dict(command.reached)
        for gid, addresses in command.groups:
            if gid not in groups:
                return [NO_SUCH_GROUP, gid]
            if not self._directory.may_correct(gid, groups[gid], addresses, reached.get(gid)):
                return [GROUP_EXISTS, gid]
            groups[gid] = tuple(addresses)
        return ShardMap(latest.num + 1, latest.owners, groups)

    def _update_node_table(self, view: Overlay, command: UpdateNodeTable) -> Result:
        """Apply a decision of the reconciler, which may also make groups join or leave the shard map."""
        latest, decoded = self._latest, unpack(Change, command.change)
        if latest is None or not self.is_current(command.revision, command.config_num):
            return [BUSY, "the node table or the shard map has changed"]
        groups = dict(latest.groups)
        for group, state in decoded.groups:
            if group.role == COORDINATOR and state is GroupState.ENDED and group.gid in self._coordinators:
                return [BUSY, "the coordinators have registered"]
            if group.role == SHARDKV and state is GroupState.ACTIVE:
                groups.setdefault(group.gid, self.nodes.table.addresses_of(group))
            elif group.role == SHARDKV and state is GroupState.LEAVING:
                groups.pop(group.gid, None)
        changes_map = groups.keys() != latest.groups.keys()
        if changes_map and (self.restore.is_on or not 0 < len(groups) <= GROUPS_MAX):
            return [BUSY, "the shard map can't be changed now"]
        self.nodes.write(view, decoded, self._cluster_time_ms)
        for group in decoded.dropped_groups if self.cluster_version >= DELETED_GROUPS_VERSION else ():
            self._directory.unpublish(view, group.role, group.gid)
        if changes_map:
            self._save_config(view, _rebalanced(latest, groups))
        return [OK, self.nodes.table.revision]

    def _update_permits(self, view: Overlay, command: UpdatePermits) -> Result:
        if not self.is_current(command.revision, self.config_num):
            return [BUSY, "the node table has changed"]
        self.nodes.write_permits(view, unpack(PermitChange, command.change), self._cluster_time_ms)
        return [OK, self.nodes.table.revision]

    def is_current(self, revision: int, config_num: int) -> bool:
        return (revision, config_num) == (self.nodes.table.revision, self.config_num)

    def _begin_last_leave(self, view: Overlay, command: BeginLastLeave) -> Result:
        """Return [0, the number of the last leave]. It is refused unless all groups of the latest map are to leave."""
        latest = self._latest
        if latest is None:
            return [UNAVAILABLE, _NOT_BOOTSTRAPPED]
        outcome = _leave(latest, command)
        if isinstance(outcome, ShardMap) or latest.num != command.config_num:
            return [DRAIN_OVER]
        if outcome[CODE] != LAST_GROUP:
            return outcome
        return [OK, self._last_leaves.begin(view, tuple(sorted(command.gids)), self._cluster_time_ms)]

    def _cancel_last_leave(self, view: Overlay, command: CancelLastLeave) -> Result:
        self._last_leaves.end(view, command.leave_num)
        return [OK, command.leave_num]

    def _begin_restore(self, view: Overlay, command: RestoreBegin) -> Result:
        if self._latest is None or not self._latest.groups:
            return bad_request("the cluster has no groups to restore into; add them with Join first")
        return self._restores.begin(view, command.backup_id, command.floor_ms, self._cluster_time_ms)

    def _end_restore(self, view: Overlay, command: RestoreEnd) -> Result:
        return self._end(view, command.restore, command.is_complete, 0)

    def _end_restore_at(self, view: Overlay, command: RestoreEndAt) -> Result:
        return self._end(view, command.restore, True, command.step)

    def _end(self, view: Overlay, restore: int, is_complete: bool, step: int) -> Result:
        timestamp_ms = self._cluster_time_ms - self._restores.ahead_ms
        result = self._restores.end(view, restore, is_complete, step, self._cluster_time_ms)
        self._store_cluster_time(view, self.cluster_time_at(timestamp_ms))
        return result

    def _record_backup(self, view: Overlay, command: RecordBackup) -> Result:
        return self._restores.backed_up(view, min(command.cluster_time_ms, self._cluster_time_ms))

    def _begin_chain(self, view: Overlay, command: BeginChain) -> Result:
        return self.follower.begin(view, command, self._cluster_time_ms)

    def _end_chain(self, view: Overlay, command: EndChain) -> Result:
        return self.follower.end(view, command, self._cluster_time_ms)

    def _record_cut(self, view: Overlay, command: RecordCut) -> Result:
        return self.follower.record(view, command, self._cluster_time_ms)

    def _register(self, view: Overlay, command: RegisterCoordinators) -> Result:
        """Once the group has sent `SetGroupAddresses`, this command can only come from an earlier leader."""
        gid = command.gid
        refusal = self._refuse_group("coordinator", gid)
        if refusal is not None:
            return refusal
        if not self._directory.is_located("coordinator", gid):
            self._save_coordinators(view, gid, tuple(command.addresses))
        return [OK, gid]

    def _save_coordinators(self, view: Overlay, gid: int, addresses: tuple[str, ...]) -> None:
        if self._coordinators.get(gid) != addresses:
            self._coordinators = dict(sorted({**self._coordinators, gid: addresses}.items()))
            view.put(COORDINATORS_KEY, msgpack.packb(list(self._coordinators.items())))

    def _refuse_group(self, role: str, gid: int) -> Result | None:
        """Refuse a new group that would exceed a limit, and a coordinator group that has ended."""
        if role == COORDINATOR and self.nodes.state_of(role, gid) is GroupState.ENDED:
            return bad_request(f"coordinator group {gid} has ended")
        if role == "coordinator" and gid not in self._coordinators and len(self._coordinators) >= COORDINATORS_MAX:
            return bad_request(f"the cluster can't have more than {COORDINATORS_MAX} coordinator groups")
        if self._directory.is_full(role, gid):
            return bad_request(f"the cluster can't have more than {LISTINGS_MAX} groups, including former ones")
        return None

    def _bootstrap_group(self, view: Overlay, command: BootstrapGroup) -> Result:
        role, gid = command.role, command.gid
        refusal = self._refuse_group(role, gid)
        if refusal is not None:
            return refusal
        return [OK, gid] if self._directory.bootstrap(view, role, gid, tuple(command.stores)) else [GROUP_EXISTS, gid]

    def _set_group_addresses(self, view: Overlay, command: SetGroupAddresses) -> Result:
        """The command is ignored if a later membership of the group is known."""
        role, gid, members = command.role, command.gid, tuple(command.members)
        refusal = self._refuse_group(role, gid)
        if refusal is not None:
            return refusal
        configured = None if self._latest is None or role != "shardkv" else self._latest.groups.get(gid)
        if self._directory.locate(view, role, gid, command.index, members, configured) and role == "coordinator":
            self._save_coordinators(view, gid, tuple(address for _, address in members))
        return [OK, gid]

    def _declare_lost(self, view: Overlay, command: DeclareLost) -> Result:
        """Return [0, number of the latest configuration].

        For shard groups, the next configuration records the loss and reassigns their shards. Coordinator groups are not
        part of a configuration.
        """
        role, gids, shards, kept = command.role, command.gids, command.shards, command.kept
        latest = self._latest
        if latest is None:
            return [UNAVAILABLE, _NOT_BOOTSTRAPPED]
        if len({*self._losses.groups, *gids}) > GROUPS_MAX:
            return bad_request(f"at most {GROUPS_MAX} groups can be declared lost in a cluster's lifetime")
        unknown = next((gid for gid in gids if not self._ever_existed(role, gid)), None)
        if unknown is not None:
            return [NO_SUCH_GROUP, unknown]
        cluster_time_ms = max(1, self._cluster_time_ms)
        if role == "coordinator":
            self._losses.record_coordinators(view, gids, cluster_time_ms)
            self._coordinators = {gid: at for gid, at in self._coordinators.items() if gid not in gids}
            view.put(COORDINATORS_KEY, msgpack.packb(list(self._coordinators.items())))
            self._allow_bootstrap(view, role, gids)
            self.nodes.declare_lost(view, [GroupId(role, gid) for gid in gids], self._cluster_time_ms)
            return [OK, latest.num]
        if latest.num != command.config_num:
            return bad_request("the shard map changed after the lost shards were determined; try again")
        groups = {gid: addresses for gid, addresses in latest.groups.items() if gid not in gids}
        if latest.groups and not groups:
            return [LAST_GROUP, gids[-1]]
        for shard in (*shards, *(shard for shard, _ in kept)):
            if shard >= latest.shards:
                return [BAD_SHARD, shard, latest.shards]
        config = ShardMap(latest.num + 1, latest.owners, groups)
        if len(groups) < len(latest.groups):
            config = _rebalanced(latest, groups)
        self._losses.record(view, config.num, Loss(cluster_time_ms, gids, shards, kept))
        self.nodes.declare_lost(view, [GroupId(role, gid) for gid in gids], self._cluster_time_ms)
        self._save_config(view, config)
        self._allow_bootstrap(view, role, gids)
        return [OK, config.num]

    def _allow_bootstrap(self, view: Overlay, role: str, gids: list[int]) -> None:
        for gid in gids:
            self._directory.forget(view, role, gid)

    def _ever_existed(self, role: str, gid: int) -> bool:
        """Whether the group exists, or once did."""
        if self._directory.knows(role, gid):
            return True
        if role == "coordinator":
            return gid in self._coordinators or gid in self._losses.coordinators
        return any(gid in self.config(num).groups for num in range(self.config_num, 0, -1))

    def _finish_last_leave(self, latest: ShardMap, command: FinishLastLeave) -> Result | ShardMap:
        return self._force_leave(latest, command) if self._last_leaves.is_active(command.leave_num) else [DRAIN_OVER]

    def _force_leave(self, latest: ShardMap, command: LeaveCommand) -> Result | ShardMap:
        """If no group remains, the shards have no owner, and their data is discarded."""
        outcome = _leave(latest, command)
        if isinstance(outcome, ShardMap) or outcome[CODE] != LAST_GROUP:
            return outcome
        return ShardMap(latest.num + 1, (NO_GROUP,) * latest.shards, {}, max(1, self._cluster_time_ms))

    def _save_config(self, view: Overlay, config: ShardMap) -> None:
        self._last_leaves.end(view)
        if config.given_up_ms:
            gids = self._directory.allow_bootstrap(view)
            if gids:
                self._losses.record(view, config.num, Loss(config.given_up_ms, gids, [], []))
        for gid, addresses in config.groups.items():
            if self._latest is not None and addresses != self._latest.groups.get(gid):
                self._directory.joined(view, gid, addresses)
        view.put(config_key(config.num), config.encode())
        view.put(CONFIG_NUM_KEY, pack_u64(config.num))
        self._latest = config
        self._cache_config(config)
        self.nodes.follow_map(view, config, self._cluster_time_ms)

    def _cache_config(self, config: ShardMap) -> None:
        self._recent[config.num] = config
        while len(self._recent) > CONFIGS_CACHED_MAX:
            self._recent.popitem(last=False)


_NOT_BOOTSTRAPPED: Final = "the cluster is not bootstrapped yet; wait until a majority of the controllers is running"


def _join(latest: ShardMap, join: Join) -> Result | ShardMap:
    known = dict(latest.groups)
    for gid, addresses in join.groups:
        if gid in known:
            return [GROUP_EXISTS, gid]
        known[gid] = tuple(addresses)
    if len(known) > GROUPS_MAX:
        return bad_request(f"the cluster can't have more than {GROUPS_MAX} groups")
    return _rebalanced(latest, known)


def _leave(latest: ShardMap, leave: LeaveCommand) -> Result | ShardMap:
    gids, groups = leave.gids, dict(latest.groups)
    for gid in gids:
        if groups.pop(gid, None) is None:
            return [NO_SUCH_GROUP, gid]
    if not groups:
        return [LAST_GROUP, gids[-1]]
    return _rebalanced(latest, groups)


def _move(latest: ShardMap, move: Move) -> Result | ShardMap:
    moved_shard, gid = move.moved_shard, move.gid
    if not 0 <= moved_shard < latest.shards:
        return [BAD_SHARD, moved_shard, latest.shards]
    if gid not in latest.groups:
        return [NO_SUCH_GROUP, gid]
    if latest.owners[moved_shard] == gid:
        return [OK, latest.num]
    owners = (*latest.owners[:moved_shard], gid, *latest.owners[moved_shard + 1 :])
    return ShardMap(latest.num + 1, owners, latest.groups)


def _rebalanced(latest: ShardMap, groups: dict[int, tuple[str, ...]]) -> ShardMap:
    ascending = {gid: groups[gid] for gid in sorted(groups)}
    return ShardMap(latest.num + 1, rebalance(latest.owners, ascending), ascending)
