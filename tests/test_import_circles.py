"""No module needs itself to be imported. Some pairs know each other's types only, each for a reason."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from graphlib import TopologicalSorter

import pytest

from tests.sources import MODULES

KNOW_EACH_OTHER = {
    "the core's parts share one state, which has them all": (
        "raft.catch_up", "raft.changes", "raft.election", "raft.following", "raft.plans", "raft.reads",
        "raft.replication", "raft.snapshots", "raft.state", "raft.transfer",
    ),
    "a shard has its locks and journals, and they are loaded from its rows": (
        "machines.shardkv.changes.journals", "machines.shardkv.transactions.locks", "machines.shardkv.shards",
    ),
    "a client makes snapshots, which run its reads against a pinned state": ("client.kv", "client.snapshots"),
    "a simulated loop has its network's sockets, and they call back on the loop": ("sim.loop", "sim.network"),
    "a simulated cluster has its authentication, integrity, queue, undo and watch workloads, which inspect it": (
        "sim.auth.admin", "sim.auth.impostor", "sim.auth.probers", "sim.auth.revocations", "sim.auth.workload",
        "sim.cluster", "sim.watch.contenders", "sim.watch.oracle", "sim.watch.resets", "sim.watch.sequences",
        "sim.watch.watchers", "sim.watch.workload", "sim.watch.writers",
        "sim.auth.lock_holders", "sim.integrity", "sim.queues.storage", "sim.queues.users", "sim.queues.workload",
        "sim.undo.audits", "sim.undo.bulk", "sim.undo.journals", "sim.undo.workload", "sim.workloads.actions",
    ),
    "a simulated cluster of nodes has its machines, operator and checkers, which inspect it": (
        "sim.nodes.census", "sim.nodes.cluster", "sim.nodes.convergence", "sim.nodes.invariants", "sim.nodes.machine",
        "sim.nodes.operator",
    ),
    "the nemesis picks faults from the table, and each acts on the nemesis": (
        "sim.nemesis.nemesis", "sim.nemesis.table",
    ),
}  # fmt: skip
"""Modules, without `raftkv.`, that import each other's types for the type checker."""


def imports(module: str, *, deferred: bool) -> Iterator[str]:
    """Yield the modules that this one imports when it is loaded; with `deferred`, also in functions and for typing."""
    tree = ast.parse(MODULES[module].read_text(encoding="utf-8"))
    for node in ast.walk(tree) if deferred else tree.body:
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names if alias.name in MODULES)
        elif isinstance(node, ast.ImportFrom) and node.module in MODULES:
            for alias in node.names:
                inner = f"{node.module}.{alias.name}"
                yield inner if inner in MODULES else node.module


@pytest.mark.long
def test_no_module_needs_itself() -> None:
    """`prepare` raises CycleError, which names the circle."""
    TopologicalSorter({module: set(imports(module, deferred=False)) - {module} for module in MODULES}).prepare()


@pytest.mark.long
def test_only_these_know_each_other() -> None:
    together = {f"raftkv.{module}": reason for reason, circle in KNOW_EACH_OTHER.items() for module in circle}
    assert together.keys() <= MODULES.keys()
    graph: dict[str, set[str]] = {}
    for module in MODULES:
        node = together.get(module, module)
        known = {together.get(other, other) for other in imports(module, deferred=True)}
        graph.setdefault(node, set()).update(known - {node})
    TopologicalSorter(graph).prepare()
