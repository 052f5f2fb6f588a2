"""Plans the next steps from the facts. It is a pure function, and keeps no state between calls.

The priorities are bookkeeping, repair, decommissioning, growth, scaling, further coordinator groups, failure domains,
replica counts and leader counts. When in doubt the planner waits, and says for what.
"""

from __future__ import annotations

from collections.abc import Iterator

from raftkv.machines.nodes import bookkeeping, leaders, moves, permits, scaling
from raftkv.machines.nodes.facts import CALM_S, Facts
from raftkv.machines.nodes.steps import Handover, MembersRequest, Plan, Step, Transfers, Wait
from raftkv.machines.nodes.targets import Targets
from raftkv.protocol.node_records import Change, GroupState, NodeState, PermitChange


def plan(facts: Facts) -> Plan:
    steps = list(_steps(facts))
    return Plan(
        next((step for step in steps if isinstance(step, Change | PermitChange)), None),
        tuple(step for step in steps if isinstance(step, MembersRequest)),
        next((step for step in steps if isinstance(step, Transfers)), None),
        tuple(dict.fromkeys(step.text for step in steps if isinstance(step, Wait))),
        tuple(step for step in steps if isinstance(step, Handover)),
    )


def _steps(facts: Facts) -> Iterator[Step]:
    yield from bookkeeping.steps(facts)
    yield from permits.steps(facts)
    unknown = [str(each) for each in facts.nodes if each.is_unknown]
    if unknown:
        yield Wait(f"waiting for the first report of {', '.join(unknown)}")
        return
    if facts.is_paused:
        yield Wait(
            "repair is paused, because over a third of the nodes are silent; "
            "if they are lost permanently, run `raftkv-ctl decommission` for each"
        )
    targets = Targets(facts)
    yield from moves.in_progress(facts)
    yield from moves.necessary(facts, targets)
    yield from scaling.steps(facts, targets)
    if facts.policy.repairs and is_healthy(facts):
        yield from scaling.more_coordinators(facts)
        yield from _balancing(facts, targets)


def is_healthy(facts: Facts) -> bool:
    """Whether all nodes and voters respond, and no operator's command is in progress."""
    for each in facts.nodes:
        if each.node.state is NodeState.LEAVING or (each.node.state is NodeState.ACTIVE and each.report is None):
            return False
    groups = [group for group in facts.groups if group.state is not GroupState.ENDED]
    if not all(group.healthy >= facts.policy.replicas for group in groups):
        return False
    return scaling.is_scaled(facts) and not facts.cluster.is_restoring and not facts.table.permits


def _balancing(facts: Facts, targets: Targets) -> Iterator[Step]:
    calm_s = min(CALM_S, facts.policy.repair_after_ms / 1000)
    move = moves.optional(facts, targets)
    if facts.calm_s < calm_s:
        if move is not None:
            yield Wait(f"replicas will be balanced once the cluster has been stable for {calm_s:g} s")
    elif move is not None:
        yield move
    elif facts.since_transfer_s >= calm_s and not any(group.joining for group in facts.groups):
        yield leaders.transfers(facts)
