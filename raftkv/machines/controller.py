"""The controllers' state machine: the numbered configurations of the shard map, and the commands that change it.

Every configuration is kept. A rejected change never creates one. Outside the configurations, the controllers also store
the user table, the node table, the coordinators' addresses and a `Directory` of each group's members.
Applying a command from the log must never raise, unless the command is from a newer release.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import msgpack

from raftkv.machines.commands import (
    BACKED_UP,
    CONTROLLER_COMMANDS,
    INIT_CLOSED,
    PLACE,
    RESTORE_BEGIN,
    RESTORE_END,
    RESTORE_MARK,
)
from raftkv.machines.commands import DRAIN as DRAIN
from raftkv.machines.commands import FOUND as FOUND
from raftkv.machines.commands import GIVE_UP as GIVE_UP
from raftkv.machines.commands import INIT as INIT
from raftkv.machines.commands import JOIN as JOIN
from raftkv.machines.commands import LEAVE as LEAVE
from raftkv.machines.commands import LEAVE_DRAINED as LEAVE_DRAINED
from raftkv.machines.commands import LIFT as LIFT
from raftkv.machines.commands import LOCATE as LOCATE
from raftkv.machines.commands import LOSE as LOSE
from raftkv.machines.commands import MOVE as MOVE
from raftkv.machines.commands import REGISTER as REGISTER
from raftkv.machines.control.balance import rebalance
from raftkv.machines.control.directory import LISTINGS_MAX, Directory
from raftkv.machines.control.drain_book import DrainBook
from raftkv.machines.control.losses import LossBook
from raftkv.machines.control.restore_book import RestoreBook
from raftkv.machines.control.user_changes import USER_OPS, UserChanges, refuse_user_fields
from raftkv.machines.header import CLIENT_ID, NUMBER, SHARD, header_problem
from raftkv.machines.machine import Command, SessionedMachine
from raftkv.machines.nodes.book import NodeBook
from raftkv.machines.restore_commands import BACKUP_OPS, refuse_backup_fields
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
    CONFIG_NUM_KEY,
    CONTROLLER_SHARD,
    COORDINATORS_KEY,
    KIND_SESSION,
    MAP_TIME_KEY,
    Incarnation,
    config_key,
    pack_u64,
    prefix_end,
    shard_prefix,
    unpack_u64,
)
from raftkv.machines.sessions import SESSION_CACHE_WEIGHT, SESSION_LIFETIME_MS
from raftkv.machines.shard_map import NO_GROUP, ShardMap
from raftkv.machines.users import UserTable
from raftkv.protocol import errors
from raftkv.protocol.levels import DELETED_GROUPS_LEVEL
from raftkv.protocol.limits import GID_MAX, ID_BYTES, NUMBER_MAX, SHARDS_MAX
from raftkv.protocol.losses import Loss, Losses, loss_problem
from raftkv.protocol.node_records import COORDINATOR, SHARDKV, Change, GroupId, GroupState
from raftkv.protocol.restores import CLOSED, Restore
from raftkv.protocol.typed import unpack
from raftkv.protocol.users import Mode
from raftkv.raft.entry import Entry, EntryKind

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, StorageEngine


COMMAND_SHARD: Final = -1
"""What the header's `shard` field holds in commands to the controllers, which belong to no shard."""
GROUPS_MAX: Final = 1024
"""The most groups in one map. This limit, `ADDRESSES_MAX` and `ADDRESS_CHARACTERS_MAX` keep an encoded map far smaller
than the largest message."""
ADDRESSES_MAX: Final = 16
"""The most replicas of one group."""
COORDINATORS_MAX: Final = 16
"""The most groups of coordinators. There is a limit because every reply to a CONFIG request names them all."""
ADDRESS_CHARACTERS_MAX: Final = 255
CONFIGS_CACHED_MAX: Final = 64
"""How many decoded configurations are kept in memory: those that were asked for last."""

_ITEMS: Final = {op: spec.items for op, spec in CONTROLLER_COMMANDS.items()}
_ADDRESS: Final = re.compile(r"(?:\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+):([0-9]{1,5})", re.ASCII)
_SESSION_PREFIX: Final = shard_prefix(CONTROLLER_SHARD, Incarnation(0, 0)) + KIND_SESSION


