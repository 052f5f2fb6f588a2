"""Follows the shard map: a group's leader polls the controllers and logs their configurations in order.

A configuration takes effect with its entry in the group's log, and so at the same point on all replicas. Cluster time
(the controllers' clock) is logged when the group's copy is a minute behind. While explicit locks are held it is logged
every second, because locks expire by cluster time.

The leader also logs the changes of the user table, before any configuration, and reports its members' addresses to the
controllers.

Every group uses `ControllerPolls`. Groups that serve shards use `MapFollower`.
"""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Hashable, Mapping
from typing import TYPE_CHECKING

from raftkv.daemons.context import Context
from raftkv.daemons.controller.map_deltas import KnownMap, decode_map
from raftkv.daemons.remote.control import control, known_controllers
from raftkv.daemons.remote.controller_view import TermView
from raftkv.daemons.remote.group_calls import GroupCalls, named_client
from raftkv.daemons.replica.proposals import propose, raise_cluster_version
from raftkv.machines.addresses import Addresses
from raftkv.machines.commands.base import NO_SESSION, Command
from raftkv.machines.commands.controller import ControlCommand, SetGroupAddresses
from raftkv.machines.commands.maintenance import ApplyConfig, ApplyConfigWithLoss, RestoreOpen, ServeAgain
from raftkv.machines.commands.replicated import AdvanceClusterTime, StoreAddresses, UpdateUsers
from raftkv.machines.commands.transactions import TxnSweep
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shard_states import ShardState
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.users import UserTable
from raftkv.protocol.errors import BadRequest, Malformed, RaftKVError, Unavailable, WrongPeer
from raftkv.protocol.messages import Hello
from raftkv.protocol.replies.config import ConfigReply, decode_config_reply
from raftkv.protocol.request_codec import encode
from raftkv.protocol.requests.cluster import FetchUsers, GetConfig
from raftkv.protocol.transport.channel import Channel
from raftkv.protocol.users import Mode
from raftkv.raft.cluster_version import ClusterVersion
from raftkv.raft.membership import Membership

if TYPE_CHECKING:
    import ssl

log = logging.getLogger("raftkv.daemons.map_follower")

LONG_POLL_MS = 1_000
"""How long a controller may wait with its answer to a poll while there is no new configuration.

So while a controller answers, the cluster time known here is never older than this; the expiry of new locks is reckoned
from it. Cluster time is also logged at this pace while locks are held, and while old sessions are dropped: each logged
cluster time drops a bounded number of sessions.
"""
CLOSED_POLL_MS = 200
"""Replaces LONG_POLL_MS while the shards are closed, for a last leave or a restore: a poll's reply reopens them."""
ANSWER_TIMEOUT_S = 3.0
"""How much later than the end of a long poll its answer may come."""
RETRY_S = 0.2
"""About how long to wait before another controller is asked."""
CLUSTER_TIME_STEP_MS = 60_000
"""How far cluster time must have advanced before a group that holds no lock logs it."""
SWEEPS_PER_POLL = 64
"""How many further sweeps of old outcomes are logged after one poll, one entry at a time, while more are due."""
SESSION_SWEEPS_PER_POLL = 8
"""The same for sessions. These sweeps drop more sessions per second than a group can create."""
CONFIGS_AT_ONCE = 64
CONFIG_BYTES_AT_ONCE = 8 * 1024
"""These limit the configurations in one entry, which blocks the event loop for about a microsecond per byte."""
QUIET_S = 10.0
"""After this time without an answer the log says, once, that no controller answers."""

Answer = tuple[ShardMap, ConfigReply]


