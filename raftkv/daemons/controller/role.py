"""The controller role: serves the shard map and proposes changes to it.

Join, Leave and Move go through the Raft log. A query is answered from the applied state. It may be a long poll, which
waits for a newer configuration.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from msgspec.structs import astuple

from raftkv.daemons.client_connection import ClientConnection, Handlers
from raftkv.daemons.controller.reconciler import Reconciler
from raftkv.daemons.join_addresses import JoinAddresses
from raftkv.daemons.map_deltas import MapEncoder
from raftkv.daemons.map_follower import seats_of
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.replica.proposals import caught_up, raise_level, submit
from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.tasks import Tasks
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.controller import (
    ControlCommand,
    DeclareLost,
    InitClosedCluster,
    InitCluster,
    RegisterCoordinators,
    SetAuthMode,
    SetGroupAddresses,
)
from raftkv.machines.controller import ShardMapMachine
from raftkv.protocol.errors import BadRequest, Busy, NoSuchGroup, RaftKVError, Unavailable
from raftkv.protocol.levels import NODES_LEVEL, ONLY_ONE_COORDINATOR_GROUP, USERS_LEVEL, VOTES_LEVEL
from raftkv.protocol.limits import ID_BYTES
from raftkv.protocol.node_records import COORDINATOR, SHARDKV
from raftkv.protocol.replies.losses import encode_losses
from raftkv.protocol.replies.status import ControllerStatus
from raftkv.protocol.requests.cluster import FetchUsers, GetConfig, ListUsers, Upgrade, UsersRequest
from raftkv.protocol.requests.commands import ControlRequest
from raftkv.protocol.requests.nodes import NodesRequest
from raftkv.protocol.users import Mode
from raftkv.storage.store import Store

log = logging.getLogger("raftkv.daemons.controller")

TICK_S = 1.0
"""How often the leader lets map time, the cluster's common clock, advance when nothing else is logged. Explicit locks
live for ten seconds of map time."""
PARKED_POLLS_MAX = 10_000
"""How many long polls may wait for a newer configuration."""
FOUNDING_WAIT_S = 3.0
"""How long a new cluster waits until all its controllers have said up to which level they understand requests and the
log. After that it begins at level 0, which all understand."""
FOUNDING_PAUSE_S = 0.02


class Poll(NamedTuple):
    """A client's request for configuration `num`; -1 stands for the latest.

    A request for the latest is a long poll: until `wait_until_s` (loop time) it waits for a configuration with a higher
    number than `wait_after`. `map_digest` names the map that the client has, if it accepts a delta.
    """

    client: ClientConnection
    request_id: int
    num: int
    wait_after: int
    wait_until_s: float
    map_digest: bytes


class ControllerRole:
    """Answers requests for the shard map and for changes of it, and founds a new cluster."""

    def __init__(self, options: DaemonOptions, store: Store, tasks: Tasks) -> None:
        self.machine = ShardMapMachine()
        self._options = options
        self._founded_at = [address for _, address in sorted(options.peers.items())]
        """The controllers' addresses, as long as their log doesn't have them."""
        self._tasks = tasks
        self._founding: asyncio.Task[None] | None = None
        self._store = store
        self._replica: Replica | None = None
        self._loop = asyncio.get_running_loop()
        self._parked: dict[Poll, asyncio.TimerHandle] = {}
        self._announced = 0, 0
        self._encoder = MapEncoder()
        self._join_addresses = JoinAddresses(options, store, self.machine, tasks)
        self._registering = asyncio.Lock()
        self._tick_timer: asyncio.TimerHandle | None = None
        self.reconciler = Reconciler(options, store, self.machine, tasks)
        self.handlers: Handlers = {
            NodesRequest: self.reconciler.handle,
            GetConfig: self._config,
            ControlRequest: self._control,
            Upgrade: self._raise_level,
            ListUsers: self._users,
            FetchUsers: self._users,
        }

    def attach(self, replica: Replica) -> None:
        self._replica = self.reconciler.replica = replica
        self.applied()

    def replicas(self) -> list[str]:
        """Return the addresses of all replicas of groups and of coordinators."""
        machine = self.machine
        groups = {} if machine.present is None else machine.present.groups
        known = [*groups.values(), *machine.moved_away.values(), *machine.coordinators.values()]
        known += self._join_addresses.unconfirmed.values()
        return list(dict.fromkeys(address for addresses in known for address in addresses))

    def stop(self) -> None:
        self.reconciler.stop()
        for timer in self._parked.values():
            timer.cancel()
        self._parked.clear()
        if self._tick_timer is not None:
            self._tick_timer.cancel()

    def status(self, shows_secrets: bool) -> ControllerStatus:
        return {
            "config_num": self.machine.config_num,
            "map_time_ms": self.machine.map_time_ms,
            "shards": [],
            "backup_age_ms": self.machine.backup_age_ms,
            "restoring": self.machine.restore.is_on,
            "coordinators": [(gid, list(addresses)) for gid, addresses in self.machine.coordinators.items()],
            "bypassed": [(gid, list(joined), list(own)) for gid, joined, own in self._join_addresses.bypassed],
        }

    # ---- events of the replica

    def role_changed(self, role: str, term: int, leader: int | None) -> None:
        self.reconciler.role_changed(role)
        if self._tick_timer is not None:
            self._tick_timer.cancel()
            self._tick_timer = None
        if self._founding is not None:
            self._founding.cancel()
            self._founding = None
        if role == "leader":
            if not self.machine.cluster_id:
                self._founding = self._tasks.start(self._found_cluster(), "found-cluster")
            self._tick_timer = self._loop.call_later(TICK_S, self._tick)

    def applied(self) -> None:
        machine = self.machine
        if machine.cluster_id and not self._store.identity.cluster_id:
            self._store.set_cluster_id(machine.cluster_id)
            log.info("this is cluster %s with %d shards", machine.cluster_id.hex(), machine.config(0).shards)
        with suppress(RaftKVError):  # the next entry, at the latest a tick, tries again
            self._ready().check_readable()
            self._join_addresses.update()
        if (machine.config_num, machine.users.num) != self._announced:
            self._announced = machine.config_num, machine.users.num
            parked, self._parked = self._parked, {}
            for poll, timer in parked.items():
                timer.cancel()
                self._answer(poll, None)

    async def _found_cluster(self) -> None:
        """Found the cluster if there is none yet: raise the controllers' level, then log the cluster's new id.

        The level, which says what all replicas understand, is the highest one that all controllers know, or the lowest
        possible one if they don't all say within FOUNDING_WAIT_S what they know. Several leaders may propose an id; the
        first one in the log counts.

        After a crash of all controllers, an existing cluster's id may be in the log and not applied yet. So this first
        waits until the log is applied: only the operator may raise the level of an existing cluster.
        """
        assert self._replica is not None
        while True:
            try:
                await caught_up(self._replica)
                break
            except RaftKVError as error:
                log.debug("can't determine yet whether the cluster is initialized: %s", error)
                await asyncio.sleep(FOUNDING_PAUSE_S)
        if self.machine.cluster_id:
            return
        is_on_node = self._options.supervision is not None
        while self._options.auth == "on" and not is_on_node and self._store.level.number < USERS_LEVEL:
            await self._try_highest_level(USERS_LEVEL)
        deadline_s = self._loop.time() + FOUNDING_WAIT_S
        while not self._store.level.number and self._loop.time() < deadline_s and self._replica.known_by_all() != 0:
            await self._try_highest_level(1)
        while is_on_node and self._store.level.number < NODES_LEVEL:
            with suppress(RaftKVError):
                level = self._store.release.level(self._replica.known_by_all() or NODES_LEVEL)
                await raise_level(self._replica, level, new_cluster=True)
            await asyncio.sleep(FOUNDING_PAUSE_S)
        if self._store.level.number < self._store.release.highest:
            log.warning(
                "the new cluster starts at cluster version %d, because a controller runs an earlier release or has "
                "not reported its release; run `raftkv-ctl upgrade` to raise the cluster version",
                self._store.level.number,
            )
        init = InitClosedCluster if self._options.auth == "on" else InitCluster
        self._replica.submit(init(self._store.entropy(ID_BYTES), self._options.shards).encode(), _ignore, None)

    async def _try_highest_level(self, at_least: int) -> None:
        """Try once to reach the highest cluster version that all controllers support, unless it is below `at_least`."""
        assert self._replica is not None
        highest = self._replica.known_by_all()
        try:
            if highest is not None and highest >= at_least:
                await raise_level(self._replica, self._store.release.level(highest), new_cluster=True)
        except RaftKVError as error:
            log.debug("the cluster is not initialized yet: %s", error)
        await asyncio.sleep(FOUNDING_PAUSE_S)

    async def is_initialized(self) -> bool:
        return bool(self.machine.cluster_id)

    def _tick(self) -> None:
        """Log an entry that advances map time, the cluster's clock, if something waits for that or it is TICK_S
        late."""
        assert self._replica is not None
        raft = self._replica.raft
        behind_ms = self.machine.map_time_at(raft.stamp_now(self._replica.now_ms())) - self.machine.map_time_ms
        if self.machine.wants_ticks or behind_ms >= TICK_S * 1000:
            self._replica.propose_tick()
        self._tick_timer = self._loop.call_later(TICK_S, self._tick)

    # ---- requests

    def _control(self, client: ClientConnection, request_id: int, raw: bytes, command: Command) -> None:
        replica = self._ready()
        self.machine.validate(command, ControlCommand)
        if isinstance(command, SetAuthMode) and command.mode == Mode.ON and self._options.cluster_key is None:
            raise BadRequest(f"{self._options.name} has no cluster key; restart all daemons with --cluster-key first")
        gid = _coordinator_gid(command)
        if gid is not None and gid not in self.machine.coordinators and self._store.level.number < VOTES_LEVEL:
            self._tasks.start(self._register_only_group(client, request_id, command, gid), "registration")
        elif isinstance(command, DeclareLost) and self._unlisted(command):
            self._tasks.start(self._declare_unlisted_lost(client, request_id, command), "declare-lost")
        else:
            replica.submit(raw, client.deliver, request_id, command)

    def _unlisted(self, command: DeclareLost) -> list[int]:
        return [gid for gid in command.gids if command.role == SHARDKV and not self.machine.lists_group(gid)]

    async def _declare_unlisted_lost(self, client: ClientConnection, request_id: int, command: DeclareLost) -> None:
        """Refuse a mistyped gid before it is logged: every replica would read all configurations in one step."""
        replica = self._ready()
        try:
            await caught_up(replica)
            unknown, num = self._unlisted(command), self.machine.config_num
            while unknown and num > 0:
                groups = self.machine.config(num).groups
                unknown, num = [gid for gid in unknown if gid not in groups], num - 1
                await asyncio.sleep(0)
            if unknown:
                raise NoSuchGroup(unknown[0])
            client.deliver(request_id, await submit(replica, command))
        except RaftKVError as error:
            client.refuse(request_id, error)

    async def _register_only_group(self, client: ClientConnection, request_id: int, command: Command, gid: int) -> None:
        """Two groups that start together each find no other one, so their own check is not enough."""
        replica = self._ready()
        try:
            async with self._registering:
                await caught_up(replica)
                if self.machine.coordinators.keys() - {gid}:
                    raise Busy(ONLY_ONE_COORDINATOR_GROUP)
                client.deliver(request_id, await submit(replica, command))
        except RaftKVError as error:
            client.refuse(request_id, error)

    def _users(self, client: ClientConnection, request_id: int, request: UsersRequest) -> None:
        self._ready().read(partial(self._answer_users, client, request_id), request, follower_ok=True)

    def _answer_users(
        self, client: ClientConnection, request_id: int, request: UsersRequest, error: RaftKVError | None
    ) -> None:
        table = self.machine.users
        if error is not None:
            client.refuse(request_id, error)
        elif isinstance(request, FetchUsers):
            client.reply(request_id, astuple(table.changes_since(request.since)))
        else:
            client.reply(request_id, table.listing())

    def _raise_level(self, client: ClientConnection, request_id: int, request: Upgrade) -> None:
        replica, store, number = self._ready(), self._store, request.level
        if not replica.is_leader:
            raise replica.not_leader()
        if number <= store.level.number:
            client.reply(request_id, [])
        elif number > store.release.highest:
            raise BadRequest(
                f"release {store.release.name} supports cluster versions up to {store.release.highest}, not {number}"
            )
        else:
            self.reconciler.check_level(store.release.level(number))
            replica.propose_level(store.release.level(number), client.deliver, request_id)

    def _config(self, client: ClientConnection, request_id: int, request: GetConfig) -> None:
        wait_until_s = self._loop.time() + request.wait_ms / 1000
        poll = Poll(client, request_id, request.num, request.wait_after, wait_until_s, request.map_digest)
        self._ready().read(self._answer, poll, follower_ok=True)

    def _ready(self) -> Replica:
        if self._replica is None:
            raise Unavailable("this controller is waiting for the other controllers to start")
        return self._replica

    def _answer(self, poll: Poll, error: RaftKVError | None) -> None:
        """Answer a request for a configuration from the applied state, which is fresh enough now, or with `error`.

        A long poll is kept until there is a newer configuration, or until its time is over.
        """
        if error is not None:
            poll.client.refuse(poll.request_id, error)
            return
        try:
            self._ready().check_readable()
            config = self.machine.config(poll.num)
        except RaftKVError as refusal:
            poll.client.refuse(poll.request_id, refusal)
            return
        wait_s = poll.wait_until_s - self._loop.time()
        users = self.machine.users
        has_news = config.num > poll.wait_after or (poll.client.is_daemon and users.num > poll.client.users_num_sent)
        if poll.num == -1 and not has_news and wait_s > 0 and not poll.client.closed:
            if len(self._parked) >= PARKED_POLLS_MAX:
                poll.client.refuse(poll.request_id, Busy("too many clients are waiting for a configuration"))
                return
            self._parked[poll] = self._loop.call_later(wait_s, self._waited_enough, poll)
            return
        machine = self.machine
        present = machine.present
        assert present is not None
        latest, departed = self._join_addresses.publish(present, poll.client.is_daemon)
        located = [address for _, address in seats_of(self._ready().raft.committed_membership)]
        level = self._store.level
        answer = [
            self._encoder.encode(latest, poll.map_digest) if poll.num == -1 else config.encode(),
            machine.map_time_ms,
            machine.last_ended_leave,
            list(machine.coordinators.items()),
            [level.number, level.release],
            located or self._founded_at,
            list(departed.items()),
            encode_losses(machine.losses(config.num)),
            machine.restore,
            [users.num, int(users.mode)],
        ]
        if poll.num == -1:
            poll.client.users_num_sent = users.num
            if not poll.client.is_daemon and (unconfirmed := self._join_addresses.unconfirmed):
                answer.append(list(unconfirmed.items()))
        poll.client.reply(poll.request_id, answer)

    def _waited_enough(self, poll: Poll) -> None:
        self._parked.pop(poll, None)
        self._ready().read(self._answer, poll, follower_ok=True)


def _ignore(token: Any, result: Any) -> None:
    """Do nothing: the callback of a command whose result nobody waits for."""


def _coordinator_gid(command: Command) -> int | None:
    """Return the coordinator group that this command registers, if any."""
    if isinstance(command, SetGroupAddresses) and command.role == COORDINATOR:
        return command.gid
    return command.gid if isinstance(command, RegisterCoordinators) else None
