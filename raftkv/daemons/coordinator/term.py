"""The work of a coordinator leader. It is constructed at the election, and dropped when the term ends.

The leader polls the controllers for the shard map and the cluster time. It also registers its group there, so that the
controllers can publish the coordinators' addresses.
"""

from __future__ import annotations

import logging
from collections import Counter

from raftkv.daemons.context import Context
from raftkv.daemons.coordinator.broadcasts import Groups
from raftkv.daemons.coordinator.cuts import Cuts
from raftkv.daemons.coordinator.leader import Leader
from raftkv.daemons.coordinator.locations import ShardLocations
from raftkv.daemons.coordinator.registration import Registration
from raftkv.daemons.coordinator.two_phase_commit import TwoPhaseCommit
from raftkv.daemons.remote.group_calls import GroupCalls, named_client
from raftkv.daemons.remote.map_follower import CLUSTER_TIME_STEP_MS, LONG_POLL_MS, SWEEPS_PER_POLL, ControllerPolls
from raftkv.machines.commands.base import NO_SESSION
from raftkv.machines.commands.controller import RegisterCoordinators
from raftkv.machines.commands.replicated import AdvanceClusterTime
from raftkv.machines.coordinator import CoordinatorMachine, TxnState
from raftkv.protocol import timeouts
from raftkv.protocol.replies.config import ConfigReply
from raftkv.protocol.transport.channel import Channel

log = logging.getLogger("raftkv.daemons.coordinator")


class LeaderTerm:
    """Drives transactions and snapshots. `locations` and the counter `ended` outlive the term."""

    def __init__(
        self,
        context: Context,
        machine: CoordinatorMachine,
        locations: ShardLocations,
        ended: Counter[TxnState],
        term: int,
    ) -> None:
        context = context.for_term()
        options, replica, _, tasks, rng, failpoints = context
        hello, ssl = named_client(options, replica.store), options.client_ssl
        self._tasks = tasks
        groups = Groups(GroupCalls(hello, ssl=ssl), locations, tasks, rng, failpoints, options.gid, term)
        self.transactions = TwoPhaseCommit(Leader(options, replica, machine, groups, term, ended))
        self.follower = CoordinatorFollower(context, machine, locations, self.transactions)
        peers = GroupCalls(hello, "coordinator", ssl=ssl)
        limit_s = timeouts.pause_s(options.election_timeout_ms)
        self.cuts = Cuts(groups, self.transactions.gate, peers, self.follower.other_groups, rng, limit_s)
        tasks.start(self.follower.follow(), "map-follower")

    def close(self) -> None:
        self._tasks.cancel()
        self.follower.close()
        self.transactions.stop()
        self.cuts.stop()


class CoordinatorFollower(ControllerPolls):
    """Keeps `locations` and the coordinators' own cluster time up to date, during the term of `transactions`."""

    def __init__(
        self, context: Context, machine: CoordinatorMachine, locations: ShardLocations, transactions: TwoPhaseCommit
    ) -> None:
        super().__init__(context, machine.addresses, machine.users)
        self._machine = machine
        self._locations = locations
        self._transactions = transactions
        self._peers = GroupCalls(self._hello, "coordinator", ssl=self._ssl)
        self.registration = Registration(context.options, self._peers)

    def other_groups(self) -> dict[int, tuple[str, ...]]:
        """Return the addresses of the other coordinator groups, by gid."""
        return {gid: at for gid, at in self._view.coordinators.items() if at and gid != self._options.gid}

    def close(self) -> None:
        super().close()
        self._peers.close()

    async def _poll(self, channel: Channel) -> None:
        locations, machine, transactions = self._locations, self._machine, self._transactions
        known = -1 if locations.latest is None else locations.latest.num
        wait_ms = 0 if self._told is None and not self.registration.waits_for else LONG_POLL_MS
        config, reply = await self._query(channel, -1, known, wait_ms)
        locations.coordinators_lost = reply.losses.coordinators
        locations.take(config)
        locations.moved = reply.locations
        transactions.map_changed()
        for num in locations.missing():
            earlier, _ = await self._query(channel, num, -1, 0)
            locations.take(earlier)
            transactions.map_changed()
        transactions.safe_point.start()
        await self._follow_cluster_version(reply)
        await self._follow_users(channel, reply)
        if machine.sweep_pending or reply.cluster_time_ms - machine.cluster_time_ms >= CLUSTER_TIME_STEP_MS:
            await self._log(AdvanceClusterTime(reply.cluster_time_ms))
        for _ in range(SWEEPS_PER_POLL):
            if machine.sweep_pending:
                await self._log(AdvanceClusterTime(reply.cluster_time_ms))
        await self._remember(reply, {})
        if not await self.registration.may_register(reply):
            return
        await self._tell_addresses(reply)  # this registers the group, too
        if self._told is None:
            await self._register(reply)

    async def _register(self, reply: ConfigReply) -> None:
        """Tell the controllers the addresses of this group that --peers names, while the log doesn't say better."""
        options = self._options
        addresses = tuple(address for _, address in sorted(options.peers.items()))
        if reply.coordinators.get(options.gid) != addresses:
            await self._control(RegisterCoordinators(*NO_SESSION, options.gid, list(addresses)), reply)
            log.info("%s: registered coordinator group %d", self._name, options.gid)
        self._told = addresses