class ControllerPolls(ABC):
    """Polls the controllers during one leader term, and keeps the view up to date. If one fails, it asks the next.

    `addresses` and `users` belong to the group's state machine.
    """

    def __init__(self, context: Context, addresses: Addresses, users: UserTable) -> None:
        options, replica, view = context.options, context.replica, context.view
        self._name = options.name
        self._options = options
        self._ssl = options.client_ssl
        self._replica = replica
        self._store = store = replica.store
        self._view = view
        self._term = view.term
        self._addresses = addresses
        self._users = users
        self._hello = named_client(options, store)
        self._calls = GroupCalls(self._hello, "controller", ssl=options.client_ssl)
        self._told: Hashable = None
        """What this leader has told the controllers last of where its group lives; None if nothing yet."""
        self._base: KnownMap | None = None
        """The latest map received on the current connection, which the next delta refers to."""
        self._rng = context.rng
        self._loop = asyncio.get_running_loop()

    def _controllers(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys((*known_controllers(self._options, self._store), *self._view.heard_of)))

    def close(self) -> None:
        """Close the connections, and drop what was heard in this term. `follow` must have been cancelled before."""
        self._calls.close()
        self._view.term = TermView()

    async def follow(self) -> None:
        """Keep asking the controllers, and act on their answers, until cancelled."""
        loop = self._loop
        heard_s = loop.time()
        turn = self._rng.randrange(len(self._addresses.controllers or self._options.controllers))
        while True:
            controllers = self._controllers()
            address = controllers[turn % len(controllers)]
            turn += 1
            self._base = None
            try:
                channel = await open_controller(address, self._hello(), self._ssl)
                try:
                    while True:
                        await self._poll(channel)
                        heard_s = loop.time()
                        if self._term.is_cut_off:
                            log.info("%s: the controllers are responding again", self._name)
                            self._term.is_cut_off = False
                finally:
                    channel.close()
            except (RaftKVError, OSError) as error:
                if loop.time() - heard_s > QUIET_S and not self._term.is_cut_off:
                    self._term.is_cut_off = True
                    where = ", ".join(controllers)
                    log.warning("%s: no controller is responding at %s: %s", self._name, where, error)
            await asyncio.sleep(RETRY_S * (0.5 + self._rng.random()))

    @abstractmethod
    async def _poll(self, channel: Channel) -> None:
        """Ask the controller on this channel once, and act on its answer."""

    async def _query(self, channel: Channel, num: int, wait_after: int, wait_ms: int) -> Answer:
        """Ask for configuration `num`, or for the latest if that is -1.

        In the second case the controller waits until there is a later one than `wait_after`, but at most `wait_ms`.
        """
        timeout_s = wait_ms / 1000 + ANSWER_TIMEOUT_S
        base = self._base if num == -1 else None
        request = GetConfig(num, wait_after, wait_ms, b"" if base is None else base.digest)
        asked_s = self._loop.time()
        reply = decode_config_reply(await channel.request(*encode(request), timeout_s=timeout_s))
        try:
            received = decode_map(reply.encoded_map, base)
        except ValueError as error:
            raise Malformed(f"invalid response to a CONFIG request: {error}") from None
        if num == -1:
            self._base = received
        if reply.cluster_time_ms > self._term.cluster_time_ms:
            self._term.cluster_time_ms = reply.cluster_time_ms
            self._term.asked_s, self._term.heard_s = asked_s, self._loop.time()
        self._view.coordinators = dict(reply.coordinators)
        self._view.losses = reply.losses
        return received.shard_map, reply

    async def _follow_cluster_version(self, reply: ConfigReply) -> None:
        """Raise this group's cluster version, which says what its replicas understand, to that of the controllers.

        If that has to wait, note why.
        """
        cluster_version = ClusterVersion(*reply.cluster_version)
        if cluster_version.number <= self._store.cluster_version.number:
            self._term.next_cluster_version, self._term.cluster_version_waits_for = 0, None
            return
        self._term.next_cluster_version = cluster_version.number
        try:
            self._replica.check_cluster_version(
                cluster_version
            )  # first, so that nothing is logged while a replica is away, maybe for days
            await self._prepare_cluster_version(reply)
            await raise_cluster_version(self._replica, cluster_version)
            self._term.cluster_version_waits_for = None
        except Unavailable as error:
            if self._term.cluster_version_waits_for != str(error):
                self._term.cluster_version_waits_for = str(error)
                log.warning(
                    "%s: can't upgrade to cluster version %d yet: %s", self._name, cluster_version.number, error
                )

    async def _follow_users(self, channel: Channel, reply: ConfigReply) -> None:
        """Log the changes of the controllers' user table."""
        if reply.auth.users_num > self._users.num:
            fields = await channel.request(*encode(FetchUsers(self._users.num)), timeout_s=ANSWER_TIMEOUT_S)
            await self._log(UpdateUsers.from_array([UpdateUsers.number(), *fields] if type(fields) is list else []))

    async def _tell_addresses(self, reply: ConfigReply, standing: Hashable = None) -> None:
        """Tell the controllers where the members of this group live.

        Each leader does so once, and again when the membership or the group's `standing` has changed.
        """
        raft = self._replica.raft
        seats = seats_of(raft.membership)
        if not seats or raft.membership_index > raft.commit_index:
            return
        told = (raft.membership_index, standing)
        if self._told == told:
            return
        options = self._options
        command = SetGroupAddresses(*NO_SESSION, options.role, options.gid, raft.membership_index, seats)
        try:
            await self._control(command, reply)
        except BadRequest as error:
            log.warning("%s: can't update the members' addresses at the controllers: %s", self._name, error)
        self._told = told

    async def _control(self, command: ControlCommand, reply: ConfigReply) -> None:
        controllers = self._controllers()
        await control(self._calls, controllers, command, reply.cluster_time_ms, self._rng)

    async def _remember(self, reply: ConfigReply, groups: Mapping[int, tuple[str, ...]]) -> None:
        """Have the group's log say where the controllers live, and the `groups`, unless it does."""
        known = self._addresses
        if not reply.controllers:
            return
        if known.controllers != reply.controllers or known.groups != groups:
            locations = [(gid, list(groups[gid])) for gid in sorted(groups)]
            await self._log(StoreAddresses(list(reply.controllers), locations))

    async def _prepare_cluster_version(self, reply: ConfigReply) -> None:  # noqa: B027 - optional
        """Do what must be done before the cluster version is raised. Raise Unavailable while that isn't possible."""

    async def _log(self, command: Command) -> None:
        await propose(self._replica, command)


