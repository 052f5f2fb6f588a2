"""Operators' commands for a cluster of nodes (`protocol/requests/nodes.py`). Each returns once it is committed."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftkv.client.rpc.calls import Route, fixed_route
from raftkv.client.rpc.replicas import Replicas
from raftkv.client.rpc.routing import LATEST
from raftkv.machines.nodes.operations import check_creation
from raftkv.machines.placement import canonical, canonical_zone, host_of
from raftkv.protocol.errors import BadRequest, Busy, RaftKVError, Unavailable
from raftkv.protocol.node_records import CONTROLLER, Node
from raftkv.protocol.replies.nodes import Creation, Departure, Description, Overview, Repair
from raftkv.protocol.requests.nodes import (
    CreateCluster,
    Decommission,
    DescribeNode,
    Drain,
    GetOverview,
    NodesRequest,
    RaiseReplicas,
    Scale,
    SetRepair,
    StartController,
)
from raftkv.protocol.typed import decode

if TYPE_CHECKING:
    from raftkv.client.admin.controllers import Controllers

REPLICAS_DEFAULT: Final = 3
SHARDS_DEFAULT: Final = 32
STARTUP_S: Final = 60.0
"""How long `initialize` waits for the new controllers to start, unless the client's timeout is longer."""
RETRY_S: Final = 0.2


class AlreadyInitialized(Exception):
    """A node belongs to a cluster. An earlier call may have created it."""


async def overview(client: Controllers) -> Overview:
    """Raise BadRequest if the cluster was started by hand."""
    return decode(Overview, await _ask_leader(client, GetOverview()))


async def scale(client: Controllers, groups: int) -> None:
    """Set the number of shard groups. Raise BadRequest if their replicas can't be placed."""
    await _ask_leader(client, Scale(groups))


async def raise_replicas(client: Controllers, replicas: int) -> None:
    """Raise the number of replicas of all groups, irreversibly. Raise BadRequest if they can't be placed."""
    await _ask_leader(client, RaiseReplicas(replicas))


async def decommission(client: Controllers, node: str, *others: str, cancel: bool = False) -> list[bytes]:
    """Start to empty the nodes with these addresses or IDs, and return their IDs. They leave the overview when done."""
    return list(dict.fromkeys(await _ask_leader(client, Decommission(Departure(node, cancel, others)))))


async def ask_for_permit(client: Controllers, node: str) -> str:
    """Get or renew a node's permit to stop. Return why it must wait instead; else an empty text."""
    return str(await _ask_leader(client, Drain(node)))


async def set_repair(client: Controllers, is_on: bool | None, after_ms: int | None = None) -> None:
    await _ask_leader(client, SetRepair(Repair(is_on, after_ms)))


async def initialize(
    client: Controllers, groups: int | None = None, replicas: int = REPLICAS_DEFAULT, shards: int = SHARDS_DEFAULT
) -> None:
    """Create a cluster on the nodes in the `--join` of the client's addresses. This resumes an interrupted call.

    Raise AlreadyInitialized, or BadRequest or Unavailable if the nodes don't fit or respond. Nothing has changed then,
    unless the error comes from starting the controllers.
    """
    nodes = await _examine(client)
    groups = min(math.ceil(len(nodes) / max(1, replicas)), shards) if groups is None else groups
    creation = Creation(_controllers_first([each.node for each in nodes], replicas), replicas, groups, shards)
    check_creation(creation)
    addresses = tuple(each.address for each in creation.controllers)
    for each in nodes:
        if each.controllers and (each.controllers, each.shards) != (addresses, shards):
            raise BadRequest(
                f"an earlier `init` has started a controller on {each.node}, with --replicas {len(each.controllers)} "
                f"--shards {each.shards}; repeat that command, or stop the nodes and empty their data directories"
            )
    timeout_s = max(STARTUP_S, client._cluster.timeout_s)
    for address in addresses:
        await _ask_node(client, address, StartController(creation), timeout_s)
    route = Route(LATEST, Replicas(CONTROLLER, 0, addresses, client._cluster.rng))
    call = client._cluster.call("init", timeout_s=timeout_s)
    await client._cluster.caller.ask(call, partial(fixed_route, route), CreateCluster(creation), lambda reply: reply)


