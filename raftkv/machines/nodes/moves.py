"""The steps that move replicas: to repair and grow groups, to empty a node, and to balance the nodes.

A move assigns a new replica, waits for its empty daemon, and asks the group's leader to admit it. `raft/plans.py` does
the rest, and `bookkeeping` retires the old replica. A group has one move at a time. This module must never remove a
voter other than by replacing it, and does nothing for a group without a leader.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from enum import IntEnum
from itertools import islice
from typing import NamedTuple

from raftkv.machines.nodes.facts import (
    Facts,
    GroupFacts,
    Leadership,
    MemberFacts,
    NodeFacts,
    ReplicaFacts,
    repair_delay_s,
)
from raftkv.machines.nodes.steps import Handover, MembersRequest, Step, Wait
from raftkv.machines.nodes.targets import Targets, is_seed
from raftkv.protocol.node_records import (
    CONTROLLER,
    SHARDKV,
    Assignment,
    AssignmentState,
    Change,
    GroupState,
    NodeState,
    Peer,
    slot_address,
)
from raftkv.protocol.requests.cluster import AddReplica, ChangeMembers, RemoveReplica, ReplaceReplica
from raftkv.raft.membership import NOBODY


class Urgency(IntEnum):
    REPAIR = 0
    EVEN_SIZE = 1
    """An even number of voters tolerates no more failures than one voter fewer, and has more that can fail."""
    DECOMMISSION = 2
    GROWTH = 3
    BALANCE = 4


class Need(NamedTuple):
    """A replica to replace, or to add if there is no `member`. Only a damaged one `may_stay` on its node."""

    group: GroupFacts
    replica_id: int
    member: MemberFacts | None
    urgency: Urgency
    reason: str
    may_stay: bool = False

    @property
    def name(self) -> str:
        return f"{self.group.id.label}/{self.replica_id}"

    @property
    def source(self) -> NodeFacts | None:
        return None if self.member is None or self.member.replica is None else self.member.replica.node

    @property
    def others(self) -> list[NodeFacts]:
        return other_nodes(self.group, self.replica_id)


def other_nodes(group: GroupFacts, replica_id: int) -> list[NodeFacts]:
    return [each.node for each in group.placed if each.assignment.replica != replica_id]


def size_of(group: GroupFacts) -> int:
    return max((each.child.size_bytes for each in group.live if each.child is not None), default=0)


# ---- moves in progress


def in_progress(facts: Facts) -> Iterator[Step]:
    for group in facts.groups:
        if not group.is_in_service:
            continue
        leader, target = group.leader, group.joining
        if leader is None:
            yield from _resume_cancelled(group)
            yield from _without_leader(facts, group)
            continue
        plan = leader.membership.plan
        admitted = next((member for member in leader.members if plan and member.number == plan.joins), None)
        if admitted is not None and (target is None or admitted.store != target.assignment.store):
            yield Wait(f"{group.id} is dropping a replica whose move was cancelled")
            yield from _ask(group, leader, RemoveReplica, admitted.replica_id, admitted.address, admitted.store)
        elif target is not None:
            yield from _continue(facts, group, leader, target, is_admitted=admitted is not None)


def _resume_cancelled(group: GroupFacts) -> Iterator[Step]:
    """A move may be cancelled just as its replica becomes a voter. The group may then need it to elect a leader."""
    for replica in group.replicas:
        row, child = replica.assignment, replica.child
        if row.state is AssignmentState.RETIRED and row.number == NOBODY and child and child.number != NOBODY:
            reason = f"resume the cancelled {replica}, because {group.id} has admitted it, and has no leader"
            yield Change(reason, assignments=(row._replace(state=AssignmentState.JOINING),))


def _without_leader(facts: Facts, group: GroupFacts) -> Iterator[Step]:
    """A leader whose node hangs, or is cut off, can't report on its group. A follower has to take over."""
    unseen = {
        each.assignment.number: each for each in group.live if each.node.is_silent and each.assignment.number >= 0
    }
    for follower in group.live:
        row, status = follower.assignment, follower.status
        if status is not None and status.follows in unseen and status.problem is None and row.number >= 0:
            leader = unseen[status.follows]
            yield Wait(f"{group.id} is serving, but can't be repaired while its leader is on the silent {leader.node}")
            if leader.node.node.state is NodeState.LEAVING or (facts.policy.repairs and not facts.is_paused):
                yield Handover(group.id, row.address, row.replica)
            return
    yield Wait(f"{group.id} has no leader; it can't be repaired until a majority of its replicas is back")