class MapFollower(ControllerPolls):
    """Learns the shard map for a group that serves shards: logs each new configuration, and the time when it is due."""

    def __init__(self, context: Context, machine: KvMachine) -> None:
        super().__init__(context, machine.shards.addresses, machine.users)
        self._machine = machine

    async def _poll(self, channel: Channel) -> None:
        """Log the configurations that are new, in order, and the cluster time if that is due."""
        machine = self._machine
        wait_ms = CLOSED_POLL_MS if machine.last_leave.num or machine.restores.closed_for else LONG_POLL_MS
        config, reply = await self._query(channel, -1, machine.config_num, wait_ms)
        await self._follow_cluster_version(reply)
        await self._follow_users(channel, reply)
        if reply.auth.mode == Mode.ON and machine.users.num < reply.auth.users_num:
            await asyncio.sleep(RETRY_S)  # it must not get shards while it would serve them to anyone
            return
        if machine.restores.closed_for and reply.restore.is_over(machine.restores.closed_for):
            is_complete = machine.restores.closed_for == reply.restore.completed
            await self._log(RestoreOpen(machine.restores.closed_for, is_complete))
            log.info(
                "%s: the restore is %s; the group is serving requests",
                self._name,
                "complete" if is_complete else "cancelled",
            )
        while machine.config_num < config.num:
            await self._log_next_configs(channel, config, reply)
        if machine.config is not None and machine.config_num == config.num:
            joined = machine.config.groups
            moved = {gid: addresses for gid, addresses in config.groups.items() if addresses != joined[gid]}
            await self._remember(reply, {**moved, **reply.locations})
        await self._tell_addresses(reply, (machine.shards.floor_ms, self._options.gid in config.groups))
        if 0 < machine.last_leave.num <= reply.last_ended_leave:
            await self._log(ServeAgain(machine.last_leave.num))
            log.info("%s: the group is not leaving and is serving requests again", self._name)
        step_ms = 1 if machine.participants.explicit_locks else CLUSTER_TIME_STEP_MS
        if machine.sweep_pending or reply.cluster_time_ms - machine.cluster_time_ms >= step_ms:
            await self._log(AdvanceClusterTime(reply.cluster_time_ms))
        for _ in range(SESSION_SWEEPS_PER_POLL):
            if machine.sweep_is_behind:
                await self._log(AdvanceClusterTime(reply.cluster_time_ms))
        for _ in range(SWEEPS_PER_POLL):
            if machine.participants.sweep_pending:
                await self._log(TxnSweep(0, []))

    async def _log_next_configs(self, channel: Channel, latest: ShardMap, reply: ConfigReply) -> None:
        """Fetch a batch of configurations concurrently, and log them in one entry. A new group needs all of them."""
        machine = self._machine

        async def command(num: int) -> Command:
            config, its_reply = (latest, reply) if num == latest.num else await self._query(channel, num, -1, 0)
            loss = its_reply.losses.for_group(machine.gid, num)
            return ApplyConfig(config.encode()) if loss is None else ApplyConfigWithLoss(config.encode(), *loss)

        count = max(1, min(CONFIGS_AT_ONCE, CONFIG_BYTES_AT_ONCE // len(latest.encode())))
        last = min(machine.config_num + count, latest.num)
        commands = await asyncio.gather(*map(command, range(machine.config_num + 1, last + 1)))
        await asyncio.gather(*map(self._log, commands))
        if machine.config_num < last:
            raise Malformed(f"configuration {machine.config_num + 1} can't be applied")
        log.info("%s: applied configuration %d", self._name, last)

    async def _prepare_cluster_version(self, reply: ConfigReply) -> None:
        """Raise Unavailable while a shard is migrating to another group, so that the cluster version waits.

        That group may be at an earlier version, and could no longer take the shard once this group has raised its own.
        Nobody would serve the shard then, because it is frozen already. Once `next_cluster_version` is set, no other
        shard is frozen for such a group. A group that was given up as lost doesn't count: it can't take the shard
        anyway, and only at a higher version can this group take the configuration that says so.
        """
        await self._log(AdvanceClusterTime(reply.cluster_time_ms))  # this waits for all earlier proposals
        for shard, state, gid, _ in self._machine.placement.held_shards():
            if state == ShardState.EXPORTING and reply.losses.groups.get(gid, 0) <= self._machine.config_num:
                raise Unavailable(f"shard {shard} is on its way to group {gid}")


def seats_of(membership: Membership) -> list[tuple[int, str]]:
    """Return (replica ID, address) of each voter, sorted; an empty list unless the log has all of them.

    While one voter replaces another, both have the same replica ID. Then it is the new one that counts.
    """
    living = {seat.replica: seat for seat in membership.seats}
    if not all(voter in living for voter in membership.voters):
        return []
    return sorted({living[voter].replica_id: living[voter].address for voter in membership.voters}.items())


async def open_controller(address: str, hello: Hello, ssl: ssl.SSLContext | None) -> Channel:
    """Return a channel to the controller at `address`. Raise WrongPeer if a daemon of another role answers there.

    `hello` says who asks.
    """
    channel = await Channel.open(address, hello, ssl=ssl)
    if channel.server_hello.role != "controller":
        channel.close()
        raise WrongPeer(f"{address} is {channel.server_hello}, not a controller")
    return channel
