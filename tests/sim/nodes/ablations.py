"""The safety rules of nodes and of the reconciler, each with a way to switch it off, and a seed that notices."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, NamedTuple

import pytest
from msgspec import structs

from raftkv.client.admin import drain, nodes
from raftkv.client.rpc import calls
from raftkv.daemons.controller.reconciler import Reconciler
from raftkv.daemons.coordinator import broadcasts
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.replica import reachability
from raftkv.daemons.replica.members import Members
from raftkv.daemons.replica.peers.bootstrap import Bootstrap
from raftkv.daemons.shardkv import disk_demands, disk_reserve
from raftkv.daemons.shardkv.disk_demands import Demand, Demands
from raftkv.daemons.shardkv.disk_reserve import DiskReserve, ReserveState, Stage
from raftkv.machines.collections.operations import BY_CONSUMER, QUIET
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.nodes import (
    bookkeeping,
    facts,
    moves,
    observer,
    operations,
    overview,
    permits,
    planner,
    scaling,
    targets,
)
from raftkv.machines.nodes.book import NodeBook
from raftkv.machines.nodes.facts import Facts, GroupFacts, ReplicaFacts
from raftkv.machines.nodes.observer import Observer
from raftkv.machines.nodes.targets import Targets
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.node import children, directory, node
from raftkv.node.directory import NodeDirectory, NodeFile, Recorded
from raftkv.node.front import Front
from raftkv.node.hangs import Activity, Silence
from raftkv.node.redis_port import RedisPort
from raftkv.protocol.errors import NotLeader
from raftkv.protocol.node_records import AssignmentState, Change, GroupState
from raftkv.protocol.replies.nodes import Fault
from raftkv.protocol.requests.nodes import DialBack, NodeReport
from raftkv.protocol.transport.channel import Channel
from raftkv.protocol.transport.peer_link import PeerLink
from raftkv.redis import pipeline
from raftkv.redis.execution import executor, router
from raftkv.sim.nodes.machine import ChildProcess
from raftkv.sim.scenario import Scenario, load, parse
from tests.patching import Patch, returning, setting


class Ablation(NamedTuple):
    """`invariant` must catch the patch. `seed` is tried first; after a change of the product, others are searched."""

    patch: Patch
    scenario: Scenario
    invariant: str
    seed: int = 1


def directed(
    *faults: str, machines: int = 4, groups: int = 1, replicas: int = 3, seconds: float = 30, **nodes: Any
) -> Scenario:
    """Return a scenario without clients in which these faults recur, once the first groups have formed."""
    document = {
        "virtual_seconds": seconds,
        "liveness_seconds": 45,
        "cluster": {
            "groups": groups,
            "replicas": replicas,
            "shards": 4,
            "election_timeout_ms": 1000,
            "wal_segment_kib": 32,
        },
        "nodes": {"machines": machines, "repair_after_s": 1, **nodes},
        "workload": {"clients": 0, "keys": 2},
        "nemesis": {"every_s": 1, "at_once": len(faults), "start_s": 10, "faults": dict.fromkeys(faults, 1)},
    }
    return parse(document, f"{' and '.join(faults) or 'no faults'} on {machines} machines")


# ---- the node


def orders_not_recorded(patch: pytest.MonkeyPatch) -> None:
    write = NodeDirectory.write
    patch.setattr(NodeDirectory, "write", lambda self, file: write(self, file._replace(replicas=())))


def orphans_keep_running(patch: pytest.MonkeyPatch) -> None:
    stop = ChildProcess.stop
    patch.setattr(ChildProcess, "stop", lambda self: stop(self) if self.machine.node else None)


def directory_has_no_address(patch: pytest.MonkeyPatch) -> None:
    def read(self: NodeDirectory, address: str) -> NodeFile:
        patch.setattr(directory, "_decode", lambda path, data: decode(path, data)._replace(address=address))
        return strict_read(self, address)

    decode, strict_read = directory._decode, NodeDirectory.read
    patch.setattr(NodeDirectory, "read", read)


def reports_need_no_key(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(NodeReport, "needs_key", False)


def misconfiguration_is_damage(patch: pytest.MonkeyPatch) -> None:
    patch.setitem(facts._DATA_FAULTS, Fault.MISCONFIGURED, "is damaged")


def unknown_directories_deleted(patch: pytest.MonkeyPatch) -> None:
    def delete(self: NodeDirectory, replicas: tuple[Recorded, ...]) -> list[str]:
        for name in unknown(self, replicas):
            self._disk.remove_tree(f"{self.path}/{name}")
        return []

    unknown = NodeDirectory.unknown
    patch.setattr(NodeDirectory, "unknown", delete)


def damaged_directory_deleted(patch: pytest.MonkeyPatch) -> None:
    delete = NodeDirectory.delete
    patch.setattr(NodeDirectory, "delete", lambda self, replica: delete(self, replica._replace(verdict=Fault.NONE)))


# ---- the reconciler


def removal_is_unconditional(patch: pytest.MonkeyPatch) -> None:
    """`seen` and the store ID each make a repeated REMOVE harmless."""
    remove = Members._remove
    patch.setattr(Members, "_remove", lambda self, body: remove(self, structs.replace(body, seen=-1, store=b"")))


def silent_node_is_dead(patch: pytest.MonkeyPatch) -> None:
    def is_dead(known: Facts, voter: facts.MemberFacts) -> bool:
        return voter.replica is not None and voter.replica.node.silent_s >= facts.repair_delay_s(known.policy)

    patch.setattr(moves, "is_dead", is_dead)


def repair_off_ignored(patch: pytest.MonkeyPatch) -> None:
    def always_on(known: Facts, *rest: Any) -> Any:
        return meet(replace(known, table=replace(known.table, policy=known.policy._replace(repairs=True))), *rest)

    meet = moves._meet
    patch.setattr(moves, "_meet", always_on)


def only_living_zones_count(patch: pytest.MonkeyPatch) -> None:
    def create(self: Targets, known: Facts) -> None:
        init(self, known)
        if len({each.zone for each in known.nodes if each.report is not None}) < 3:
            self.zones = 0

    init = Targets.__init__
    patch.setattr(Targets, "__init__", create)


def difference_of_one_balanced(patch: pytest.MonkeyPatch) -> None:
    def for_counts(known: Facts, able: Targets, movable: list[moves.Need]) -> Iterator[Any]:
        for need in movable:
            for target in moves._ranked(able, need):
                if need.source and able.counts.total(target) < able.counts.total(need.source):
                    yield need._replace(reason="they differ"), target

    patch.setattr(moves, "_for_counts", for_counts)


def gids_reused(patch: pytest.MonkeyPatch) -> None:
    """The policy's counter and the list of groups that have bootstrapped each prevent that."""
    patch.setattr(scaling, "count", lambda start: itertools.count(1))
    patch.setattr(ShardMapMachine, "known_groups", [])


