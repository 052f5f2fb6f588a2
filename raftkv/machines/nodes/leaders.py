"""Chooses leadership transfers that even out the leaders of shardkv groups per node, and then all leaders.

The busiest node may share no group with the idlest. So this searches for a chain of transfers, each from the node that
received the previous one. Every chain lowers the sums of the squared counts, so leaders never oscillate.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from typing import NamedTuple

from raftkv.machines.nodes.facts import Facts, NodeFacts
from raftkv.machines.nodes.steps import Transfer, Transfers
from raftkv.machines.nodes.targets import Counts
from raftkv.protocol.node_records import SHARDKV, GroupState


class _Edge(NamedTuple):
    transfer: Transfer
    source: NodeFacts
    target: NodeFacts

    @property
    def serves_shards(self) -> bool:
        return self.transfer.group.role == SHARDKV


class _Path(NamedTuple):
    """A chain that ends at `node`.

    While a run of shardkv transfers goes on, `run_from` is the shardkv count of the node where that began.
    """

    node: NodeFacts
    chain: tuple[_Edge, ...] = ()
    run_from: int | None = None


def transfers(facts: Facts) -> Transfers:
    counts = Counts()
    edges: dict[bytes, list[_Edge]] = defaultdict(list)
    for group in reversed(facts.groups):  # the controllers come last, because their election restarts all timers
        if group.state is not GroupState.ACTIVE or group.leader is None:
            continue
        leader = group.leader.replica
        counts.add(leader.node, group.id.role)
        for voter in group.leader.voters:
            replica = voter.replica
            if replica and replica.node is not leader.node and replica.status and replica.status.problem is None:
                transfer = Transfer(group.id, leader.assignment.address, voter.replica_id)
                edges[leader.assignment.node].append(_Edge(transfer, leader.node, replica.node))
    chain = _find_chain(facts.active_nodes, edges, counts)
    if not chain:
        return Transfers(())
    first, last = chain[0].source, chain[-1].target
    moved = ", and ".join(f"of {edge.transfer.group} from {edge.source} to {edge.target}" for edge in chain)
    reason = (
        f"transfer the leadership {moved}, because the nodes are uneven: {counts.total(first)} to {counts.total(last)} "
        f"leaders in all, {counts.like(first, SHARDKV)} to {counts.like(last, SHARDKV)} of shardkv groups"
    )
    return Transfers(tuple(edge.transfer for edge in chain), reason)


def _find_chain(nodes: list[NodeFacts], edges: dict[bytes, list[_Edge]], counts: Counts) -> tuple[_Edge, ...]:
    """Search from the busiest nodes first. What a busier node has reached in vain can't help a less busy one."""

    def shardkv(node: NodeFacts) -> int:
        return counts.like(node, SHARDKV)

    for load, by_total in ((shardkv, False), (counts.total, True)):
        seen: set[tuple[bytes, int | None]] = set()
        for start in sorted(nodes, key=lambda node: (-load(node), -counts.total(node))):
            queue = deque([_Path(start)])
            while queue:
                path = queue.popleft()
                if (state := (path.node.node.id, path.run_from)) in seen:
                    continue
                seen.add(state)
                if load(path.node) <= load(start) - 2 and _cost_change(path.chain, counts) < (0, 0):
                    return path.chain
                queue.extend(_extensions(path, edges[path.node.node.id], counts, by_total=by_total))
    return ()


def _extensions(path: _Path, edges: list[_Edge], counts: Counts, *, by_total: bool) -> Iterator[_Path]:
    """For the totals, a run of shardkv transfers must end at a node with one shardkv leader fewer than its start."""
    used = {edge.transfer.group for edge in path.chain}
    began = counts.like(path.node, SHARDKV) if path.run_from is None else path.run_from
    for edge in edges:
        if edge.transfer.group in used:
            continue
        chain = (*path.chain, edge)
        if edge.serves_shards:
            if not by_total or counts.like(edge.target, SHARDKV) == began - 1:
                yield _Path(edge.target, chain)
            if by_total:
                yield _Path(edge.target, chain, began)
        elif by_total and path.run_from is None:
            yield _Path(edge.target, chain)


def _cost_change(chain: tuple[_Edge, ...], counts: Counts) -> tuple[int, int]:
    """Return by how much the chain changes the sums of the squared counts: of shardkv leaders, and of all."""
    nodes: dict[bytes, NodeFacts] = {}
    shardkv: Counter[bytes] = Counter()
    total: Counter[bytes] = Counter()
    for edge in chain:
        for node, step in ((edge.source, -1), (edge.target, 1)):
            nodes[node.node.id] = node
            shardkv[node.node.id] += step * edge.serves_shards
            total[node.node.id] += step
    return (
        sum(step * (2 * counts.like(nodes[node], SHARDKV) + step) for node, step in shardkv.items()),
        sum(step * (2 * counts.total(nodes[node]) + step) for node, step in total.items()),
    )
