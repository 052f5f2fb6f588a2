"""The reconciler: on the controllers' leader, it collects the nodes' reports and executes the planner's steps.

It also serves the operators' commands. Every change is one log entry that is conditional on the table's revision, so
a deposed leader or a stale plan has no effect. It decides nothing itself; `machines/nodes/` does.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

import msgpack

from raftkv.daemons.context import Context
from raftkv.daemons.controller.hazards import HazardKind
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.remote.group_calls import GroupCalls, named_client
from raftkv.daemons.replica.proposals import caught_up, propose
from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.daemons.tasks import Tasks
from raftkv.machines.commands.controller import UpdateNodeTable, UpdatePermits
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.nodes import operations, permits
from raftkv.machines.nodes.facts import SILENT_S, ClusterFacts, Facts
from raftkv.machines.nodes.observer import Observer
from raftkv.machines.nodes.overview import overview
from raftkv.machines.nodes.planner import plan
from raftkv.machines.nodes.steps import Handover, MembersRequest, Plan, Transfers
from raftkv.protocol.cluster_versions import SECURE_VERSION, too_old
from raftkv.protocol.errors import BadRequest, Busy, Malformed, RaftKVError, Unavailable
from raftkv.protocol.node_records import (
    CONTROLLER,
    COORDINATOR,
    NODES_MAX,
    SHARDKV,
    Change,
    GroupId,
    GroupState,
    Node,
    NodeState,
    PermitChange,
)
from raftkv.protocol.replies.nodes import (
    NOT_INITIALIZED,
    Description,
    Orders,
    Overview,
    Report,
)
from raftkv.protocol.requests.cluster import GetStatus, Transfer
from raftkv.protocol.requests.nodes import (
    CreateCluster,
    Decommission,
    DescribeNode,
    Drain,
    GetOverview,
    NodeReport,
    NodesRequest,
    RaiseReplicas,
    Scale,
    SetRepair,
    StartController,
)
from raftkv.protocol.users import Mode
from raftkv.raft.cluster_version import ClusterVersion
from raftkv.raft.membership import Membership

log = logging.getLogger("raftkv.daemons.reconciler")

INTERVAL_S: Final = 1.0
BUSY_INTERVAL_S: Final = 0.25
REPEAT_S: Final = 1.0
"""The pause before a group is asked again. By then its leader has reported the effect of the last request."""


class _Reporter(NamedTuple):
    """The process that last reported under a node ID."""

    boot: bytes
    address: str
    client: ClientConnection
    heard_s: float


@dataclass(slots=True)
class Totals:
    """`decisions` counts the changes that a controller has made in all its terms as the leader."""

    decisions: int = 0


class Reconciler:
    """The reconciler of one leader term, whose `tasks` run its loop."""

    def __init__(self, context: Context, machine: ShardMapMachine, totals: Totals, tasks: Tasks) -> None:
        self._options = options = context.options
        self._replica = context.replica
        self._store = store = context.replica.store
        self._machine = machine
        self._totals = totals
        self._tasks = tasks
        self._answering = context.tasks
        """The tasks that owe a reply, and so must outlive the term."""
        self._loop = asyncio.get_running_loop()
        hello = named_client(options, store)
        self._calls = {
            role: GroupCalls(hello, role, ssl=options.client_ssl) for role in (CONTROLLER, COORDINATOR, SHARDKV)
        }
        self._observer: Observer | None = None
        """Set once this leader has applied the entries of earlier terms, until its term ends."""
        self._reporters: dict[bytes, _Reporter] = {}
        self._asking: set[GroupId] = set()
        self._refusals: dict[GroupId, str] = {}
        self._settled_at: dict[int, int] = {}
        """For each hand-started group, the configuration whose migrations it has completed."""
        self._changing = asyncio.Lock()
        self._wake = asyncio.Event()
        if options.supervision is not None:
            tasks.start(self._run(), "reconciler")

    def close(self) -> None:
        self._observer = None
        for calls in self._calls.values():
            calls.close()

    def overview(self) -> Overview | None:
        """Return the state of the nodes; None unless this replica leads a cluster of nodes."""
        if self._observer is None or not self._machine.nodes.table.revision:
            return None
        facts = self._facts()
        planned = plan(facts)
        waits = [*planned.waits, *([] if planned.change is None else [f"next: {planned.change.reason}"])]
        asked = (request.group for request in planned.requests)
        waits += [f"{group} has answered: {self._refusals[group]}" for group in asked if group in self._refusals]
        return overview(facts, waits, self._machine.cluster_time_ms)

    def check_cluster_version(self, cluster_version: ClusterVersion) -> None:
        """Raise BadRequest if a node runs a release that doesn't support this cluster version."""
        for report in self._reports():
            if report.highest < cluster_version.number:
                raise BadRequest(too_old(f"node {report.node}", report.release, cluster_version))

    def hazards(self, kind: HazardKind) -> dict[str, str]:
        """Return each node's hazard of this kind, by address."""
        return {
            each.node.address: each.hazards.given(self._is_auth_on) if kind == "unsafe" else each.hazards.without_auth
            for each in self._reports()
        }

    @property
    def _is_auth_on(self) -> bool:
        return self._machine.users.mode == Mode.ON

    def _reports(self) -> list[Report]:
        """A node that is stopped right after its decommissioning never reports that state itself."""
        nodes, reports = self._machine.nodes.table.nodes, () if self._observer is None else self._observer.reports
        return [each for each in reports if nodes.get(each.node.id, each.node).state is not NodeState.REMOVED]

    # ---- the loop

    async def _run(self) -> None:
        while self._observer is None:
            try:
                await caught_up(self._replica)
                self._observer = Observer(self._loop.time())
            except RaftKVError:
                await asyncio.sleep(BUSY_INTERVAL_S)
        while True:
            self._wake.clear()
            planned = await self._step() if self._machine.nodes.table.revision else Plan()
            if planned.change is None:
                with suppress(TimeoutError):
                    async with asyncio.timeout(BUSY_INTERVAL_S if planned.waits else INTERVAL_S):
                        await self._wake.wait()

    async def _step(self) -> Plan:
        async with self._changing:
            facts = self._facts()
            planned = plan(facts)
            if planned.change is not None:
                try:
                    await self._commit(facts.table.revision, facts.cluster.config_num, planned.change)
                    return planned
                except RaftKVError as error:
                    log.debug("%s: can't %s: %s", self._options.name, planned.change.reason, error)
                    return Plan()
        self._refusals = {group: text for group, text in self._refusals.items() if group in facts.table.groups}
        for request in planned.requests:
            self._ask(request.group, partial(self._change_members, request))
        for handover in planned.handovers:
            self._ask(handover.group, partial(self._hand_over, handover))
        if planned.transfers is not None:
            self._transfer(planned.transfers)
        if facts.groups_in(SHARDKV, GroupState.LEAVING):
            for gid in facts.cluster.unsettled:
                self._ask(GroupId(SHARDKV, gid), partial(self._poll_hand_started, gid))
        return planned

    def _facts(self) -> Facts:
        machine = self._machine
        table, latest = machine.nodes.table, machine.config(-1)
        hand_started = [gid for gid in latest.groups if GroupId(SHARDKV, gid) not in table.groups]
        cluster = ClusterFacts(
            latest.num,
            latest.shards,
            self._store.cluster_version.number,
            machine.restore.is_on,
            frozenset(machine.coordinators),
            frozenset(GroupId(*group) for group in machine.known_groups),
            tuple(gid for gid in hand_started if self._settled_at.get(gid) != latest.num),
        )
        return self._leading().observe(table, cluster, self._loop.time())

    def _leading(self) -> Observer:
        if self._observer is None or not self._replica.is_leader:
            raise not_reconciling(self._replica)
        return self._observer

    async def _commit(self, revision: int, config_num: int, change: Change | PermitChange) -> None:
        if isinstance(change, PermitChange):
            await propose(self._replica, UpdatePermits(revision, msgpack.packb(change)))
        else:
            await propose(self._replica, UpdateNodeTable(revision, config_num, msgpack.packb(change)))
        self._totals.decisions += 1
        self._record(f"decision {revision + 1}: {change.reason}")

    def _record(self, decision: str) -> None:
        self._replica.events.add("repair", decision)

    # ---- requests to groups

    def _ask(self, group: GroupId, request: Callable[[], Any]) -> None:
        """Await `request()` in the background, unless the group has been asked just now."""

        async def ask() -> None:
            try:
                await request()
                self._refusals.pop(group, None)
            except RaftKVError as error:
                self._refusals[group] = str(error)
            await asyncio.sleep(REPEAT_S)
            self._asking.remove(group)

        if group not in self._asking:
            self._asking.add(group)
            self._tasks.start(ask(), f"request to {group}")

    async def _change_members(self, request: MembersRequest) -> None:
        role, gid = request.group
        await self._calls[role].ask_replica(gid, request.leader, request.body)

    async def _hand_over(self, handover: Handover) -> None:
        (role, gid), follower, replica = handover
        await self._calls[role].ask_replica(gid, follower, Transfer(replica), as_relay=True)
        self._record(
            f"decision: transfer the leadership of {handover.group} to {follower}, because its leader's node is silent"
        )

    def _transfer(self, chain: Transfers) -> None:
        self._leading().transferred(self._loop.time())
        if chain.transfers:
            self._record(f"decision: {chain.reason}")
        for (role, gid), leader, replica in chain.transfers:
            self._ask(GroupId(role, gid), partial(self._calls[role].ask_replica, gid, leader, Transfer(replica)))

    async def _poll_hand_started(self, gid: int) -> None:
        """No node reports on such a group."""
        config = self._machine.present
        for address in () if config is None else config.groups.get(gid, ()):
            assert config is not None
            with suppress(RaftKVError):
                status = await self._calls[SHARDKV].ask_replica(gid, address, GetStatus())
                serves = status["shards"] == [[shard, "serving"] for shard in config.shards_of(gid)]
                if status["state"] == "leader" and serves and not status["migrations"]:
                    self._settled_at[gid] = status["config_num"]

    # ---- requests from nodes and operators

    def handle(self, client: ClientConnection, request_id: int, request: NodesRequest) -> None:
        self._leading()
        if not isinstance(request, CreateCluster) and not self._machine.nodes.table.revision:
            raise Unavailable(NOT_INITIALIZED)
        if isinstance(request, NodeReport):
            client.reply(request_id, self._on_report(client, request.report))
        else:
            self._answering.start(self._serve_operator(client, request_id, request), request.display_name())

    def _on_report(self, client: ClientConnection, report: Report) -> Orders:
        table, now_s = self._machine.nodes.table, self._loop.time()
        node = table.nodes.get(report.node.id)
        self._check_report(report, node)
        cluster_version, is_auth_on = self._store.cluster_version.number, self._is_auth_on
        orders = Orders(
            self._machine.cluster_id,
            self._options.address,
            None,
            cluster_version=cluster_version,
            is_auth_on=is_auth_on,
        )
        if node is None and cluster_version >= SECURE_VERSION and (hazard := report.hazards.given(is_auth_on)):
            return orders._replace(problem=hazard)  # it exits, so it must not be registered
        self._reporters = {each: last for each, last in self._reporters.items() if now_s - last.heard_s < SILENT_S}
        last = self._reporters.get(report.node.id)
        if last is not None and last.boot != report.boot and not last.client.closed:
            raise BadRequest(
                f"another process is reporting as node {report.node}, from {last.client.connection.peername}; "
                "if this machine is a clone, stop it and empty its --data-dir"
            )
        if node is None:
            self._check_address_is_free(report.node)
        if last is None and len(self._reporters) >= 2 * NODES_MAX:
            raise Busy(f"a cluster has at most {NODES_MAX} nodes")
        self._reporters[report.node.id] = _Reporter(report.boot, report.node.address, client, now_s)
        self._leading().heard(report, now_s)
        if node is None:
            self._wake.set()
        duties = None if node is None or report.revision >= table.revision else table.duties_of(node)
        problem, is_drained = permits.why_unready(table, node), table.has_permit(report.node.id)
        return orders._replace(duties=duties, problem=problem, is_drained=is_drained)

    def _check_address_is_free(self, node: Node) -> None:
        table = self._machine.nodes.table
        for other, reporter in self._reporters.items():
            is_present = other not in table.nodes or table.nodes[other].state is not NodeState.REMOVED
            if other != node.id and reporter.address == node.address and is_present and not reporter.client.closed:
                raise BadRequest(
                    f"another node is running as {node}, and reports from {reporter.client.connection.peername}; "
                    "if this machine's settings are copied, correct its --listen or --advertise"
                )

    def _check_report(self, report: Report, known: Node | None) -> None:
        present = (each for each in self._machine.nodes.table.nodes.values() if each.state is NodeState.ACTIVE)
        operations.check_node(report.node, present if known is None else ())
        if known is not None and known.address != report.node.address:
            raise BadRequest(f"the data directory of node {report.node} belongs to node {known}")
        try:
            for child in report.children:
                if child.status is not None and child.status.leader is not None:
                    Membership.decode(child.status.leader.membership)
        except ValueError as error:
            raise Malformed(str(error)) from None

    async def _serve_operator(self, client: ClientConnection, request_id: int, request: NodesRequest) -> None:
        try:
            await caught_up(self._replica)
            self._leading()
            reply = self.overview() if isinstance(request, GetOverview) else await self._execute(request)
        except RaftKVError as error:
            client.refuse(request_id, BadRequest(error.reason) if isinstance(error, Malformed) else error)
        else:
            client.reply(request_id, reply)

    async def _execute(self, request: NodesRequest) -> list[bytes] | str | None:
        async with self._changing:
            facts, reply = self._facts(), None
            if isinstance(request, CreateCluster):
                change = None if facts.table.revision else operations.create(request.creation)
            elif isinstance(request, SetRepair):
                change = operations.set_repair(facts, request.repair)
            elif any(each.is_unknown for each in facts.nodes):
                raise Busy("the controllers are waiting for the nodes' reports")
            elif isinstance(request, Scale):
                change = operations.scale(facts, request.groups)
            elif isinstance(request, RaiseReplicas):
                change = operations.raise_replicas(facts, request.replicas)
            elif isinstance(request, Drain):
                return await self._drain(facts, request.node)
            else:
                assert isinstance(request, Decommission)
                change = operations.decommission(facts, request.departure)
                reply = [node.id for node in operations.departing_nodes(facts, request.departure)]
            if change is not None:
                await self._commit(facts.table.revision, facts.cluster.config_num, change)
                self._wake.set()
            return reply

    async def _drain(self, facts: Facts, name: str) -> str:
        nodes = [node.id for node in operations.named_nodes(facts, name) if node.state is not NodeState.REMOVED]
        granted = permits.grant(facts, overview(facts, (), 0), nodes)
        if isinstance(granted, str):
            return granted
        if granted is not None:
            await self._commit(facts.table.revision, facts.cluster.config_num, granted)
        for node in nodes:
            self._leading().permitted(node, self._loop.time())
        return ""


def not_reconciling(replica: Replica) -> RaftKVError:
    return Busy("the controllers have just elected a leader") if replica.is_leader else replica.not_leader()


def answer_locally(
    options: DaemonOptions, machine: ShardMapMachine, client: ClientConnection, request_id: int, request: NodesRequest
) -> bool:
    """Answer a request that needs no leader, nor even a bootstrapped group. Return whether it was one."""
    supervision = options.supervision
    if supervision is None:
        raise BadRequest(
            f"the cluster at {options.address} is a `raftkv local` or hand-started cluster, which runs "
            "without `raftkv node` and so has no nodes; `raftkv-ctl status` shows its daemons"
        )
    if isinstance(request, StartController):
        client.reply(request_id, None)
    elif isinstance(request, DescribeNode):
        description = Description(
            Node(supervision.node, options.address, options.zone or ""),
            supervision.join,
            options.cluster_key is not None,
            bool(supervision.cluster_id or machine.nodes.table.revision),
            tuple(address for _, address in sorted(options.peers.items())),
            options.shards if machine.latest is None else machine.latest.shards,
        )
        client.reply(request_id, description)
    return isinstance(request, (StartController, DescribeNode))
