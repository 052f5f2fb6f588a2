"""The controller role: serves the shard map and proposes changes to it.

Join, Leave and Move go through the Raft log. A query is answered from the applied state. It may be a long poll, which
waits for a newer configuration.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from msgspec.structs import astuple

from raftkv.daemons.context import Context
from raftkv.daemons.controller.hazards import HazardKind, find_hazards
from raftkv.daemons.controller.join_addresses import JoinAddresses
from raftkv.daemons.controller.map_deltas import MapEncoder
from raftkv.daemons.controller.reconciler import Totals, answer_locally, not_reconciling
from raftkv.daemons.controller.term import LeaderTerm
from raftkv.daemons.remote.map_follower import seats_of
from raftkv.daemons.replica.proposals import caught_up, submit
from raftkv.daemons.server.client_connection import ClientConnection, Handlers
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.controller import (
    ControlCommand,
    DeclareLost,
    SetAuthMode,
)
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.protocol.cluster_versions import SECURE_VERSION
from raftkv.protocol.errors import BadRequest, Busy, NoSuchGroup, RaftKVError
from raftkv.protocol.node_records import SHARDKV
from raftkv.protocol.replies.losses import encode_losses
from raftkv.protocol.replies.status import ContinuousBackupStatus, ControllerStatus
from raftkv.protocol.requests.cluster import FetchUsers, GetConfig, ListUsers, Upgrade, UsersRequest
from raftkv.protocol.requests.commands import ControlRequest
from raftkv.protocol.requests.nodes import NodesRequest
from raftkv.protocol.users import Mode
from raftkv.raft.cluster_version import ClusterVersion

log = logging.getLogger("raftkv.daemons.controller")

REQUESTS = (GetConfig, ControlRequest, Upgrade, ListUsers, FetchUsers, NodesRequest)
"""The requests that this role handles, with their subclasses."""
PARKED_POLLS_MAX = 10_000
"""How many long polls may wait for a newer configuration."""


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
    """Answers requests for the shard map, and for changes of it."""

    def __init__(self, context: Context, machine: ShardMapMachine) -> None:
        options, replica, tasks = context.options, context.replica, context.tasks
        self.machine = machine
        self.totals = Totals()
        self.leader: LeaderTerm | None = None
        self._context = context
        self._options = options
        self._initial_addresses = [address for _, address in sorted(options.peers.items())]
        """The controllers' addresses, as long as their log doesn't have them."""
        self._tasks = tasks
        self._replica = replica
        self._store = store = replica.store
        self._loop = asyncio.get_running_loop()
        self._parked: dict[Poll, asyncio.TimerHandle] = {}
        self._announced = 0, 0
        self._encoder = MapEncoder()
        self._join_addresses = JoinAddresses(options, store, self.machine, tasks)
        self.handlers: Handlers = {
            NodesRequest: self._nodes,
            GetConfig: self._config,
            ControlRequest: self._control,
            Upgrade: self._raise_cluster_version,
            ListUsers: self._users,
            FetchUsers: self._users,
        }

    def replicas(self) -> list[str]:
        """Return the addresses of all replicas of groups and of coordinators."""
        machine = self.machine
        groups = {} if machine.present is None else machine.present.groups
        known = [*groups.values(), *machine.moved_away.values(), *machine.coordinators.values()]
        known += self._join_addresses.unconfirmed.values()
        return list(dict.fromkeys(address for addresses in known for address in addresses))

    def stop(self) -> None:
        self._stop_leading()
        for timer in self._parked.values():
            timer.cancel()
        self._parked.clear()

    def status(self, shows_secrets: bool) -> ControllerStatus:
        groups = {} if self.machine.latest is None else self.machine.latest.groups
        return {
            "config_num": self.machine.config_num,
            "map_time_ms": self.machine.cluster_time_ms,
            "shards": [],
            "backup_age_ms": self.machine.backup_age_ms,
            "continuous_backup": self._continuous_backup(),
            "restoring": self.machine.restore.is_on,
            "coordinators": [(gid, list(addresses)) for gid, addresses in self.machine.coordinators.items()],
            "groups": [(gid, list(addresses)) for gid, addresses in groups.items()],
            "bypassed": [(gid, list(joined), list(own)) for gid, joined, own in self._join_addresses.bypassed],
        }

    def _continuous_backup(self) -> ContinuousBackupStatus | None:
        book, now_ms = self.machine.follower, self.machine.cluster_time_ms
        if (lag_ms := book.lag_ms(now_ms)) is None:
            return None
        return {
            "lag_ms": lag_ms,
            "is_live": book.is_live(now_ms),
            "oldest_unix_ms": book.coverage.oldest_unix_ms,
            "latest_unix_ms": book.coverage.latest_unix_ms,
        }

    # ---- events of the replica

    def role_changed(self, role: str, term: int) -> None:
        self._stop_leading()
        if role == "leader":
            self.leader = LeaderTerm(self._context, self.machine, self.totals)

    def _stop_leading(self) -> None:
        if self.leader is not None:
            self.leader.close()
            self.leader = None

    def applied(self) -> None:
        machine = self.machine
        if machine.cluster_id and not self._store.identity.cluster_id:
            self._store.set_cluster_id(machine.cluster_id)
            log.info("this is cluster %s with %d shards", machine.cluster_id.hex(), machine.config(0).shards)
        with suppress(RaftKVError):  # the next entry, at the latest a tick, tries again
            self._replica.check_readable()
            self._join_addresses.update()
        if (machine.config_num, machine.users.num) != self._announced:
            self._announced = machine.config_num, machine.users.num
            parked, self._parked = self._parked, {}
            for poll, timer in parked.items():
                timer.cancel()
                self._answer(poll, None)

    async def is_initialized(self) -> bool:
        return bool(self.machine.cluster_id)

    # ---- requests

    def _nodes(self, client: ClientConnection, request_id: int, request: NodesRequest) -> None:
        if not answer_locally(self._options, self.machine, client, request_id, request):
            if self.leader is None:
                raise not_reconciling(self._replica)
            self.leader.reconciler.handle(client, request_id, request)

    def _control(self, client: ClientConnection, request_id: int, raw: bytes, command: Command) -> None:
        self.machine.validate(command, ControlCommand)
        if isinstance(command, SetAuthMode) and command.mode == Mode.ON and self._options.cluster_key is None:
            raise BadRequest(f"{self._options.name} has no cluster key; restart all daemons with --cluster-key first")
        if isinstance(command, DeclareLost) and self._unlisted(command):
            self._tasks.start(self._declare_unlisted_lost(client, request_id, command), "declare-lost")
        elif isinstance(command, SetAuthMode) and command.mode != Mode.ON and self.machine.users.mode == Mode.ON:
            self._tasks.start(self._lower_auth(client, request_id, command), "lower-auth")
        else:
            self._replica.submit(raw, client.deliver, request_id, command)

    async def _lower_auth(self, client: ClientConnection, request_id: int, command: SetAuthMode) -> None:
        try:
            if self._store.cluster_version.number >= SECURE_VERSION and (found := await self._hazards("without_auth")):
                raise BadRequest(f"nothing was changed, because these would exit without RAFTKV_INSECURE=1: {found}")
            client.deliver(request_id, await submit(self._replica, command))
        except RaftKVError as error:
            client.refuse(request_id, error)

    async def _hazards(self, kind: HazardKind) -> str:
        """Name the daemons and nodes that have a hazard of this kind. Raise NotLeader."""
        if self.leader is None:
            raise self._replica.not_leader()
        nodes = self.leader.reconciler.hazards(kind)
        own = [address for _, address in seats_of(self._replica.raft.membership)] or self._initial_addresses
        return await find_hazards(self._options, self._store, [*own, *self.replicas()], nodes, kind)

    def _unlisted(self, command: DeclareLost) -> list[int]:
        return [gid for gid in command.gids if command.role == SHARDKV and not self.machine.lists_group(gid)]

    async def _declare_unlisted_lost(self, client: ClientConnection, request_id: int, command: DeclareLost) -> None:
        """Refuse a mistyped gid before it is logged: every replica would read all configurations in one step."""
        replica = self._replica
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

    def _users(self, client: ClientConnection, request_id: int, request: UsersRequest) -> None:
        self._replica.read(partial(self._answer_users, client, request_id), request, follower_ok=True)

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

    def _raise_cluster_version(self, client: ClientConnection, request_id: int, request: Upgrade) -> None:
        replica, store, number = self._replica, self._store, request.cluster_version
        if not replica.is_leader:
            raise replica.not_leader()
        if number <= store.cluster_version.number:
            client.reply(request_id, [])
        elif number > store.release.highest:
            raise BadRequest(
                f"release {store.release.name} supports cluster versions up to {store.release.highest}, not {number}"
            )
        else:
            self._tasks.start(self._upgrade(client, request_id, store.release.cluster_version(number)), "upgrade")

    async def _upgrade(self, client: ClientConnection, request_id: int, cluster_version: ClusterVersion) -> None:
        try:
            if self._store.cluster_version.number < SECURE_VERSION <= cluster_version.number and (
                found := await self._hazards("unsafe")
            ):
                raise BadRequest(
                    f"nothing was changed, because these would exit at version {cluster_version.number}: {found}"
                )
            if self.leader is not None:
                self.leader.reconciler.check_cluster_version(cluster_version)
            self._replica.propose_cluster_version(cluster_version, client.deliver, request_id)
        except RaftKVError as error:
            client.refuse(request_id, error)

    def _config(self, client: ClientConnection, request_id: int, request: GetConfig) -> None:
        wait_until_s = self._loop.time() + request.wait_ms / 1000
        poll = Poll(client, request_id, request.num, request.wait_after, wait_until_s, request.map_digest)
        self._replica.read(self._answer, poll, follower_ok=True)

    def _answer(self, poll: Poll, error: RaftKVError | None) -> None:
        """Answer a request for a configuration from the applied state, which is fresh enough now, or with `error`.

        A long poll is kept until there is a newer configuration, or until its time is over.
        """
        if error is not None:
            poll.client.refuse(poll.request_id, error)
            return
        try:
            self._replica.check_readable()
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
        located = [address for _, address in seats_of(self._replica.raft.committed_membership)]
        cluster_version = self._store.cluster_version
        answer = [
            self._encoder.encode(latest, poll.map_digest) if poll.num == -1 else config.encode(),
            machine.cluster_time_ms,
            machine.last_ended_leave,
            list(machine.coordinators.items()),
            [cluster_version.number, cluster_version.release],
            located or self._initial_addresses,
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
        self._replica.read(self._answer, poll, follower_ok=True)