class ShardMapMachine(SessionedMachine):
    """The state machine of the controllers: keeps the shard map, and changes it as the commands in the log ask."""

    def __init__(
        self, *, session_lifetime_ms: int = SESSION_LIFETIME_MS, cache_weight: int = SESSION_CACHE_WEIGHT
    ) -> None:
        super().__init__(CONTROLLER_COMMANDS, session_lifetime_ms, cache_weight)
        self._engine: StorageEngine | None = None
        self._system = {INIT: self._found, INIT_CLOSED: self._found_closed, PLACE: self._place}
        self.nodes = NodeBook()
        self.users = UserTable()
        self._user_changes = UserChanges(self.users)
        self._restores = RestoreBook()
        self._others: dict[int, Callable[..., Result]] = {
            DRAIN: self._drain,
            LIFT: self._lift,
            REGISTER: self._register,
            FOUND: self._found_group,
            LOCATE: self._locate,
            LOSE: self._lose,
            RESTORE_BEGIN: self._begin_restore,
            RESTORE_MARK: self._restores.mark,
            RESTORE_END: self._end_restore,
            BACKED_UP: self._backed_up,
            **self._user_changes.handlers,
        }
        """The handlers of the commands that change more or less than the shard map, by the command's number. They get
        the view, for what they change, and the fields behind the header."""
        self._changes: dict[int, Callable[..., Result | ShardMap]] = {
            JOIN: self._join_unless_ended,
            LEAVE: _leave,
            GIVE_UP: self._give_up,
            LEAVE_DRAINED: self._leave_drained,
            MOVE: _move,
        }
        """The functions that make the next configuration, by the command's number. Each gets the latest configuration
        and the fields behind the header. If there is nothing to change, or the change is refused, it returns the
        command's result instead."""
        self._drains = DrainBook()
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
        self._drains.load(engine)
        self._directory.load(engine)
        self._losses.load(engine)
        self._restores.load(engine)
        self._sessions.clear(engine)
        self._set_map_time(0)

    def load(self, engine: StorageEngine) -> None:
        self._reset(engine)
        self._engine = engine
        row = engine.get(MAP_TIME_KEY)
        self._set_map_time(0 if row is None else unpack_u64(row))
        row = engine.get(COORDINATORS_KEY)
        if row is not None:
            self._coordinators = {gid: tuple(addresses) for gid, addresses in msgpack.unpackb(row)}
        row = engine.get(CLUSTER_KEY)
        if row is not None:
            self._cluster_id, *_ = msgpack.unpackb(row)
            num = engine.get(CONFIG_NUM_KEY)
            assert num is not None, "the configuration number's row is missing"
            self._latest = self.config(unpack_u64(num))

    # ---- what a shell asks

    @property
    def cluster_id(self) -> bytes:
        """The cluster's id, 16 bytes; empty until the command INIT has founded the cluster."""
        return self._cluster_id

    @property
    def latest(self) -> ShardMap | None:
        """The configuration with the highest number; None until the command INIT has founded the cluster."""
        return self._latest

    @property
    def present(self) -> ShardMap | None:
        """The latest configuration, with the addresses at which its groups live now instead of those that joined."""
        return None if self._latest is None else self._directory.with_current_addresses(self._latest)

    @property
    def moved_away(self) -> dict[int, tuple[str, ...]]:
        """The present addresses of groups that have left the map, if they have moved since they joined, by gid."""
        return {} if self._latest is None else self._directory.moved_away(self._latest)

    @property
    def config_num(self) -> int:
        return 0 if self._latest is None else self._latest.num

    @property
    def drains_over(self) -> int:
        """The number of the latest drain that is over; all earlier drains are over, too.

        A drain closes the shards of the last groups, so that these can leave the cluster. A group that is still there
        when its drain is over opens its shards again.
        """
        return self._drains.over

    @property
    def coordinators(self) -> dict[int, tuple[str, ...]]:
        """The addresses of each group of coordinators, by gid, ascending."""
        return self._coordinators

    @property
    def known_groups(self) -> list[tuple[str, int]]:
        """The role and gid of every group that has bootstrapped, or that is in the latest configuration."""
        joined = [] if self._latest is None else [(SHARDKV, gid) for gid in self._latest.groups]
        return [*self._directory.groups, *joined]

    def losses(self, config_num: int) -> Losses:
        """Return what groups have to know of losses when they take a configuration."""
        return self._losses.as_of(config_num)

    @property
    def restore(self) -> Restore:
        return self._restores.latest

    @property
    def backup_age_ms(self) -> int | None:
        """How old the last complete backup is, in map time; None if the cluster has never been backed up."""
        backed_up_ms = self._restores.backed_up_ms
        return self._map_time_ms - backed_up_ms if backed_up_ms else None

    def map_time_at(self, stamp_ms: int) -> int:
        """Return the map time of an entry with this stamp. The two differ in a cluster that was restored."""
        return stamp_ms + self._restores.ahead_ms

    @property
    def wants_ticks(self) -> bool:
        """Whether map time must advance soon even without commands, to drop old sessions or to end a drain in time."""
        return self.sweep_pending or self._drains.any_is_active

    def config(self, num: int) -> ShardMap:
        """Return configuration `num`, or the latest one if `num` is -1.

        Raise NoSuchConfig if there is no such configuration, and Unavailable until the command INIT has founded the
        cluster.
        """
        if num == -1 and self._latest is not None:
            return self._latest
        known = self._recent.get(num)
        if known is None:
            encoded = None if self._engine is None or num < 0 else self._engine.get(config_key(num))
            if encoded is None and not self._cluster_id:
                raise errors.Unavailable(_UNFORMED)
            if encoded is None:
                raise errors.NoSuchConfig(num)
            known = ShardMap.decode(encoded)
            self._remember(known)
        self._recent.move_to_end(num)
        return known

    # ---- shape: the same before the log and at apply

    def _refuse_shape(self, command: Command) -> Result | None:
        if type(command) is not list or not command or type(command[NUMBER]) is not int:
            return bad_request("the command is not an array that begins with its number")
        number = command[NUMBER]
        items = _ITEMS.get(number)
        if items is None:
            return bad_request("unknown command")
        if number in (INIT, INIT_CLOSED):
            return _refuse_init(command)
        if number == PLACE:
            return _refuse_place(command)
        problem = header_problem(command, items)
        if problem is not None:
            return bad_request(problem)
        if command[SHARD] != COMMAND_SHARD:
            return bad_request("a controller command must not specify a shard in its header")
        _, _, _, _, _, _, *fields = command
        if number in BACKUP_OPS:
            return refuse_backup_fields(number, fields)
        if number in USER_OPS:
            return refuse_user_fields(number, fields)
        if number == JOIN:
            return _refuse_join(*fields)
        if number in (LEAVE, GIVE_UP, DRAIN, LEAVE_DRAINED):
            gids, *num = fields
            refusal = _refuse_gids(gids)
            if refusal is not None or all(type(field) is int for field in num):
                return refusal
            return bad_request("malformed command: expected a number after the group IDs")
        if number == REGISTER:
            return _refuse_join([fields])
        if number == FOUND:
            return _refuse_founding(*fields)
        if number == LOCATE:
            return _refuse_seats(*fields)
        if number == LOSE:
            return _refuse_lose(*fields)
        if all(type(field) is int for field in fields):
            return None
        return bad_request(
            "the drain number is not an integer" if number == LIFT else "the shard or the gid is not a number"
        )

    # ---- applying

    def _begin_entry(self, view: Overlay, entry: Entry) -> None:
        """Set map time to the time at which the entry was made, whatever its kind. A TICK also drops old sessions."""
        self._advance_map_time(view, self.map_time_at(entry.stamp_ms))
        if entry.kind == EntryKind.TICK:
            self._sessions.sweep(view, [(_SESSION_PREFIX, prefix_end(_SESSION_PREFIX))], self._horizon_ms)

    def _advance_map_time(self, view: Overlay, map_time_ms: int) -> None:
        if map_time_ms > self._map_time_ms:
            self._set_map_time(map_time_ms)
            view.put(MAP_TIME_KEY, pack_u64(map_time_ms))
            self._drains.end_if_timed_out(view, map_time_ms)

    def _flush(self, view: Overlay) -> None:
        self._sessions.flush(view)

    def _found(self, view: Overlay, cluster_id: bytes, shards: int) -> Result:
        """Found the cluster: keep its id, and make configuration 0. Nothing changes if it was founded before."""
        if not self._cluster_id:
            self._cluster_id = cluster_id
            view.put(CLUSTER_KEY, msgpack.packb([self._cluster_id, shards]))
            self._keep(view, ShardMap.initial(shards))
        return [OK, self.config_num]

    def _found_closed(self, view: Overlay, cluster_id: bytes, shards: int) -> Result:
        """Like `_found`, but with authentication on. Until there are users, only the cluster key gives access."""
        if not self._cluster_id:
            self._user_changes.set_mode(view, Mode.ON)
        return self._found(view, cluster_id, shards)

    def _answer(self, view: Overlay, command: Command) -> Result:
        session_key = _SESSION_PREFIX + command[CLIENT_ID]
        horizon_ms = max(self._horizon_ms, 0)
        return self._sessions.answer_once(view, session_key, horizon_ms, command, self._execute, None)

    def _execute(self, view: Overlay, where: None, command: Command) -> Result:
        number, _, _, _, _, _, *fields = command
        if self.restore.is_on and (number in self._changes or number in (DRAIN, LOSE)):
            return bad_request(f"{CLOSED}; wait for the restore, or run `raftkv-ctl Restore --cancel`")
        execute = self._others.get(number)
        return self._change(view, number, *fields) if execute is None else execute(view, *fields)

    def _change(self, view: Overlay, number: int, *fields: Any) -> Result:
        """Carry out a command that changes the shard map: make the next configuration, or refuse the command."""
        latest = self._latest
        if latest is None:
            return [UNAVAILABLE, _UNFORMED]
        outcome = self._changes[number](latest, *fields)
        if not isinstance(outcome, ShardMap):
            return outcome
        self._keep(view, outcome)
        return [OK, outcome.num]

    def _join_unless_ended(self, latest: ShardMap, groups: list[Any]) -> Result | ShardMap:
        for gid, addresses in groups if self.nodes.table.revision else ():
            problem = self.nodes.join_problem(gid, addresses)
            if problem is not None:
                return bad_request(problem)
        return _join(latest, groups)

    def _place(self, view: Overlay, revision: int, config_num: int, change: bytes) -> Result:
        """Apply one decision of the reconciler, with its Join or Leave, unless it was made for an earlier state."""
        latest, decoded = self._latest, unpack(Change, change)
        if latest is None or not self.is_current(revision, config_num):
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
        self.nodes.write(view, decoded, self._map_time_ms)
        for group in decoded.dropped_groups if self.level >= DELETED_GROUPS_LEVEL else ():
            self._directory.unpublish(view, group.role, group.gid)
        if changes_map:
            self._keep(view, _rebalanced(latest, groups))
        return [OK, self.nodes.table.revision]

    def is_current(self, revision: int, config_num: int) -> bool:
        return (revision, config_num) == (self.nodes.table.revision, self.config_num)

    def _drain(self, view: Overlay, gids: list[int], config_num: int) -> Result:
        """Begin a drain, which lets `gids` leave although no other group remains, and return [0, its number].

        It is refused unless these are all groups, and configuration `config_num` is still the latest.
        """
        latest = self._latest
        if latest is None:
            return [UNAVAILABLE, _UNFORMED]
        outcome = _leave(latest, gids)
        if isinstance(outcome, ShardMap) or latest.num != config_num:
            return [DRAIN_OVER]
        if outcome[CODE] != LAST_GROUP:
            return outcome
        return [OK, self._drains.begin(view, tuple(sorted(gids)), self._map_time_ms)]

    def _lift(self, view: Overlay, drain: int) -> Result:
        self._drains.end(view, drain)
        return [OK, drain]

    def _begin_restore(self, view: Overlay, backup_id: bytes, floor_ms: int) -> Result:
        if self._latest is None or not self._latest.groups:
            return bad_request("the cluster has no groups to restore into; add them with Join first")
        return self._restores.begin(view, backup_id, floor_ms, self._map_time_ms)

    def _end_restore(self, view: Overlay, restore: int, is_complete: bool) -> Result:
        stamp_ms = self._map_time_ms - self._restores.ahead_ms
        result = self._restores.end(view, restore, is_complete, self._map_time_ms)
        self._advance_map_time(view, self.map_time_at(stamp_ms))
        return result

    def _backed_up(self, view: Overlay, map_time_ms: int) -> Result:
        return self._restores.backed_up(view, min(map_time_ms, self._map_time_ms))

    def _register(self, view: Overlay, gid: int, addresses: list[str]) -> Result:
        """Keep the addresses of a group of coordinators, so that the controllers can tell everybody where it is.

        From level 1 on LOCATE does this. After that a REGISTER can only come from an earlier leader.
        """
        refusal = self._refuse_one_more("coordinator", gid)
        if refusal is not None:
            return refusal
        if not self._directory.is_located("coordinator", gid):
            self._keep_coordinators(view, gid, tuple(addresses))
        return [OK, gid]

    def _keep_coordinators(self, view: Overlay, gid: int, addresses: tuple[str, ...]) -> None:
        if self._coordinators.get(gid) != addresses:
            self._coordinators = dict(sorted({**self._coordinators, gid: addresses}.items()))
            view.put(COORDINATORS_KEY, msgpack.packb(list(self._coordinators.items())))

    def _refuse_one_more(self, role: str, gid: int) -> Result | None:
        """Refuse a group that isn't known yet if there is no room for it, and coordinators that have ended."""
        if role == COORDINATOR and self.nodes.state_of(role, gid) is GroupState.ENDED:
            return bad_request(f"coordinator group {gid} has ended")
        if role == "coordinator" and gid not in self._coordinators and len(self._coordinators) >= COORDINATORS_MAX:
            return bad_request(f"the cluster can't have more than {COORDINATORS_MAX} coordinator groups")
        if self._directory.is_full(role, gid):
            return bad_request(f"the cluster can't have more than {LISTINGS_MAX} groups, including former ones")
        return None

    def _found_group(self, view: Overlay, role: str, gid: int, stores: list[Any]) -> Result:
        """Let these stores found a group, unless others have founded it before."""
        refusal = self._refuse_one_more(role, gid)
        if refusal is not None:
            return refusal
        founders = tuple((place, store) for place, store in stores)
        return [OK, gid] if self._directory.bootstrap(view, role, gid, founders) else [GROUP_EXISTS, gid]

    def _locate(self, view: Overlay, role: str, gid: int, index: int, seats: list[Any]) -> Result:
        """Keep where the members of a group live, unless a later membership of the group is known."""
        refusal = self._refuse_one_more(role, gid)
        if refusal is not None:
            return refusal
        joined_at = None if self._latest is None or role != "shardkv" else self._latest.groups.get(gid)
        located = tuple((place, address) for place, address in seats)
        if self._directory.locate(view, role, gid, index, located, joined_at) and role == "coordinator":
            self._keep_coordinators(view, gid, tuple(address for _, address in seats))
        return [OK, gid]

    def _lose(
        self, view: Overlay, role: str, gids: list[int], config_num: int, shards: list[int], kept: list[list[int]]
    ) -> Result:
        """Give up groups that are lost with all their disks. Return [0, number of the latest configuration].

        `config_num` is the configuration for which the client has found out what is lost with groups that serve shards;
        `Loss` says what `shards` and `kept` are. The next configuration gives it up, and the shards of these groups go
        to others. Groups of coordinators are no part of a configuration.
        """
        latest = self._latest
        if latest is None:
            return [UNAVAILABLE, _UNFORMED]
        if len({*self._losses.groups, *gids}) > GROUPS_MAX:
            return bad_request(f"at most {GROUPS_MAX} groups can be declared lost in a cluster's lifetime")
        unknown = next((gid for gid in gids if not self._has_been(role, gid)), None)
        if unknown is not None:
            return [NO_SUCH_GROUP, unknown]
        map_time_ms = max(1, self._map_time_ms)
        if role == "coordinator":
            self._losses.record_coordinators(view, gids, map_time_ms)
            self._coordinators = {gid: at for gid, at in self._coordinators.items() if gid not in gids}
            view.put(COORDINATORS_KEY, msgpack.packb(list(self._coordinators.items())))
            self._let_found_again(view, role, gids)
            self.nodes.declare_lost(view, [GroupId(role, gid) for gid in gids], self._map_time_ms)
            return [OK, latest.num]
        if latest.num != config_num:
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
        self._losses.record(view, config.num, Loss(map_time_ms, gids, shards, kept))
        self.nodes.declare_lost(view, [GroupId(role, gid) for gid in gids], self._map_time_ms)
        self._keep(view, config)
        self._let_found_again(view, role, gids)
        return [OK, config.num]

    def _let_found_again(self, view: Overlay, role: str, gids: list[int]) -> None:
        for gid in gids:
            self._directory.forget(view, role, gid)

    def _has_been(self, role: str, gid: int) -> bool:
        """Whether there has ever been such a group."""
        if self._directory.knows(role, gid):
            return True
        if role == "coordinator":
            return gid in self._coordinators or gid in self._losses.coordinators
        return any(gid in self.config(num).groups for num in range(self.config_num, 0, -1))

    def _leave_drained(self, latest: ShardMap, gids: list[int], drain: int) -> Result | ShardMap:
        return self._give_up(latest, gids) if self._drains.is_active(drain) else [DRAIN_OVER]

    def _give_up(self, latest: ShardMap, gids: list[int]) -> Result | ShardMap:
        """Let groups leave, even if none remains. In that case the shards have no owner, and their data is given up."""
        outcome = _leave(latest, gids)
        if isinstance(outcome, ShardMap) or outcome[CODE] != LAST_GROUP:
            return outcome
        return ShardMap(latest.num + 1, (NO_GROUP,) * latest.shards, {}, max(1, self._map_time_ms))

    def _keep(self, view: Overlay, config: ShardMap) -> None:
        self._drains.end(view)
        if config.given_up_ms:
            gids = self._directory.allow_bootstrap(view)
            if gids:
                self._losses.record(view, config.num, Loss(config.given_up_ms, gids, [], []))
        for gid, addresses in config.groups.items():
            if self._latest is not None and gid not in self._latest.groups:
                self._directory.joined(view, gid, addresses)
        view.put(config_key(config.num), config.encode())
        view.put(CONFIG_NUM_KEY, pack_u64(config.num))
        self._latest = config
        self._remember(config)
        self.nodes.follow_map(view, config, self._map_time_ms)

    def _remember(self, config: ShardMap) -> None:
        self._recent[config.num] = config
        while len(self._recent) > CONFIGS_CACHED_MAX:
            self._recent.popitem(last=False)


