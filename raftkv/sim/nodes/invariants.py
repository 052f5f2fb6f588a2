"""The safety rules of placement, checked against the census at the moment of each action.

A decision is checked when the reconciler proposes it, because it may be committed much later. Only its reason tells
a repair from balancing; a move with an unknown reason has to meet the rules of balancing, which are the strictest.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from typing import TYPE_CHECKING

from raftkv.daemons.controller.reconciler import Reconciler
from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.machines.nodes.steps import MembersRequest, Transfers
from raftkv.machines.nodes.table import Table
from raftkv.node.directory import DAMAGED_SUFFIX
from raftkv.protocol.cluster_versions import FLOOR
from raftkv.protocol.node_records import (
    COORDINATOR,
    SHARDKV,
    Assignment,
    AssignmentState,
    Change,
    GroupId,
    GroupState,
    Node,
    NodeState,
    PermitChange,
)
from raftkv.protocol.replies.nodes import Orders, Report
from raftkv.raft.invariants import violated
from raftkv.sim.probes import DECISIONS

if TYPE_CHECKING:
    from raftkv.sim.nodes.cluster import NodeCluster
    from raftkv.sim.nodes.machine import ChildProcess, Machine

SILENT_S = 5.1
DELAY_S_MIN = 6.0
CALM_S_MAX = 30.0
FREE_BYTES_MIN = 256 << 20
SLACK_S = 0.1
UNNOTICED_S = 5.0
"""For this long a leader may report a dead voter as healthy."""


class PlacementInvariants:
    """A violation ends the run through the cluster, because these checks run inside the daemons' tasks."""

    def __init__(self, cluster: NodeCluster) -> None:
        self._cluster = cluster
        self._census = cluster.census
        self._scheduler = cluster.world.scheduler
        self._created: set[GroupId] = set()
        self._transferred_s: dict[Reconciler, float] = {}
        self.given_up: set[GroupId] = set()

    def _require(self, holds: object, name: str, text: str) -> None:
        if not holds:
            self._cluster.violate(f"{name}: {text}")

    def watch(self, reconciler: Reconciler) -> None:
        """Intercept the reports that a new leader of the controllers receives, its decisions and its requests."""
        if "_commit" in vars(reconciler):
            return
        on_report, commit, transfer = reconciler._on_report, reconciler._commit, reconciler._transfer

        change_members = reconciler._change_members

        def observed_report(client: ClientConnection, report: Report) -> Orders:
            orders = on_report(client, report)
            self._census.note_report(report)
            return orders._replace(duties=self._cluster.bad_duties.get(report.node.id, orders.duties))

        async def observed_commit(revision: int, config_num: int, change: Change | PermitChange) -> None:
            if isinstance(change, Change) and revision == self._census.table.revision:  # a stale one is refused
                self._check_decision(self._census.table, change)
            await commit(revision, config_num, change)

        def observed_transfer(chain: Transfers) -> None:
            if chain.transfers:
                self._check_transfer(reconciler, chain)
            transfer(chain)

        async def delayed_request(request: MembersRequest) -> None:
            while self._cluster.delays_members:  # noqa: ASYNC110
                await asyncio.sleep(SLACK_S)
            await change_members(request)

        vars(reconciler).update(
            _on_report=observed_report,
            _commit=observed_commit,
            _transfer=observed_transfer,
            _change_members=delayed_request,
        )

    # ---- the committed table

    def check_table(self, before: Table, table: Table) -> None:
        """Raise InvariantViolation. This is called between the daemons' turns."""
        for group in table.groups.values():
            if group.id.role == SHARDKV and (group.state is GroupState.ACTIVE) != (group.id.gid in self._census.joined):
                violated("TableFollowsMap", f"{group.id} is {group.state.name}; the map has {self._census.joined}")
        if table.revision == before.revision:
            return
        if table.permits != before.permits:
            permitted = (row for row in table.assignments.values() if row.is_live and table.has_permit(row.node))
            holders = Counter(group for group, _ in {(row.group, table.nodes[row.node].address) for row in permitted})
            if max(holders.values(), default=0) > 1:
                violated("OnePermitPerGroup", f"the nodes {[each.node.hex() for each in table.permits]} may all stop")
        reasons = [each.reason for each in table.decisions if each.revision > before.revision]
        for reason in reasons:
            self._cluster.say(f"decision: {reason}")
            for words, probe in DECISIONS.items():
                if words in reason:
                    self._cluster.probes.hit(probe)
        is_ordered = any(each.startswith("an operator") and ("scale" in each or "gave up" in each) for each in reasons)
        if table.policy.groups != before.policy.groups and not is_ordered:
            violated("OnlyOperatorsScale", f"the scale went from {before.policy.groups} to {table.policy.groups}")
        if table.policy.replicas < before.policy.replicas:
            violated("ReplicasOnlyRise", f"their number went from {before.policy.replicas} to {table.policy.replicas}")
        for group_id in sorted(table.groups.keys() - before.groups.keys()):
            if group_id in self._created:
                violated("GidIsNeverReused", f"{group_id} is created again")
            self._created.add(group_id)

    # ---- decisions

    def _check_decision(self, table: Table, change: Change) -> None:
        if not table.revision:
            return
        if change.policy is not None and change.policy.groups < table.policy.groups:
            self._check_shrink(table, change.policy.groups, change.reason)
        for row in change.assignments:
            before = table.assignments.get(row.id)
            if before is None:
                self._check_placement(table, change, row)
                if row.state is AssignmentState.JOINING:
                    self._check_move(table, change.reason, row)
            elif before.state is AssignmentState.ACTIVE and not row.is_live and not change.groups:
                voters = self._census.group(row.group).membership.voters
                self._require(row.number not in voters, "VoterIsNeverRetired", change.reason)
            elif row.state is AssignmentState.DELETING:
                self._check_repaired(table, change.reason, row)
        for group, state in change.groups:
            if group.role == COORDINATOR and state is GroupState.FORMING:
                self._check_new_coordinators(table, change.reason)
            if group.role == SHARDKV and state is GroupState.ACTIVE:
                found = self._census.group(group)
                is_complete = (
                    self._living_voters(group) >= table.policy.replicas and found.cluster_version >= FLOOR.number
                )
                self._require(is_complete, "GroupJoinsComplete", change.reason)

    def _check_shrink(self, table: Table, groups: int, reason: str) -> None:
        joined = sorted(self._census.joined)
        for gid in joined[:groups] if len(joined) > groups else ():
            for row in {row.replica: row for row in table.of_group(GroupId(SHARDKV, gid)) if row.is_live}.values():
                contact = self._census.contacts.get(row.node)
                if contact and self._census.silent_s(row.node) < SLACK_S:
                    self._require(contact.report.free_bytes >= FREE_BYTES_MIN, "RoomForTheShards", reason)

    def _check_new_coordinators(self, table: Table, reason: str) -> None:
        states = [each.state for each in table.groups.values() if each.id.role == COORDINATOR]
        self._require(GroupState.FORMING not in states, "OneNewCoordinatorGroupAtATime", reason)
        if GroupState.ACTIVE in states:
            self._require(table.policy.repairs, "RepairOffIsRespected", reason)
            self._require(self._is_healthy(table), "CoordinatorsGrowOnlyWhileHealthy", reason)

    def _is_healthy(self, table: Table) -> bool:
        in_service = [group.id for group in table.groups.values() if group.state is GroupState.ACTIVE]
        has_voters = all(self._living_voters(group) >= table.policy.replicas for group in in_service)
        return has_voters and not self._silent(table)

    def _living_voters(self, group: GroupId) -> int:
        since_s, ran_s = self._census.oldest_news_s() - UNNOTICED_S, self._census.ran_s
        voted_s = self._census.group(group).voted_s
        return sum(min(until_s, ran_s.get(store, -math.inf)) >= since_s for store, until_s in voted_s.items())

    def _check_repaired(self, table: Table, reason: str, row: Assignment) -> None:
        if row.number >= 0 and self._census.is_needed(self._census.group(row.group)):
            self._require(self._living_voters(row.group) >= table.policy.replicas, "DeletedOnlyAfterRepair", reason)

    def _check_placement(self, table: Table, change: Change, row: Assignment) -> None:
        node, reason, census = table.nodes[row.node], change.reason, self._census
        rows = [each for each in (*table.of_group(row.group), *change.assignments) if each.group == row.group]
        others = [table.nodes[each.node] for each in rows if each.is_live and each.replica != row.replica]
        self._require(all(other.address != node.address for other in others), "OneVoterPerHost", reason)
        if len(self._zones(table)) >= 3 and table.policy.replicas >= 3:
            in_zone = 1 + sum(other.zone.lower() == node.zone.lower() for other in others)
            self._require(in_zone <= max(1, (len(others) + 1) // 2), "NoZoneHoldsAMajority", reason)
        contact = census.contacts.get(node.id)
        self._require(contact and contact.report.free_bytes >= FREE_BYTES_MIN, "RoomForTheCopy", reason)
        for other in table.nodes.values():
            if other.address == node.address and other.id != node.id and other.state is NodeState.ACTIVE:
                is_dead = census.silent_s(other.id) >= _delay_s(table) - SLACK_S
                is_empty = not any(each.is_live for each in table.of_node(other.id))
                self._require(is_dead or is_empty, "LateMountGetsNothing", reason)

    def _zones(self, table: Table) -> set[str]:
        """A zone without live nodes counts until an operator decommissions a silent node there."""
        silent = [each for each in table.nodes.values() if self._census.silent_s(each.id) >= SILENT_S - 2 * SLACK_S]
        given_up = {each.zone.lower() for each in silent if each.state is NodeState.LEAVING}
        staying = (each for each in table.nodes.values() if each.state in (NodeState.ACTIVE, NodeState.DEAD))
        return {each.zone.lower() for each in staying if each not in silent or each.zone.lower() not in given_up} - {""}

    def _check_move(self, table: Table, reason: str, row: Assignment) -> None:
        joining = [each for each in table.assignments.values() if each.state is AssignmentState.JOINING]
        self._require(
            all(row.node != each.node and row.group != each.group for each in joining), "OneCopyAtATime", reason
        )
        sources = [each for each in table.of_group(row.group) if each.replica == row.replica]
        if any(table.nodes[each.node].state is NodeState.LEAVING for each in sources) and "decommissioned" in reason:
            return
        self._require(table.policy.repairs, "RepairOffIsRespected", reason)
        self._require(not self._is_partitioned(table), "NoRepairDuringPartition", reason)
        group = self._census.group(row.group)
        numbers = [each.number for each in sources if each.is_live]
        if "has not heard" in reason:
            since_s = min((group.unheard[each].first_s for each in numbers if each in group.unheard), default=math.inf)
            self._require(self._scheduler.now - since_s >= _delay_s(table) - SLACK_S, "RepairWaitsForTheDelay", reason)
        elif "keeps restarting" in reason or "accepts no new" in reason:
            since_s = min(self._census.ailing_s.get(each.id, math.inf) for each in sources)
            self._require(self._scheduler.now - since_s >= _delay_s(table) - SLACK_S, "RepairWaitsForTheDelay", reason)
        elif "is damaged" in reason or "has lost" in reason:
            stores = [group.membership.store_of(number) for number in numbers]
            self._require(not self._census.lost.isdisjoint(stores), "OnlyDamageIsRebuiltAtOnce", reason)
        elif "has only" in reason:
            self._require(self._living_voters(row.group) >= len(group.voters), "GrowthNeedsAllVoters", reason)
        else:
            self._check_calm(table, reason)

    def _is_partitioned(self, table: Table) -> bool:
        counted = [node for node in table.nodes.values() if node.state in (NodeState.ACTIVE, NodeState.LEAVING)]
        return 3 * len({node.address for node in self._silent(table)}) > len({node.address for node in counted})

    def _silent(self, table: Table) -> list[Node]:
        active = (node for node in table.nodes.values() if node.state is NodeState.ACTIVE)
        return [node for node in active if self._census.silent_s(node.id) >= SILENT_S]

    def _check_calm(self, table: Table, reason: str) -> None:
        booted_s = max(contact.booted_s for contact in self._census.contacts.values())
        is_calm = self._scheduler.now - booted_s >= _calm_s(table) - SLACK_S
        self._require(is_calm and self._is_healthy(table), "BalanceOnlyWhileHealthy", reason)

    def _check_transfer(self, reconciler: Reconciler, chain: Transfers) -> None:
        now_s, table = self._scheduler.now, reconciler._machine.nodes.table
        self._cluster.say(f"decision: {chain.reason}")
        self._cluster.probes.hit("nodes: leaders balanced")
        self._require(table.policy.repairs, "RepairOffIsRespected", chain.reason)
        since_s = now_s - self._transferred_s.get(reconciler, -math.inf)
        self._require(since_s >= _calm_s(table) - SLACK_S, "TransfersAreSpaced", chain.reason)
        self._transferred_s[reconciler] = self._census.decided_s = now_s
        if table.revision == self._census.table.revision:
            self._check_calm(table, chain.reason)

    # ---- directories

    def check_start(self, child: ChildProcess) -> None:
        """Check a daemon that has opened its directory."""
        assert child.daemon is not None
        store = child.daemon.store.identity.store_id
        is_same = child.volume.stores.get(child.directory, store) == store
        self._require(is_same, "LostDirectoryIsNotRecreated", f"{child.directory} on {child.host} has a new store")

    def check_deletion(self, machine: Machine, name: str) -> None:
        """Check a name in a node's directory just before the node deletes it."""
        census, what = self._census, f"{machine} deletes {name}"
        self._cluster.say(what)
        if name not in machine.volume.launches and name.removesuffix(DAMAGED_SUFFIX) not in machine.volume.launches:
            self._require(False, "UnknownDirectoryStays", what)
            return
        role, gid, _ = name.split("-")
        group = census.group(GroupId(role, int(gid)))
        if name.endswith(DAMAGED_SUFFIX):
            kept = Counter(
                each.rpartition("-")[0] for each in machine.volume.data.entries if each.endswith(DAMAGED_SUFFIX)
            )
            self._require(kept[name.rpartition("-")[0]] > 1, "LatestDamagedDirectoryStays", what)
            return
        store = machine.volume.stores.get(name)
        self._require(store not in census.condemned, "LatestDamagedDirectoryStays", what)
        self._require(group.id not in self.given_up, "LostGroupsDirectoryStays", what)
        if store in group.voters and census.is_needed(group):
            shards = f", which holds shards {list(group.held)}" if group.held else ""
            self._require(False, "NeededDirectoryStays", f"{what}, a voter of {group.id}{shards}")


def _delay_s(table: Table) -> float:
    return max(table.policy.repair_after_ms / 1000, DELAY_S_MIN)


def _calm_s(table: Table) -> float:
    return min(table.policy.repair_after_ms / 1000, CALM_S_MAX)
