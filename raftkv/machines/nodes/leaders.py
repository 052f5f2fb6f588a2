"""Chooses leadership transfers that even out the leaders of shardkv groups per node, and then all leaders.

The busiest node may share no group with the idlest. So this searches for a chain of transfers, each from the node that
received the previous one. Every chain lowers the sums of the squared counts, so leaders never oscillate.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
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
    nodes = sorted(facts.active_nodes, key=lambda node: (-counts.like(node, SHARDKV), -counts.total(node)))
    chains = [chain for node in nodes if (chain := _shortest_chain(node, edges, counts))]
    if not chains:
        return Transfers(())
    chain = min(chains, key=len)
    first, last = chain[0].source, chain[-1].target
    moved = ", and ".join(f"of {edge.transfer.group} from {edge.source} to {edge.target}" for edge in chain)
    reason = (
        f"transfer the leadership {moved}, because the nodes are uneven: {counts.total(first)} to {counts.total(last)} "
        f"leaders in all, {counts.like(first, SHARDKV)} to {counts.like(last, SHARDKV)} of shardkv groups"
    )
    return Transfers(tuple(edge.transfer for edge in chain), reason)


def _shortest_chain(start: NodeFacts, edges: dict[bytes, list[_Edge]], counts: Counts) -> list[_Edge]:
    queue: deque[list[_Edge]] = deque([edge] for edge in edges[start.node.id])
    seen: set[tuple[bytes, bool, bool, int]] = set()
    while queue:
        chain = queue.popleft()
        last, change = chain[-1], _cost_change(chain, counts)
        if change < (0, 0):
            return chain
        state = last.target.node.id, chain[0].serves_shards, last.serves_shards, min(change[0], 4)
        if state not in seen:
            seen.add(state)
            used = {edge.transfer.group for edge in chain}
            queue.extend([*chain, edge] for edge in edges[last.target.node.id] if edge.transfer.group not in used)
    return []


def _cost_change(chain: list[_Edge], counts: Counts) -> tuple[int, int]:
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