_UNFORMED: Final = "the cluster is not bootstrapped yet; wait until a majority of the controllers is running"


def _join(latest: ShardMap, groups: list[Any]) -> Result | ShardMap:
    """Return the next configuration, to which the new `groups`, [gid, addresses] each, belong; or the refusal."""
    known = dict(latest.groups)
    for gid, addresses in groups:
        if gid in known:
            return [GROUP_EXISTS, gid]
        known[gid] = tuple(addresses)
    if len(known) > GROUPS_MAX:
        return bad_request(f"the cluster can't have more than {GROUPS_MAX} groups")
    return _rebalanced(latest, known)


def _leave(latest: ShardMap, gids: list[int]) -> Result | ShardMap:
    groups = dict(latest.groups)
    for gid in gids:
        if groups.pop(gid, None) is None:
            return [NO_SUCH_GROUP, gid]
    if not groups:
        return [LAST_GROUP, gids[-1]]
    return _rebalanced(latest, groups)


def _move(latest: ShardMap, moved_shard: int, gid: int) -> Result | ShardMap:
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


def _refuse_init(command: Command) -> Result | None:
    if len(command) != _ITEMS[INIT]:
        return bad_request("wrong number of items in the command")
    _, cluster_id, shards = command
    if type(cluster_id) is not bytes or len(cluster_id) != ID_BYTES:
        return bad_request("the cluster ID is not 16 bytes")
    if type(shards) is not int or not 0 < shards <= SHARDS_MAX:
        return bad_request(f"the number of shards is not in 1 … {SHARDS_MAX}")
    return None


