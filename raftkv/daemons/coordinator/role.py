"""The coordinator's request handlers: commit a transaction that spans groups, or report its outcome.

The coordinator leader also polls the controllers for the shard map and the cluster time. It registers its group there,
so that the controllers can publish the coordinators' addresses.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections import Counter
from collections.abc import Iterator
from itertools import islice

from raftkv.daemons.client_connection import ClientConnection, Handlers
from raftkv.daemons.coordinator.broadcasts import Groups
from raftkv.daemons.coordinator.cuts import Cuts
from raftkv.daemons.coordinator.leader import Leader
from raftkv.daemons.coordinator.locations import ShardLocations
from raftkv.daemons.coordinator.open_transactions import wire_state
from raftkv.daemons.coordinator.registration import Registration
from raftkv.daemons.coordinator.two_phase_commit import TwoPhaseCommit
from raftkv.daemons.failpoints import Failpoints
from raftkv.daemons.group_calls import GroupCalls, named_client
from raftkv.daemons.map_follower import LONG_POLL_MS, MAP_TIME_STEP_MS, SWEEPS_PER_POLL, ControllerPolls
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.replica.proposals import raise_level
from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.tasks import Tasks
from raftkv.machines.commands.base import NO_SESSION
from raftkv.machines.commands.controller import RegisterCoordinators
from raftkv.machines.commands.replicated import AdvanceClusterTime
from raftkv.machines.coordinator import CoordinatorMachine, TxnState
from raftkv.machines.txids import is_txid, txid_ms
from raftkv.protocol import timeouts
from raftkv.protocol.errors import Busy, RaftKVError, Unavailable
from raftkv.protocol.levels import VOTES_LEVEL
from raftkv.protocol.messages import ConfigReply
from raftkv.protocol.replies.status import CoordinatorStatus, TransactionStatus
from raftkv.protocol.replies.transactions import State
from raftkv.protocol.requests.coordinators import (
    CoordinateCommit,
    CoordinateDefer,
    CoordinateDoubt,
    CoordinateRecover,
    CoordinateRequest,
    CoordinateResolve,
    CoordinateSnapshot,
    CoordinateStatus,
)
from raftkv.protocol.transport.channel import Channel
from raftkv.storage.store import Store

log = logging.getLogger("raftkv.daemons.coordinator")

SHOWN_MAX = 1_000
"""How many transactions a status lists."""
GROUPS_WAIT_S = 0.5
"""How long one poll waits for the groups to confirm their level."""


class CoordinatorFollower(ControllerPolls):
    """Polls the controllers, and so keeps `locations` and the coordinators' own map time up to date.

    `transactions` is set while this replica leads.
    """

    def __init__(
        self,
        options: DaemonOptions,
        store: Store,
        machine: CoordinatorMachine,
        locations: ShardLocations,
        rng: random.Random,
    ) -> None:
        super().__init__(options, store, machine.addresses, machine.users, rng)
        self._machine = machine
        self._locations = locations
        self.transactions: TwoPhaseCommit | None = None
        self.others: dict[int, tuple[str, ...]] = {}
        """The addresses of the other coordinator groups, by gid."""
        self._peers = GroupCalls(self._hello, "coordinator", ssl=options.client_ssl)
        self.registration = Registration(options, self._peers)

    def stop(self) -> None:
        super().stop()
        self._peers.close()
        self.registration.waits_for = ""

    async def _poll(self, channel: Channel) -> None:
        locations, machine, transactions = self._locations, self._machine, self.transactions
        assert transactions is not None
        known = -1 if locations.latest is None else locations.latest.num
        wait_ms = 0 if self._told is None and not self.registration.waits_for else LONG_POLL_MS
        config, reply = await self._query(channel, -1, known, wait_ms)
        locations.coordinators_lost = reply.losses.coordinators
        locations.take(config)
        locations.moved = reply.locations
        self.others = {gid: at for gid, at in reply.coordinators.items() if at and gid != self._options.gid}
        transactions.map_changed()
        for num in locations.missing():
            earlier, _ = await self._query(channel, num, -1, 0)
            locations.take(earlier)
            transactions.map_changed()
        transactions.outages.can_search = reply.level.number > 0
        if reply.level.number >= VOTES_LEVEL:
            transactions.safe_point.start()
        await self._follow_level(reply)
        await self._follow_users(channel, reply)
        if machine.sweep_pending or reply.map_time_ms - machine.map_time_ms >= MAP_TIME_STEP_MS:
            await self._log(AdvanceClusterTime(reply.map_time_ms))
        for _ in range(SWEEPS_PER_POLL):
            if machine.level >= VOTES_LEVEL and machine.sweep_pending:
                await self._log(AdvanceClusterTime(reply.map_time_ms))
        await self._remember(reply, {})
        if not await self.registration.may_register(reply, machine.level, self.level_waits_for):
            return
        await self._tell_addresses(reply)  # this registers the group, too
        if self._told is None:
            await self._register(reply)

    async def _prepare_level(self, reply: ConfigReply) -> None:
        """Stay below level 2, where the votes are the commit, until the groups of all shards can cast such votes."""
        assert self.transactions is not None
        if self._machine.level < VOTES_LEVEL <= reply.level.number:
            try:
                async with asyncio.timeout(GROUPS_WAIT_S):
                    await self.transactions.safe_point.all_vote.wait()
            except TimeoutError:
                if not self._machine.level and self.replica is not None:  # members can be replaced meanwhile
                    await raise_level(self.replica, self._store.release.level(VOTES_LEVEL - 1))
                raise Unavailable(f"not all shards are served by groups at level {VOTES_LEVEL} yet") from None

    async def _register(self, reply: ConfigReply) -> None:
        """Tell the controllers the addresses of this group that --peers names, while the log doesn't say better."""
        options = self._options
        addresses = tuple(address for _, address in sorted(options.peers.items()))
        if reply.coordinators.get(options.gid) != addresses:
            await self._control(RegisterCoordinators(*NO_SESSION, options.gid, list(addresses)), reply)
            log.info("%s: registered coordinator group %d", self._name, options.gid)
        self._told = addresses