def absence_is_removal(patch: pytest.MonkeyPatch) -> None:
    """The observer already discards a membership that is older than a voter of the table."""
    patch.setattr(bookkeeping, "is_removed", lambda membership, number: number not in membership.members)
    patch.setattr(observer, "is_outdated", lambda membership, replicas: False)


def outdated_membership_trusted(patch: pytest.MonkeyPatch) -> None:
    """The planner also ignores the rejection of a member that its leader still reports as heard."""

    def damage(self: facts.MemberFacts) -> str | None:
        return self.replica.damage if self.replica else None

    patch.setattr(observer, "is_outdated", lambda membership, replicas: False)
    patch.setattr(facts.MemberFacts, "damage", property(damage))


def late_admission_overlooked(patch: pytest.MonkeyPatch) -> None:
    """A cancelled target that became a voter is revived, and the member ID in its directory keeps it until then."""
    new_voter = bookkeeping._new_voter
    patch.setattr(bookkeeping, "_new_voter", lambda members, row: new_voter(members, row) if row.is_live else None)
    patch.setattr(children.Child, "_member_id", lambda self: -1)


def lost_group_deleted(patch: pytest.MonkeyPatch) -> None:
    def retire(self: NodeBook, view: Any, change: Change, time_ms: int) -> None:
        if "gave up" in change.reason:
            rows = (self.table.assignments[each] for each in change.dropped_assignments)
            retired = tuple(row._replace(state=AssignmentState.RETIRED) for row in rows)
            change = change._replace(assignments=retired, dropped_assignments=())
        write(self, view, change, time_ms)

    write = NodeBook.write
    patch.setattr(NodeBook, "write", retire)