def _refuse_place(command: Command) -> Result | None:
    if [type(field) for field in command] != [int, int, int, bytes]:
        return bad_request("malformed command: expected two numbers and a change")
    try:
        unpack(Change, command[-1])
    except errors.Malformed as error:
        return bad_request(f"malformed change: {error}")
    return None


def _refuse_join(groups: Any) -> Result | None:
    if type(groups) is not list or not all(type(group) is list and len(group) == 2 for group in groups):
        return bad_request("the groups are not an array of [gid, addresses]")
    refusal = _refuse_gids([gid for gid, _ in groups])
    if refusal is not None:
        return refusal
    for gid, addresses in groups:
        if not 0 < gid <= GID_MAX:
            return bad_request(f"a gid must be in 1 … {GID_MAX}")
        if type(addresses) is not list or not addresses:
            return bad_request(f"group {gid} has no addresses")
        if len(addresses) > ADDRESSES_MAX:
            return bad_request(f"group {gid} has more than {ADDRESSES_MAX} addresses")
        if not all(type(address) is str and is_address(address) for address in addresses):
            return bad_request(f"an address of group {gid} is not HOST:PORT")
        if len(set(addresses)) != len(addresses):
            return bad_request(f"group {gid} has a duplicate address")
    return None


def _refuse_founding(role: Any, gid: Any, stores: Any) -> Result | None:
    refusal = _refuse_group(role, gid, stores)
    if refusal is not None:
        return refusal
    if not all(type(store) is bytes and len(store) == ID_BYTES for _, store in stores):
        return bad_request(f"a store ID is not {ID_BYTES} bytes")
    return None