def _continue(
    facts: Facts, group: GroupFacts, leader: Leadership, target: ReplicaFacts, *, is_admitted: bool
) -> Iterator[Step]:
    row = target.assignment
    failure = target.failure(facts.policy)
    if failure is None and any(other.host == target.node.host for other in other_nodes(group, row.replica)):
        failure = "its host has another replica of the group"
    if failure is not None and is_admitted:
        yield Wait(f"cancelling the new {target}, because {failure}")
        yield from _ask(group, leader, RemoveReplica, row.replica, row.address, row.store)
    elif failure is not None:
        retired = row._replace(state=AssignmentState.RETIRED)
        yield Change(f"cancel the new {target}, because {failure}", assignments=(retired,))
    elif is_admitted:
        yield Wait(f"the new {target} is joining: {leader.view.waits_for or 'it is catching up'}")
    elif not row.store or target.status is None:
        yield Wait(f"the new {target} is starting{target.cause}")
    else:
        yield Wait(f"the new {target} is waiting to be admitted")
        kind = ReplaceReplica if leader.membership.at(row.replica) else AddReplica
        yield from _ask(group, leader, kind, row.replica, row.address, row.store)


def _ask(
    group: GroupFacts, leader: Leadership, kind: type[ChangeMembers], replica_id: int, address: str, store: bytes
) -> Iterator[Step]:
    if leader.view.seen >= 0:
        body = kind(replica_id, address, leader.view.seen, store)
        yield MembersRequest(group.id, leader.replica.assignment.address, body)


# ---- repair, growth and decommissioning


def necessary(facts: Facts, targets: Targets) -> Iterator[Step]:
    needs: list[Need] = []
    for group in facts.groups:
        if group.is_in_service and group.leader is not None and not group.leader.is_changing and not group.joining:
            for found in _needs(facts, group, group.leader):
                if isinstance(found, Need):
                    needs.append(found)
                else:
                    yield found
    for need in sorted(needs, key=lambda need: (need.urgency, need.group.healthy)):
        yield _meet(facts, targets, need)


def _needs(facts: Facts, group: GroupFacts, leader: Leadership) -> Iterator[Need | Wait]:
    all_heard = all(voter.is_heard for voter in leader.voters)
    for voter in sorted(leader.voters, key=lambda voter: voter.is_heard):
        node = None if voter.replica is None else voter.replica.node
        name = f"{group.id.label}/{voter.replica_id} on {node or voter.address}"
        if node is not None and node.node.state is NodeState.LEAVING:
            if voter.is_heard and group.state is GroupState.LEAVING:
                continue
            if voter.is_heard and not all_heard:
                yield Wait(f"{name} stays until the other replicas of {group.id} respond")
            else:
                urgency = Urgency.DECOMMISSION if voter.is_heard else Urgency.REPAIR
                yield Need(group, voter.replica_id, voter, urgency, f"{node} is being decommissioned")
        elif voter.damage is not None:
            # A controller's successor on the same node needs its address, and so costs the group a vote at first.
            may_stay = group.id.role != CONTROLLER or all_heard or not voter.is_heard
            yield Need(group, voter.replica_id, voter, Urgency.REPAIR, f"it {voter.damage}", may_stay)
        elif is_dead(facts, voter):
            reason = f"its leader has not heard it for {repair_delay_s(facts.policy):g} s"
            yield Need(group, voter.replica_id, voter, Urgency.REPAIR, reason)
        elif voter.ailment is not None and not has_healthy_majority(group, leader):
            yield Wait(f"{name}: {voter.ailment.text}; it stays, because most replicas of {group.id} are failing")
        elif voter.ailment and voter.replica and voter.replica.has_ailed_for(repair_delay_s(facts.policy)):
            yield Need(group, voter.replica_id, voter, Urgency.REPAIR, voter.ailment.text)
        elif voter.ailment is not None:
            outlook = "it will be replaced if that lasts for the repair delay"
            yield Wait(f"{name}: {voter.ailment.text}; {outlook if facts.policy.repairs else 'repair is off'}")
        elif voter.unheard_s is not None and not facts.is_paused:
            left_s = math.ceil(repair_delay_s(facts.policy) - voter.unheard_s)
            outlook = f"it will be replaced in {left_s} s" if facts.policy.repairs else "repair is off"
            yield Wait(f"{name} is not responding{voter.replica.cause if voter.replica else ''}; {outlook}")
    voters = len(leader.voters)
    if voters < facts.policy.replicas and may_grow(leader):
        missing = min(set(range(facts.policy.replicas)) - {voter.replica_id for voter in leader.voters})
        reason = f"{group.id} has only {voters} voter{'s' if voters > 1 else ''}"
        yield Need(group, missing, None, Urgency.GROWTH if voters % 2 else Urgency.EVEN_SIZE, reason)