def deleted_before_repair(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(GroupFacts, "is_repaired", lambda self, policy: self.is_in_service or self.healthy >= policy.replicas)


def only_active_groups_repaired(patch: pytest.MonkeyPatch) -> None:
    def is_in_service(self: GroupFacts) -> bool:
        return self.state is GroupState.ACTIVE

    patch.setattr(GroupFacts, "is_in_service", property(is_in_service))


def every_process_may_report(patch: pytest.MonkeyPatch) -> None:
    def on_report(self: Reconciler, *request: Any) -> Any:
        self._reporters.clear()
        return checked(self, *request)

    checked = Reconciler._on_report
    patch.setattr(Reconciler, "_on_report", on_report)


def pause_holds_everything(patch: pytest.MonkeyPatch) -> None:
    necessary = moves.necessary
    patch.setattr(observer, "too_many_silent", lambda nodes: 3 * sum(each.is_silent for each in nodes) > len(nodes))
    patch.setattr(moves, "necessary", lambda known, able: iter(()) if known.is_paused else necessary(known, able))


# ---- partial failures and maintenance


def silence_is_a_hang(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ChildProcess, "activity", lambda self: Activity(0.0, False))


def any_failed_dial_moves_the_leader(patch: pytest.MonkeyPatch) -> None:
    def own_fault(findings: list[reachability._Finding]) -> Any:
        return ([each.member for each in findings], "a dial failed") if any(each.there for each in findings) else None

    patch.setattr(reachability, "own_fault", own_fault)


def leader_asks_only_by_name(patch: pytest.MonkeyPatch) -> None:
    dial = reachability.Reachability._dial
    patch.setattr(reachability.Reachability, "_dial", lambda self, member, via="": dial(self, member))


def followers_dial_only_the_leader(patch: pytest.MonkeyPatch) -> None:
    ask = reachability.Reachability._ask
    patch.setattr(reachability.Reachability, "_ask", lambda self, member, _: ask(self, member, DialBack()))


def fullest_disk_stops_writes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(disk_reserve, "fullest_needed", lambda known, quorum: min(known, key=lambda each: each.room))


def new_leader_awaits_all_voters(patch: pytest.MonkeyPatch) -> None:
    note = DiskReserve._note

    def note_only(self: DiskReserve, member: int, room: Any) -> None:
        note(self, member, room)
        self._stage = self._stage if self._is_settled else Stage.NOTHING

    patch.setattr(DiskReserve, "_note", note_only)


def restarted_leader_pops_at_once(patch: pytest.MonkeyPatch) -> None:
    init = ReserveState.__init__

    def informed(self: ReserveState, options: DaemonOptions, machine: KvMachine) -> None:
        init(self, options, machine)
        self.informed_s = 0.0

    patch.setattr(ReserveState, "__init__", informed)


def demand_as(change: Callable[[Demand], Demand]) -> Patch:
    def patch_of(patch: pytest.MonkeyPatch) -> None:
        of = Demands.of
        patch.setattr(Demands, "of", lambda *arguments: change(of(*arguments)))

    return patch_of


def drain_waits_for_health_only(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(nodes, "ask_for_permit", lambda client, node: asyncio.sleep(0, ""))


def drain_ignores_health(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(permits, "why_needed", lambda overview, nodes: None)
    patch.setattr(drain, "why_needed", lambda overview, nodes: None)


def drain_ignores_leaders(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(drain, "_leaders", lambda replicas: [])


def leaving_predecessor_is_awaited(patch: pytest.MonkeyPatch) -> None:
    def has_predecessor(self: Targets, node: facts.NodeFacts) -> bool:
        return any(other is not node for other in self._holding[node.key].values())

    patch.setattr(Targets, "has_predecessor", has_predecessor)


def addresses_compared_as_text(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Reconciler, "_check_address_is_free", lambda self, node: None)
    patch.setattr(operations, "check_node", lambda node, others=(): None)


def ignores_taken_port(patch: pytest.MonkeyPatch) -> None:
    open_port = RedisPort._open

    async def open_silently(self: RedisPort, **options: Any) -> str:
        await open_port(self, **options)
        return ""

    patch.setattr(RedisPort, "_open", open_silently)


def closes_lent_sockets(patch: pytest.MonkeyPatch) -> None:
    lend = RedisPort._lend

    async def lend_and_close(self: RedisPort, *arguments: Any, **options: Any) -> str:
        problem = await lend(self, *arguments, **options)
        self._close()
        return problem

    patch.setattr(RedisPort, "_lend", lend_and_close)


# ---- more coordinator groups, and more replicas


def coordinators_grow_at_any_time(patch: pytest.MonkeyPatch, condition: Callable[[Facts], bool]) -> None:
    def steps(known: Facts, able: Targets) -> Iterator[Any]:
        yield from scaling_steps(known, able)
        if condition(known) and scaling.is_scaled(known):
            yield from scaling.more_coordinators(known)

    scaling_steps = scaling.steps
    patch.setattr(scaling, "steps", steps)


def coordinators_grow_during_outages(patch: pytest.MonkeyPatch) -> None:
    coordinators_grow_at_any_time(patch, lambda known: known.policy.repairs)


def coordinators_grow_without_repair(patch: pytest.MonkeyPatch) -> None:
    coordinators_grow_at_any_time(patch, planner.is_healthy)


def forming_coordinators_overlooked(patch: pytest.MonkeyPatch) -> None:
    def without_forming(function: Callable[[Facts], Any]) -> Callable[[Facts], Any]:
        return lambda known: function(
            replace(known, groups=tuple(each for each in known.groups if each.state is not GroupState.FORMING))
        )

    patch.setattr(scaling, "more_coordinators", without_forming(scaling.more_coordinators))
    patch.setattr(planner, "is_healthy", without_forming(planner.is_healthy))


def scale_waits_for_coordinators(patch: pytest.MonkeyPatch) -> None:
    def is_scaled(known: Facts) -> bool:
        wanted = scaling.coordinators_for(known.policy.groups)
        return scaling.is_scaled(known) and len(known.cluster.coordinators) >= wanted

    patch.setattr(overview, "is_scaled", is_scaled)


def with_writes(scenario: Scenario) -> Scenario:
    return replace(scenario, nodes=replace(scenario.nodes, writable_within_s=30))


def with_redis(scenario: Scenario) -> Scenario:
    return replace(scenario, workload=replace(scenario.workload, redis=1.0))


CALM = directed(seconds=15)
GROWING = directed("add_machine", machines=3, groups=2)
SCALING = directed("scale", groups=2, machines=3)
LEAVES = directed("leave_group", "scale", groups=3, machines=3)
LATE_REPORTS = directed("late_reports", machines=3, groups=2)
BAD_ORDERS = directed("bad_orders", machines=3, seconds=15)
OUTAGES = directed("power_loss", repair_after_s=8)

WRONG_NAME = with_writes(directed("wrong_name", groups=2, seconds=70))
NAME_SERVER = directed("break_name_server", seconds=35)
FULL_DISKS = directed("fill_disks", machines=3, groups=2, seconds=60)
LOW_DISKS = replace(
    load("queues-nodes"),
    name="jobs on low disks",
    virtual_seconds=70,
    faults_min=0,
    operations_min=0,
    cluster=replace(load("queues-nodes").cluster, election_timeout_ms=(200, 300)),  # shorter than an announcement's gap
    queues=replace(load("queues-nodes").queues, mix={"push": 1}, think_s=(5, 5)),
    nemesis=replace(load("queues-nodes").nemesis, at_once=1, faults={"shrink_disks": 1}),
)
DRAINS = replace(
    directed("drain_and_restart", machines=5, groups=2, seconds=45, repair_after_s=30), liveness_seconds=150
)
ABANDONED = replace(directed("abandon_permit", machines=3, seconds=90), liveness_seconds=150)
NEW_DISK = directed("replace_disk", machines=3, seconds=65, repair_after_s=300)

FULL_NODES = directed("scale_and_wait", machines=3, groups_max=4, replicas_max=6, seconds=20)
MORE_REPLICAS = replace(directed("set_replicas", machines=4, replicas=1, seconds=45), liveness_seconds=90)

ABLATIONS = {
    "coordinator groups are added during an outage": Ablation(
        coordinators_grow_during_outages,
        replace(
            directed("scale_during_outage", machines=5, groups=3, groups_max=4, repair_after_s=30), liveness_seconds=150
        ),
        "CoordinatorsGrowOnlyWhileHealthy",
    ),
    "coordinator groups are added while repair is off": Ablation(
        coordinators_grow_without_repair,
        replace(directed("scale", "repair_off", machines=3, groups=3, groups_max=4), liveness_seconds=90),
        "RepairOffIsRespected",
    ),
    "several coordinator groups form at once": Ablation(
        forming_coordinators_overlooked, directed(machines=3, groups=4, seconds=15), "OneNewCoordinatorGroupAtATime"
    ),
    "scale waits for a coordinator group without room": Ablation(
        scale_waits_for_coordinators, FULL_NODES, "CommandsEnd"
    ),
    "number of replicas can be lowered": Ablation(
        returning(operations, "check_replicas", None), directed("set_replicas", machines=3), "ReplicasOnlyRise"
    ),
    "number of replicas is raised without room": Ablation(
        returning(operations, "_check_room", None), MORE_REPLICAS, "GrowthEnds"
    ),
    "number of replicas is raised while a group forms": Ablation(
        returning(operations, "_check_none_is_forming", None),
        replace(directed("raise_replicas_while_forming", machines=3, replicas=1, seconds=20), liveness_seconds=60),
        "FullRedundancy",
    ),
    "voter is added beside a silent one": Ablation(
        returning(moves, "may_grow", True),
        replace(directed("raise_replicas_during_outage", machines=6, repair_after_s=20), liveness_seconds=200),
        "GrowthNeedsAllVoters",
    ),
    "leader that accepts no connections keeps leading": Ablation(
        returning(reachability, "own_fault", None), WRONG_NAME, "RequestsAreServed"
    ),
    "any failed dial moves the leader": Ablation(
        any_failed_dial_moves_the_leader, NAME_SERVER, "CommonCauseMovesNothing"
    ),
    "leader without a resolver can't ask its followers": Ablation(
        leader_asks_only_by_name,
        directed("break_resolver", machines=3, seconds=100, repair_after_s=300),
        "BrokenResolverEndsLeadership",
    ),
    "followers' wrong names are blamed on the leader": Ablation(
        followers_dial_only_the_leader, directed("lose_names", machines=3, seconds=50), "LeadersSettle"
    ),
    "unreachable follower counts as healthy": Ablation(
        returning(reachability.Reachability, "unreachable", ()), WRONG_NAME, "UnreachableIsRepaired"
    ),
    "failing majority is replaced": Ablation(
        returning(moves, "has_healthy_majority", True), NAME_SERVER, "CommonCauseMovesNothing"
    ),
    "failing replica is replaced without the delay": Ablation(
        setting(ReplicaFacts, "has_ailed_for", lambda self, duration_s: self.ailment is not None),
        replace(directed("crash_loop", seconds=50, repair_after_s=20), liveness_seconds=150),
        "RepairWaitsForTheDelay",
    ),
    "connection to the wrong daemon is kept": Ablation(
        returning(Channel, "misdirected", None),
        directed("swap_names", machines=3, seconds=40),
        "WrongRecordIsForgotten",
    ),
    "peer's new address is not tried": Ablation(
        returning(PeerLink, "_via", ""), directed("new_ip", machines=3), "NewAddressIsFound"
    ),
    "any contact ends a crash loop": Ablation(
        setting(observer, "STABLE_S", 0.0), directed("crash_loop", seconds=80, repair_after_s=31), "CrashLoopIsRepaired"
    ),
    "hung daemon is left alone": Ablation(
        returning(Silence, "verdict", None), directed("hang_child", machines=3, seconds=60), "HungDaemonIsKilled"
    ),
    "slow daemon is taken for hung": Ablation(
        silence_is_a_hang, directed("starve_machines", machines=3, seconds=60), "SlowDaemonIsNotKilled"
    ),
    "decommission waits for a broken disk": Ablation(
        returning(bookkeeping, "cannot_clean_up", False), directed("read_only_disk", seconds=60), "DecommissionEnds"
    ),
    "no disk reserve": Ablation(
        demand_as(lambda demand: replace(demand, adds_strings=False)), FULL_DISKS, "ReserveIsForDeletions"
    ),
    "journals may use the reserve": Ablation(
        returning(Demands, "add_copies", None), FULL_DISKS, "ReserveIsForDeletions"
    ),
    "deletions can't use the reserve": Ablation(
        returning(Demands, "of", Demand(adds_strings=True)), FULL_DISKS, "ReserveIsForDeletions"
    ),
    "coordinator repeats a request that the reserve refuses": Ablation(
        returning(broadcasts, "is_out_of_space", False), FULL_DISKS, "RefusalIsDefinite"
    ),
    "new leader awaits all voters before it keeps the reserve": Ablation(
        new_leader_awaits_all_voters, FULL_DISKS, "NewLeaderKeepsTheReserve"
    ),
    "large strings stop last": Ablation(
        setting(disk_demands, "SMALL_WRITE_BYTES", 1 << 30), LOW_DISKS, "ProducersStopFirst"
    ),
    "producers stop last": Ablation(returning(Demands, "_length", 0), LOW_DISKS, "ProducersStopFirst"),
    "sorted sets are no queues": Ablation(setting(disk_demands, "POPPED_KEYS_MAX", 0), LOW_DISKS, "ProducersStopFirst"),
    "refused push fails its batch": Ablation(returning(executor, "is_out_of_space", False), LOW_DISKS, "BacklogDrains"),
    "refused write fails its pipeline": Ablation(
        returning(router, "is_out_of_space", False), LOW_DISKS, "BacklogDrains"
    ),
    "gateway waits for space": Ablation(returning(calls, "is_out_of_space", False), LOW_DISKS, "BacklogDrains"),
    "LMOVE counts as a producer": Ablation(
        setting(disk_demands, "EXEMPT_FLAGS", BY_CONSUMER), LOW_DISKS, "BacklogDrains"
    ),
    "consumers count as producers": Ablation(
        setting(disk_demands, "EXEMPT_FLAGS", QUIET), LOW_DISKS, "PoppedJobIsRecorded"
    ),
    "pops never stop": Ablation(
        demand_as(lambda demand: replace(demand, pops=False)), LOW_DISKS, "PoppedJobIsRecorded"
    ),
    "schedulers never stop": Ablation(setting(disk_demands, "REMOVALS", ()), LOW_DISKS, "PoppedJobIsRecorded"),
    "pops stop only in the full group": Ablation(
        returning(DiskReserve, "_announce", None), LOW_DISKS, "PoppedJobIsRecorded"
    ),
    "restarted leader pops at once": Ablation(restarted_leader_pops_at_once, LOW_DISKS, "PoppedJobIsRecorded", 2),
    "pause only expires": Ablation(setting(disk_reserve, "HANDOVER_S", 60), LOW_DISKS, "BacklogDrains"),
    "pause ends without a handover": Ablation(
        setting(disk_reserve, "HANDOVER_S", 0), LOW_DISKS, "PoppedJobIsRecorded", 4
    ),
    "pipeline is told to retry": Ablation(
        setting(pipeline, "within_a_pipeline", lambda refusal: refusal), LOW_DISKS, "PipelineIsNotResent"
    ),
    "no grace after pops stop": Ablation(setting(disk_reserve, "GRACE_S", 0), LOW_DISKS, "PoppedJobIsRecorded", 2),
    "elements have only the grace": Ablation(
        setting(disk_reserve, "FLOOR_BYTES", 1 << 40), LOW_DISKS, "PoppedJobIsRecorded"
    ),
    "allowance has no floor": Ablation(setting(disk_reserve, "FLOOR_BYTES", 0), LOW_DISKS, "ReserveHasAFloor"),
    "reserve refuses an applied pop": Ablation(
        returning(KvMachine, "is_repeated", False), LOW_DISKS, "RetryGetsItsReply"
    ),
    "one full disk stops its group": Ablation(fullest_disk_stops_writes, FULL_DISKS, "FullMinorityStopsNothing"),
    "taken Redis port is ignored": Ablation(
        ignores_taken_port,
        with_redis(directed("take_port", machines=3, seconds=40)),
        "ReadyNodeServes",
    ),
    "node closes the Redis sockets that it has lent": Ablation(
        closes_lent_sockets, with_redis(directed("add_machine", "scale", machines=3, groups=2)), "ReadyNodeListens"
    ),
    "second node at one address registers": Ablation(
        addresses_compared_as_text, directed("copy_settings", machines=3, seconds=16), "OneNodePerAddress"
    ),
    "node with a new disk is ready at once": Ablation(
        returning(permits, "why_unready", ""), NEW_DISK, "NewDiskIsNotReady"
    ),
    "decommissioned predecessor is awaited": Ablation(
        leaving_predecessor_is_awaited, NEW_DISK, "PreviousNodeCanBeDecommissioned"
    ),
    "drain takes no permit": Ablation(drain_waits_for_health_only, DRAINS, "DrainKeepsAMajority"),
    "several permits in one group": Ablation(returning(permits, "rival_permit", None), DRAINS, "OnePermitPerGroup"),
    "permit is granted beside an unready replica": Ablation(drain_ignores_health, DRAINS, "DrainKeepsAMajority", 4),
    "drain leaves the leaders": Ablation(drain_ignores_leaders, DRAINS, "DrainMovesLeaders"),
    "permit never expires": Ablation(setting(permits, "PERMIT_S", math.inf), ABANDONED, "PermitExpires"),
    "init ignores nodes that look for their controllers": Ablation(
        setting(Front, "foreign", ""), directed("init_unmounted_seeds"), "GroupBootstrapsOnce"
    ),
    "a joining replica may bootstrap": Ablation(
        setting(Bootstrap, "may_form", True), directed("decommission", machines=2, replicas=1), "GroupBootstrapsOnce"
    ),
    "lost directory recreated": Ablation(
        returning(children, "is_lost", False), directed("delete_replica"), "LostDirectoryIsNotRecreated"
    ),
    "orders not recorded": Ablation(orders_not_recorded, directed("power_all", seconds=15), "FullRedundancy"),
    "children outlive their node": Ablation(
        orphans_keep_running, directed("kill_node", seconds=12), "NothingIsLeftOver"
    ),
    "directory not bound to its address": Ablation(
        directory_has_no_address, directed("clone_machine"), "OneProcessPerStore"
    ),
    "reports accepted without the cluster key": Ablation(
        reports_need_no_key, directed("keyless_machine", machines=3, keyed=1.0, seconds=15), "OnlyKeyHoldersRegister"
    ),
    "orders not validated": Ablation(returning(node, "_check_duties", None), BAD_ORDERS, "BadOrdersAreIgnored"),
    "bad orders are fatal": Ablation(setting(node, "Malformed", ValueError), BAD_ORDERS, "UnexpectedExit"),
    "redirect always names the leader": Ablation(
        setting(Front, "_redirect", lambda self, verb: NotLeader(self._leader or None)),
        directed("cut_client_from_leader", repair_after_s=30),
        "RedirectsLeadToAController",
    ),
    "misconfigured replica rebuilt at once": Ablation(
        misconfiguration_is_damage, directed("misconfigure_child"), "OnlyDamageIsRebuiltAtOnce"
    ),
    "unknown directory deleted": Ablation(unknown_directories_deleted, CALM, "UnknownDirectoryStays"),
    "damaged directory deleted": Ablation(
        damaged_directory_deleted, directed("damage_replica"), "LatestDamagedDirectoryStays"
    ),
    "lost group's directories deleted": Ablation(
        lost_group_deleted, directed("give_up_group", groups=2), "LostGroupsDirectoryStays"
    ),
    "two processes report as one node": Ablation(
        every_process_may_report, directed("twin_node", machines=3, seconds=16), "OneProcessPerNode"
    ),
    "group that has left not repaired": Ablation(
        only_active_groups_repaired,
        directed("fail_leaving_replica", groups=2, seconds=45),
        "LeavingGroupIsRepaired",
    ),
    "leader on a silent node keeps its leadership": Ablation(
        returning(moves, "_without_leader", iter(())),
        directed("pause_leaders_node", machines=5, seconds=45),
        "HungNodeDoesNotBlockRepair",
    ),
    "decommission doesn't override the pause": Ablation(
        pause_holds_everything,
        replace(directed("decommission_during_pause", machines=5, seconds=52), liveness_seconds=60),
        "DecommissionOverridesThePause",
    ),
    "stale decision applied": Ablation(returning(ShardMapMachine, "is_current", True), LEAVES, "OnlyOperatorsScale", 2),
    "table doesn't follow Join and Leave": Ablation(returning(NodeBook, "follow_map", None), LEAVES, "TableFollowsMap"),
    "REMOVE without seen and store ID": Ablation(removal_is_unconditional, LATE_REPORTS, "GroupNeverShrinks", 4),
    "no repair delay": Ablation(
        setting(moves, "is_dead", lambda known, voter: not voter.is_heard), OUTAGES, "RepairWaitsForTheDelay"
    ),
    "silent node taken for dead": Ablation(silent_node_is_dead, directed("pause_node"), "RepairWaitsForTheDelay"),
    "delay runs while the group has no leader": Ablation(
        setting(observer, "ELECTION_GAP_S", math.inf), directed("lose_quorum", seconds=45), "RepairWaitsForTheDelay"
    ),
    "no pause when over a third is silent": Ablation(
        returning(observer, "too_many_silent", False),
        directed("isolate_over_a_third", machines=5),
        "NoRepairDuringPartition",
    ),
    "repair off ignored": Ablation(repair_off_ignored, directed("repair_off", "bad_table"), "RepairOffIsRespected"),
    "empty directory at a known address gets replicas": Ablation(
        returning(Targets, "has_predecessor", False),
        directed("late_mount", "scale", repair_after_s=15),
        "LateMountGetsNothing",
    ),
    "several voters on one host": Ablation(returning(Targets, "conflict", None), CALM, "OneVoterPerHost"),
    "zones ignored": Ablation(
        returning(Targets, "zone_limit", 1_000), directed(machines=4, seconds=15, zoned=1.0), "NoZoneHoldsAMajority"
    ),
    "zones compared by spelling": Ablation(
        setting(facts, "canonical_zone", str), directed(machines=4, seconds=15, zoned=1.0), "NoZoneHoldsAMajority"
    ),
    "scaling down onto a full disk": Ablation(
        returning(operations, "_check_data_fits", None), directed("low_disk", "scale", groups=2), "RoomForTheShards", 2
    ),
    "silent nodes' zones don't count": Ablation(
        only_living_zones_count, directed("return_after_replacement", zoned=1.0), "NoZoneHoldsAMajority", 7
    ),
    "several copies onto one node": Ablation(returning(Targets, "is_busy", False), GROWING, "OneCopyAtATime"),
    "copy onto a full disk": Ablation(
        setting(targets, "FREE_BYTES_MIN", 0), directed("low_disk", "scale"), "RoomForTheCopy"
    ),
    "move to a dead target not cancelled": Ablation(
        returning(ReplicaFacts, "failure", None), directed("kill_target", machines=3, groups=2), "NothingIsLeftOver"
    ),
    "group with a dead initial member not abandoned": Ablation(
        returning(ReplicaFacts, "failure", None), directed("kill_forming_member", seconds=15), "FullRedundancy"
    ),
    "balancing while a group is unhealthy": Ablation(
        returning(planner, "is_healthy", True),
        directed("lose_quorum", machines=3, seconds=40),
        "BalanceOnlyWhileHealthy",
    ),
    "balancing right after a disturbance": Ablation(
        setting(planner, "CALM_S", 0.0), GROWING, "BalanceOnlyWhileHealthy"
    ),
    "differences of one balanced": Ablation(
        difference_of_one_balanced, replace(CALM, virtual_seconds=5, liveness_seconds=25), "DecisionsEnd"
    ),
    "leadership transfers not spaced": Ablation(
        returning(Observer, "transferred", None),
        directed(groups=3, machines=3, repair_after_s=8),
        "TransfersAreSpaced",
        2,
    ),
    "new group joins before it has formed": Ablation(returning(scaling, "is_ready", True), CALM, "GroupJoinsComplete"),
    "gids reused": Ablation(gids_reused, SCALING, "GidIsNeverReused"),
    "group ends before its shards have migrated": Ablation(
        returning(scaling, "may_end", True),
        directed("scale", "lose_quorum", groups=3, machines=3),
        "NeededDirectoryStays",
    ),
    "absence from a membership taken for removal": Ablation(absence_is_removal, LATE_REPORTS, "VoterIsNeverRetired"),
    "outdated membership trusted": Ablation(outdated_membership_trusted, LATE_REPORTS, "OnlyDamageIsRebuiltAtOnce"),
    "cancelled target deleted although it was admitted": Ablation(
        late_admission_overlooked, directed("late_request", machines=3, groups=2), "NeededDirectoryStays"
    ),
    "cancelled target stays stopped although it votes": Ablation(
        returning(moves, "_resume_cancelled", iter(())),
        directed("fill_target", machines=1, groups=3, replicas=1),
        "FullRedundancy",
    ),
    "replaced directory deleted before the group is repaired": Ablation(
        deleted_before_repair, directed("return_beside_outage", seconds=50), "DeletedOnlyAfterRepair"
    ),
}
