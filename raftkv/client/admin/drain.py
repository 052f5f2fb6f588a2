"""Prepares a node for a stop: waits until its groups can spare it, takes its permit, and moves its leaders away.

`machines/nodes/permits.py` has the rules. The controllers apply them when they grant the permit. This client applies
them again to what the replicas say now, because reports are seconds old.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftkv.client.admin import nodes
from raftkv.client.admin.status import STATUS_TIMEOUT_S, Poller
from raftkv.machines.nodes.operations import is_named
from raftkv.machines.nodes.permits import why_needed
from raftkv.protocol.errors import BadRequest, Busy, OutcomeUnknown, RaftKVError, Unavailable, show_value
from raftkv.protocol.node_records import CONTROLLERS
from raftkv.protocol.replies.nodes import Overview, ReplicaSummary

if TYPE_CHECKING:
    from raftkv.client.admin.controllers import Controllers

POLL_S: Final = 0.3


class MustStay(Exception):
    """The node may not be stopped."""


async def drain(
    client: Controllers, node: str, timeout_s: float, on_wait: Callable[[str], None] = lambda reason: None
) -> None:
    """Return once the node with this address or ID may be stopped, and has a permit for that.

    Raise MustStay after `timeout_s`, or BadRequest if there is no such node. `on_wait` gets each reason for waiting.
    """
    reason = "the controllers are not responding"
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while True:
                try:
                    obstacle = await _step(client, node)
                except (Unavailable, Busy, OutcomeUnknown) as error:
                    obstacle = str(error)
                if not obstacle:
                    return
                reason = obstacle
                on_wait(reason)
                await asyncio.sleep(POLL_S)
    raise MustStay(f"{node} must not be stopped yet: {reason}")


async def _step(client: Controllers, name: str) -> str | None:
    """Return what the node is waiting for; None if it may stop."""
    overview = await nodes.overview(client)
    named = [each for each in overview.nodes if is_named(each.node, name)]
    if not named:
        raise BadRequest(f"there is no node {show_value(name)}; `raftkv-ctl nodes` lists the addresses")
    if any(each.state == "unknown" for each in overview.nodes):
        return "the controllers are waiting for the nodes' reports"
    ids, own = [each.node.id for each in named], [replica for each in named for replica in each.replicas]
    if overview.policy.replicas == 1 and why_needed(overview, ids):
        raise MustStay(f"{name} can't be stopped without an outage, because each group has only one replica")
    obstacle: str | None = why_needed(overview, ids) or await nodes.ask_for_permit(client, name)
    if obstacle := obstacle or why_needed(await _confirmed(client, overview, ids), ids):
        return obstacle
    leaders = _leaders(own)
    # An election among the controllers would hide the effect of the other transfers for a while.
    for leader in [each for each in leaders if each.group != CONTROLLERS] or leaders:
        with suppress(RaftKVError):
            await client.transfer(leader.address)
    return f"it still leads {', '.join(str(each.group) for each in leaders)}" if leaders else None


def _leaders(replicas: list[ReplicaSummary]) -> list[ReplicaSummary]:
    return [replica for replica in replicas if replica.state == "leader"]


async def _confirmed(client: Controllers, overview: Overview, ids: Collection[bytes]) -> Overview:
    """Return the overview with the present readiness of the other replicas in these nodes' groups."""
    groups = {replica.group for each in overview.nodes if each.node.id in ids for replica in each.replicas}
    others = (replica for each in overview.nodes if each.node.id not in ids for replica in each.replicas)
    addresses = [each.address for each in others if each.group in groups and each.state in ("leader", "follower")]
    answers = await Poller(client.health_of, STATUS_TIMEOUT_S).poll(addresses)

    def confirmed(replica: ReplicaSummary) -> ReplicaSummary:
        if replica.address not in answers:
            return replica
        answer = answers[replica.address]
        if answer is None:
            return replica._replace(problem="it does not respond to this client")
        problems = [problem for check, problem in answer["not_ready"] if check != "configuration"]
        return replica._replace(problem=problems[0]) if problems else replica

    updated = (each._replace(replicas=tuple(map(confirmed, each.replicas))) for each in overview.nodes)
    return overview._replace(nodes=tuple(updated))
