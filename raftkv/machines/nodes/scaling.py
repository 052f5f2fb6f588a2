"""The steps that create, join, remove and end groups, until the cluster has those of the policy.

A group that has left may hold the only copy of a shard. It must keep running until every migration is complete.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import count

from raftkv.machines.nodes.facts import Facts, GroupFacts
from raftkv.machines.nodes.steps import Step, Wait
from raftkv.machines.nodes.targets import Targets
from raftkv.protocol.limits import COORDINATORS_MAX
from raftkv.protocol.node_records import (
    COORDINATOR,
    SHARDKV,
    AssignmentState,
    Change,
    Group,
    GroupId,
    GroupState,
    NodeState,
    initial_assignments,
)

FORMING, ACTIVE, LEAVING, ENDED = GroupState


def steps(facts: Facts, targets: Targets) -> Iterator[Step]:
    yield from _coordinators(facts, targets)
    yield from _shard_groups(facts, targets)
    yield from _migrations(facts)
    if (leaving := facts.groups_in(SHARDKV, LEAVING)) and may_end(facts):
        for group in leaving:
            yield _end(group, f"end {group.id}, because it has left and all its shards have migrated")


def is_scaled(facts: Facts) -> bool:
    """Whether the groups of the policy serve their shards, and no other group is in service."""
    shard_groups = facts.groups_in(SHARDKV, FORMING, ACTIVE, LEAVING)
    return (
        len(shard_groups) == facts.policy.groups
        and all(group.state is ACTIVE and group.is_settled(facts.cluster.config_num) for group in shard_groups)
        and any(group.leader is not None for group in facts.groups_in(COORDINATOR, ACTIVE))
    )


def may_end(facts: Facts) -> bool:
    """Whether groups that have left are no longer needed. Destinations repeat their releases until a source answers."""
    groups = facts.groups_in(SHARDKV, ACTIVE, LEAVING)
    return not facts.cluster.unsettled and all(group.is_settled(facts.cluster.config_num) for group in groups)


def _migrations(facts: Facts) -> Iterator[Wait]:
    """Yield a line for each group that is still sending or receiving shards."""
    config_num = facts.cluster.config_num
    for group in facts.groups_in(SHARDKV, ACTIVE, LEAVING):
        if group.leader is not None and not group.is_settled(config_num):
            imported_mib = group.leader.view.imported_bytes >> 20
            progress = f"; it has received {imported_mib} MiB" if imported_mib else ""
            yield Wait(f"{group.id} is migrating shards for configuration {config_num}{progress}")
    for gid in facts.cluster.unsettled:
        yield Wait(f"the hand-started group {gid} has not confirmed that its migrations are complete")


def _coordinators(facts: Facts, targets: Targets) -> Iterator[Step]:
    if not facts.groups_in(COORDINATOR, FORMING, ACTIVE):
        yield _create(facts, targets, COORDINATOR, "transactions need coordinators")
    for group in facts.groups_in(COORDINATOR, FORMING):
        if group.id.gid in facts.cluster.coordinators:
            yield Change(f"{group.id} has registered", groups=(Group(group.id, ACTIVE),))
        else:
            yield _await_forming(facts, group)


def coordinators_for(groups: int) -> int:
    """One per three groups at first, then one per two: a leader's batches shrink as it serves more groups."""
    return min(COORDINATORS_MAX, max(math.ceil(groups / 3), groups // 2 - 1))


def more_coordinators(facts: Facts) -> Iterator[Change]:
    """Add one coordinator group to a healthy cluster that has too few. It is optional, so nothing waits for room."""
    groups, wanted = facts.policy.groups, coordinators_for(facts.policy.groups)
    if facts.groups_in(COORDINATOR, FORMING):
        return
    if len(facts.cluster.coordinators) < wanted:
        targets = Targets(facts)
        step = _create(facts, targets, COORDINATOR, f"{groups} groups need {wanted} coordinator groups")
        if isinstance(step, Change) and targets.has_spare_node():
            yield step


def _shard_groups(facts: Facts, targets: Targets) -> Iterator[Step]:
    forming, active = facts.groups_in(SHARDKV, FORMING), facts.groups_in(SHARDKV, ACTIVE)
    wanted = facts.policy.groups
    reason, surplus = f"the scale is {wanted}", len(forming) + len(active) - wanted
    if surplus > 0 and forming:
        yield _end(forming[-1], f"abandon {forming[-1].id} before it joins, because {reason}")
        return
    if surplus < 0:
        yield _create(facts, targets, SHARDKV, reason)
    unready = [group for group in forming if not is_ready(facts, group)]
    yield from (_await_forming(facts, group) for group in unready)
    if surplus <= 0 and (unready or not forming):  # joining together, groups migrate each shard at most once
        return
    if facts.cluster.is_restoring:
        yield Wait("groups can't join or leave until the restore is complete")
    elif surplus > 0:
        yield _change_map(active[wanted:], LEAVING, f"remove {_names(active[wanted:])}, because {reason}")
    else:
        yield _change_map(forming, ACTIVE, f"join {_names(forming)}, because {reason}")


def is_ready(facts: Facts, group: GroupFacts) -> bool:
    """A group gets shards only with all its replicas, and at the cluster version."""
    return (
        group.is_repaired(facts.policy)
        and group.leader is not None
        and group.leader.cluster_version >= facts.cluster.cluster_version
    )


def _await_forming(facts: Facts, group: GroupFacts) -> Step:
    for replica in group.replicas:
        if (failure := replica.failure(facts.policy)) is not None:
            return _end(group, f"abandon {group.id} while it forms, because {replica} failed: {failure}")
        if replica.node.node.state is NodeState.LEAVING:
            return _end(group, f"abandon {group.id} while it forms, because {replica.node} is being decommissioned")
    for replica in group.replicas:
        if replica.status is None:
            return Wait(f"{group.id} is forming; {replica} is starting{replica.cause}")
    if group.leader is not None and group.leader.view.waits_for:
        return Wait(f"{group.id} is forming; {group.leader.view.waits_for}")
    problems = (f"; {each}: {each.status.problem}" for each in group.replicas if each.status and each.status.problem)
    return Wait(f"{group.id} is forming{next(problems, '')}")


def _create(facts: Facts, targets: Targets, role: str, reason: str) -> Step:
    policy = facts.policy
    slots = targets.reserve(role, (), policy.replicas, policy.next_assignment)
    if isinstance(slots, str):
        return Wait(f"another {role} group is needed, because {reason}, but {slots}")
    candidates = (GroupId(role, gid) for gid in count(policy.next_gid if role == SHARDKV else 1))
    group = next(each for each in candidates if each not in facts.cluster.known and each not in facts.table.groups)
    rows = initial_assignments(group, policy.next_assignment, [(node.node, slot) for node, slot in slots])
    next_gid = group.gid + 1 if role == SHARDKV else policy.next_gid
    return Change(
        f"create {group} on {', '.join(str(node) for node, _ in slots)}, because {reason}",
        policy._replace(next_gid=next_gid, next_assignment=rows[-1].id + 1),
        groups=(Group(group, FORMING),),
        assignments=rows,
    )


def _end(group: GroupFacts, reason: str) -> Change:
    retired = tuple(each.assignment._replace(state=AssignmentState.RETIRED) for each in group.live)
    return Change(reason, groups=(Group(group.id, ENDED),), assignments=retired)


def _change_map(groups: Sequence[GroupFacts], state: GroupState, reason: str) -> Change:
    return Change(reason, groups=tuple(Group(group.id, state) for group in groups))


def _names(groups: Sequence[GroupFacts]) -> str:
    return f"group{'s' if len(groups) > 1 else ''} {', '.join(str(group.id.gid) for group in groups)}"