def may_grow(leader: Leadership) -> bool:
    """Otherwise the quorum could depend on the new voter."""
    return all(voter.is_heard for voter in leader.voters)


def has_healthy_majority(group: GroupFacts, leader: Leadership) -> bool:
    """Otherwise the cause is probably common to all machines, such as a name server, and a copy doesn't help."""
    return group.healthy >= leader.membership.quorum


def is_dead(facts: Facts, voter: MemberFacts) -> bool:
    """Only the group's leader can tell. A node that is silent may merely be cut off from the controllers."""
    return voter.unheard_s is not None and voter.unheard_s >= repair_delay_s(facts.policy)


def _meet(facts: Facts, targets: Targets, need: Need) -> Step:
    group, source = need.group, need.source
    assert group.leader is not None
    verb = "added" if need.member is None else "replaced"
    problem = f"{need.name}{f' on {source}' if source else ''} must be {verb}, because {need.reason}"
    if source is None or source.node.state is not NodeState.LEAVING:
        if not facts.policy.repairs:
            return Wait(f"{problem}, but repair is off")
        if facts.is_paused:
            return Wait(f"{problem}, but repair is paused")
    if group.leader.replica.damage is not None:
        return Wait(f"{problem}, but the leader is damaged; if no replica is intact, see `raftkv manual integrity`")
    excluded = None if need.may_stay else source
    if target := next((node for node in _ranked(targets, need, is_idle=True) if node is not excluded), None):
        if need.urgency is Urgency.GROWTH and isinstance(chosen := _next_odd_size(targets, need), str):
            return Wait(f"{problem}, but it needs two more, and {chosen}")
        return _begin(facts, targets, need, target)
    if any(node is not excluded for node in _ranked(targets, need)):
        return Wait(f"{problem}; it is queued behind another copy")
    return Wait(f"{problem}, but {targets.explain(group.id.role, need.others, size_of(group), excluded)}")


def _next_odd_size(targets: Targets, need: Need) -> list[NodeFacts] | str:
    """A group must not be left with an even number of voters, which makes it less available."""
    return targets.choose(need.group.id.role, need.others, len(need.others) + 2, size_of(need.group))


def _ranked(targets: Targets, need: Need, *, is_idle: bool = False) -> Iterator[NodeFacts]:
    return targets.ranked(need.group.id.role, need.others, size_of(need.group), need.source, is_idle=is_idle)