class CoordinatorRole:
    """The part of a daemon that coordinates transactions: answers requests with the verb COORDINATE."""

    def __init__(
        self, options: DaemonOptions, store: Store, tasks: Tasks, rng: random.Random, failpoints: Failpoints
    ) -> None:
        self.machine = CoordinatorMachine()
        self.ended: Counter[TxnState] = Counter()
        """How many transactions this process has driven to a decision, by the decision: committed or aborted."""
        self._options = options
        self._rng = rng
        self._loop = asyncio.get_running_loop()
        self._failpoints = failpoints
        self._store = store
        self._tasks = tasks
        self._locations = ShardLocations()
        self._transactions: TwoPhaseCommit | None = None
        self._cuts: Cuts | None = None
        self._follower = CoordinatorFollower(options, store, self.machine, self._locations, rng)
        self.controller_is_at = self._follower.controller_is_at
        self.registration = self._follower.registration
        self._following: asyncio.Task[None] | None = None
        self._replica: Replica | None = None
        self.handlers: Handlers = {CoordinateStatus: self._status_of, CoordinateRequest: self._coordinate}

    def attach(self, replica: Replica) -> None:
        self._replica = replica
        self._follower.replica = replica

    def stop(self) -> None:
        self._stop_leading()

    def status(self, shows_secrets: bool) -> CoordinatorStatus:
        logged = self.machine.open
        unlogged = {} if self._transactions is None else self._transactions.unlogged
        rows: Iterator[TransactionStatus] = (
            {
                "txid": txid if shows_secrets else b"",
                "state": txn.state.name.lower(),
                "shards": list(txn.shards),
                "age_ms": self._age_ms(txid),
            }
            for txns in (logged, unlogged)
            for txid, txn in txns.items()
        )
        return {
            "config_num": self.config_num,
            "map_time_ms": self.machine.map_time_ms,
            "shards": [],
            "level_waits_for": self._follower.level_waits_for,
            "transactions": list(islice(rows, SHOWN_MAX)),
            "open": self.open_count,
            "logged_commits": sum(bool(record.digest) for record in logged.values()),
            "in_progress": 0 if self._transactions is None else self._transactions.in_progress,
        }

    def _age_ms(self, txid: bytes) -> int:
        """Return the time since the commit reached this leader. Other replicas only have an upper bound."""
        txn = None if self._transactions is None else self._transactions.find(txid)
        if txn is not None:
            return int(1000 * (self._loop.time() - txn.opened_s))
        return max(0, max(self._follower.time_now_ms(), self.machine.map_time_ms) - txid_ms(txid))

    @property
    def open_count(self) -> int:
        """How many transactions haven't ended. Only the leader knows those that their votes decide."""
        return len(self.machine.open) + (0 if self._transactions is None else len(self._transactions.unlogged))

    @property
    def config_num(self) -> int:
        """The number of the latest configuration that this replica knows; 0 before the first one."""
        return self._locations.config_num

    # ---- events of the replica

    def role_changed(self, role: str, term: int, leader: int | None) -> None:
        if role == "leader" and self._transactions is not None and self._transactions.term == term:
            return
        self._stop_leading()
        if role == "leader":
            options = self._options
            calls = GroupCalls(named_client(options, self._store), ssl=options.client_ssl)
            groups = Groups(calls, self._locations, self._tasks, self._rng, self._failpoints, options.gid, term)
            self._transactions = TwoPhaseCommit(Leader(options, self._ready(), self.machine, groups, term, self.ended))
            peers = GroupCalls(named_client(options, self._store), "coordinator", ssl=options.client_ssl)
            self._cuts = Cuts(
                groups, self._transactions.gate, peers, lambda: self._follower.others, self._rng, self._pause_limit_s
            )
            self._follower.transactions = self._transactions
            self._following = self._tasks.start(self._follower.follow(), "map-follower")

    def _pause_limit_s(self) -> float:
        return timeouts.requested_pause_s(self._options.election_timeout_ms, self.machine.level)

    def applied(self) -> None:
        """Do nothing: this role learns from the results of its own commands what is applied."""

    def _stop_leading(self) -> None:
        if self._following is not None and self._transactions is not None and self._cuts is not None:
            self._following.cancel()
            self._follower.stop()
            self._transactions.stop()
            self._cuts.stop()
            self._following = self._cuts = self._transactions = self._follower.transactions = None

    # ---- requests

    def _status_of(self, client: ClientConnection, request_id: int, request: CoordinateStatus) -> None:
        self._ready().read(self._answer_status, (client, request_id, request.txid), follower_ok=True)

    def _coordinate(self, client: ClientConnection, request_id: int, request: CoordinateRequest) -> None:
        """Handle the requests that only the leader serves."""
        replica = self._ready()
        if self._transactions is None or self._cuts is None or not replica.is_leader:
            raise replica.not_leader()
        if type(request) is CoordinateCommit:
            self._check_timestamp(request.txid)
            self._transactions.commit(client, request_id, request.txid, request.parts)
        elif isinstance(request, CoordinateResolve):
            self._check_timestamp(request.txid)
            self._transactions.resolve(client, request_id, request.txid, request.shards)
        elif isinstance(request, CoordinateSnapshot):
            self._transactions.check_ready()
            self._cuts.request(client, request_id)
        elif isinstance(request, CoordinateDefer):
            self._cuts.defer(client, request_id, request.defer_ms)
        elif isinstance(request, CoordinateRecover):
            self._transactions.recover(dict(request.voters))
            client.reply(request_id, [])
        else:
            assert isinstance(request, CoordinateDoubt)
            self._transactions.doubt(client, request_id, request.txids)

    def _check_timestamp(self, txid: bytes) -> None:
        if is_txid(txid):  # a malformed one gets a permanent error later
            self._follower.check_timestamp(txid_ms(txid), self.machine.map_time_ms)

    def _answer_status(self, token: tuple[ClientConnection, int, bytes], error: RaftKVError | None) -> None:
        client, request_id, txid = token
        if error is not None:
            client.refuse(request_id, error)
            return
        try:
            client.reply(request_id, [int(self._state_of(txid))])
        except RaftKVError as refusal:
            client.refuse(request_id, refusal)

    def _state_of(self, txid: bytes) -> State:
        """Return how a transaction stands. After UNKNOWN or EXPIRED the client asks the shards."""
        replica = self._ready()
        replica.check_readable()
        txn = None if self._transactions is None else self._transactions.unlogged.get(txid)
        if txn is not None and txn.unknown is None and (txn.state != TxnState.BEGUN or txn.has_own_vote):
            return wire_state(txn.state)
        record = self.machine.record(self._store.engine, txid)
        if record is not None:
            if record.state == TxnState.FENCED and self.machine.level >= VOTES_LEVEL:
                raise Busy("the transaction is being resolved")  # not pending: its votes may have committed it
            return wire_state(record.state)
        if self._transactions is None and self.machine.level >= VOTES_LEVEL:
            raise replica.not_leader()
        return State.EXPIRED if self.machine.is_expired(txid) else State.UNKNOWN

    def _ready(self) -> Replica:
        if self._replica is None:
            raise Unavailable("this coordinator is waiting for the other coordinators to start")
        return self._replica