async def _examine(client: Controllers) -> list[Description]:
    """Return the descriptions of the nodes in `--join`, if all agree and none knows of a cluster."""
    given = await _describe(client, client._cluster.addresses)
    first = next(iter(given.values()))
    spellings = {canonical(address): address for address in first.join}
    join = sorted(spellings.values())
    described = given | await _describe(client, [address for address in join if address not in given])
    for address, each in described.items():
        if set(map(canonical, each.join)) != spellings.keys():
            raise BadRequest(
                f"the nodes disagree on --join: {first.node} has {','.join(first.join)}, but {each.node} has "
                f"{','.join(each.join)}; restart them with the same list"
            )
        if address in join and canonical(each.node.address) != canonical(address):
            raise BadRequest(f"--join lists {address}, but that node's address is {each.node}; use the same spelling")
        if each.has_key != first.has_key:
            raise BadRequest(f"only one of {first.node} and {each.node} has --cluster-key; give all nodes the same key")
        if each.foreign:
            raise BadRequest(
                f"{each.foreign} belongs to an existing cluster, and is looking for its controllers on {each.node}; "
                "mount the missing data directories, or stop that cluster's nodes before creating a new one"
            )
    return [described[address] for address in join]


async def _describe(client: Controllers, addresses: Sequence[str]) -> dict[str, Description]:
    async def one(address: str) -> Description:
        reply = await _ask_node(client, address, DescribeNode(), client._cluster.timeout_s)
        description = decode(Description, reply)
        if description.is_initialized:
            raise AlreadyInitialized(f"{description.node} already belongs to a cluster")
        return description

    tasks = [asyncio.ensure_future(one(address)) for address in addresses]
    try:
        return dict(zip(addresses, await asyncio.gather(*tasks), strict=True))
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _controllers_first(nodes: list[Node], replicas: int) -> tuple[Node, ...]:
    """Move nodes on different hosts to the front, from different zones if possible."""
    rest = list(nodes)
    chosen: list[Node] = []
    while rest and len(chosen) < replicas:
        hosts = [host_of(node.address) for node in chosen]
        zones = [canonical_zone(node.zone) for node in chosen if node.zone]
        _, _, position = min(
            (host_of(node.address) in hosts, zones.count(canonical_zone(node.zone)), at) for at, node in enumerate(rest)
        )
        chosen.append(rest.pop(position))
    return (*chosen, *rest)


async def _ask_node(client: Controllers, address: str, request: NodesRequest, timeout_s: float) -> Any:
    """Retry until the timeout, because the node may be starting, or handing its address to a controller."""
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + timeout_s
    while True:
        try:
            return await client._ask_one(client._cluster.call("init"), address, request)
        except (Unavailable, Busy) as error:
            if loop.time() + RETRY_S >= deadline_s:
                raise Unavailable(
                    f"no node is responding at {address} ({error}); all nodes in --join must be running"
                ) from None
        except BadRequest as error:
            raise _explained(error, address) from None
        await asyncio.sleep(RETRY_S)


async def _ask_leader(client: Controllers, request: NodesRequest) -> Any:
    cluster = client._cluster
    call = cluster.call(request.display_name(), is_write=not isinstance(request, GetOverview))
    try:
        return await cluster.caller.ask(call, cluster.router.controllers_route, request, lambda reply: reply)
    except BadRequest as error:
        raise _explained(error, "the controller") from None


def _explained(error: BadRequest, who: str) -> RaftKVError:
    if "does not support request type" not in str(error):
        return error
    return BadRequest(f"{who} runs without `raftkv node`, so its cluster has no nodes; see `raftkv-ctl status`")