def _begin(facts: Facts, targets: Targets, need: Need, target: NodeFacts) -> Change:
    group, policy = need.group, facts.policy
    assert group.leader is not None
    slot = targets.free_slot(target, group.id.role, policy.next_assignment)
    addresses = {voter.replica_id: voter.address for voter in group.leader.voters}
    addresses[need.replica_id] = slot_address(target.node.address, slot)
    peers = tuple(Peer(*pair) for pair in sorted(addresses.items()))
    row = Assignment(
        policy.next_assignment, target.node.id, group.id, need.replica_id, slot, peers, False, AssignmentState.JOINING
    )
    if need.member is None:
        action = f"add {need.name} on {target}"
    elif need.source is None or need.source.node.address == target.node.address:
        action = f"rebuild {need.name} on {target}"
    else:
        action = f"move {need.name} from {need.source} to {target}"
    return Change(f"{action}, because {need.reason}", policy._replace(next_assignment=row.id + 1), assignments=(row,))


# ---- balancing


def optional(facts: Facts, targets: Targets) -> Change | None:
    """Return a move that improves the placement in a healthy cluster."""
    targets.require_both_zones()
    movable = [
        Need(group, voter.replica_id, voter, Urgency.BALANCE, "")
        for group in facts.groups
        if group.state is GroupState.ACTIVE and group.leader and not group.leader.is_changing and not group.joining
        for voter in sorted(group.leader.voters, key=lambda voter: bool(_leads(voter)))
        if voter.replica is not None
    ]
    for find in (_for_failure_domains, _for_seeds, _for_counts):
        for need, target in find(facts, targets, movable):
            if target is not need.source and not targets.is_busy(target):
                return _begin(facts, targets, need, target)
    return None


def _leads(voter: MemberFacts) -> bool:
    return voter.replica is not None and voter.replica.status is not None and voter.replica.status.leader is not None


def _for_failure_domains(facts: Facts, targets: Targets, movable: list[Need]) -> Iterator[tuple[Need, NodeFacts]]:
    for need in movable:
        assert need.source is not None
        if targets.conflict(need.source, need.others) is not None:
            reason = f"too many replicas of {need.group.id} share a host or zone"
            yield from ((need._replace(reason=reason), node) for node in islice(_ranked(targets, need), 1))


def _for_seeds(facts: Facts, targets: Targets, movable: list[Need]) -> Iterator[tuple[Need, NodeFacts]]:
    """Clients are given the addresses in `--join`, so a controller there saves them a hop."""
    for need in movable:
        if need.group.id.role == CONTROLLER and need.source is not None and not is_seed(need.source):
            moved = need._replace(reason="controllers belong on the nodes in --join")
            yield from ((moved, node) for node in islice(_ranked(targets, need), 1) if is_seed(node))


def _for_counts(facts: Facts, targets: Targets, movable: list[Need]) -> Iterator[tuple[Need, NodeFacts]]:
    """Even out the counts of shardkv replicas, then of the others, then the totals.

    Each move lowers the sums of their squares, in that order, so balancing ends.
    """
    counts, nodes = targets.counts, facts.active_nodes

    def load(node: NodeFacts, role: str) -> tuple[int, int]:
        return counts.like(node, role), counts.total(node)

    def improves(source: NodeFacts, target: NodeFacts, role: str) -> bool:
        like, total = load(target, role)
        return (like + 1, total + 1) < load(source, role)

    def urgency(need: Need) -> tuple[bool, int, int]:
        assert need.source is not None
        like, total = load(need.source, need.group.id.role)
        return need.group.id.role == SHARDKV, -like, -total

    roles = {need.group.id.role for need in movable} - {CONTROLLER}
    able = {role: [node for node in nodes if targets.obstacle(node, role, 0) is None] for role in sorted(roles)}
    emptiest = {role: min(each, key=lambda node: load(node, role)) for role, each in able.items() if each}
    for need in sorted(movable, key=urgency):
        role, source = need.group.id.role, need.source
        if source is None or role not in emptiest or not improves(source, emptiest[role], role):
            continue
        for target in islice(_ranked(targets, need), 1):
            if improves(source, target, role):
                kind = "shardkv replicas" if role == SHARDKV else "controllers and coordinators"
                (like, total), (fewer, fewer_total) = load(source, role), load(target, role)
                reason = f"the nodes are uneven: {total} to {fewer_total} replicas in all, {like} to {fewer} {kind}"
                yield need._replace(reason=reason), target