def _refuse_seats(role: Any, gid: Any, index: Any, seats: Any) -> Result | None:
    refusal = _refuse_group(role, gid, seats)
    if refusal is not None:
        return refusal
    if type(index) is not int or not 0 < index <= NUMBER_MAX:
        return bad_request("the log index is not a number above 0")
    return _refuse_join([[gid, [address for _, address in seats]]])


def _refuse_group(role: Any, gid: Any, members: Any) -> Result | None:
    """Refuse a group that can't be, or whose `members` aren't [place, …] each, in ascending order."""
    if role not in ("shardkv", "coordinator"):
        return bad_request("the role is neither shardkv nor coordinator")
    if type(gid) is not int or not 0 < gid <= GID_MAX:
        return bad_request(f"a gid must be in 1 … {GID_MAX}")
    if type(members) is not list or not 0 < len(members) <= ADDRESSES_MAX:
        return bad_request(f"group {gid} doesn't have 1 … {ADDRESSES_MAX} members")
    are_pairs = all(type(member) is list and len(member) == 2 for member in members)
    if not are_pairs or not all(type(place) is int for place, _ in members):
        return bad_request(f"a member of group {gid} has no replica ID")
    places = [place for place, _ in members]
    if places != sorted(set(places)) or not 0 <= places[0] <= places[-1] <= NUMBER_MAX:
        return bad_request(f"the replica IDs of group {gid} are out of range or not in ascending order")
    return None


def _refuse_lose(role: Any, gids: Any, config_num: Any, shards: Any, kept: Any) -> Result | None:
    if role not in ("shardkv", "coordinator"):
        return bad_request("the role is neither shardkv nor coordinator")
    if type(config_num) is not int:
        return bad_request("the configuration number is not an integer")
    problem = loss_problem(0, gids, shards, kept)
    return _refuse_gids(gids) if problem is None else bad_request(problem)


def _refuse_gids(gids: Any) -> Result | None:
    if type(gids) is not list or not gids:
        return bad_request("no group is specified")
    if len(gids) > GROUPS_MAX:
        return bad_request(f"more than {GROUPS_MAX} groups are specified")
    if not all(type(gid) is int for gid in gids):
        return bad_request("a gid is not a number")
    if len(set(gids)) != len(gids):
        return bad_request("a gid is specified twice")
    return None


def is_address(text: str) -> bool:
    """Whether the text is HOST:PORT in ASCII. Python versions may disagree on other characters; replicas must not."""
    match = _ADDRESS.fullmatch(text) if len(text) <= ADDRESS_CHARACTERS_MAX else None
    return match is not None and 0 < int(match[1]) < 65_536
