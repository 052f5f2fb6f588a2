"""The node table in the controllers' state machine.

A shardkv group of the table is active exactly while it is in the shard map. When an operator changes the map, the
table and the policy follow in the same entry, so the reconciler never undoes a Join or a Leave.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

import msgpack

from raftkv.machines.nodes.table import Table
from raftkv.machines.rows import NODE_TABLE_PREFIX, prefix_end
from raftkv.protocol.addresses import split_address
from raftkv.protocol.node_records import (
    NODE_PORTS,
    SHARDKV,
    Assignment,
    Change,
    Decision,
    Group,
    GroupId,
    GroupState,
    Node,
    NodeState,
    Permit,
    PermitChange,
    Policy,
)
from raftkv.protocol.runtime.long_work import ITEM_BYTES, note_work
from raftkv.protocol.typed import unpack

if TYPE_CHECKING:
    from raftkv.machines.shard_map import ShardMap
    from raftkv.storage.engine import Overlay, StorageEngine

_HEAD: Final = NODE_TABLE_PREFIX + b"h"
_NODE: Final = NODE_TABLE_PREFIX + b"n"
_GROUP: Final = NODE_TABLE_PREFIX + b"g"
_ASSIGNMENT: Final = NODE_TABLE_PREFIX + b"a"
_PERMIT: Final = NODE_TABLE_PREFIX + b"p"

Row = TypeVar("Row", Node, Group, Assignment, Permit)


class _Head(NamedTuple):
    revision: int
    policy: Policy
    decisions: tuple[Decision, ...]


class NodeBook:
    def __init__(self) -> None:
        self.table = Table()

    def load(self, engine: StorageEngine | None) -> None:
        row = None if engine is None else engine.get(_HEAD)
        if engine is None or row is None:
            self.table = Table()
            return
        self.table = Table(
            *unpack(_Head, row),
            {each.id: each for each in _rows(engine, _NODE, Node)},
            {each.id: each for each in _rows(engine, _GROUP, Group)},
            {each.id: each for each in _rows(engine, _ASSIGNMENT, Assignment)},
            tuple(_rows(engine, _PERMIT, Permit)),
        )

    def state_of(self, role: str, gid: int) -> GroupState | None:
        """Return None for a group that the nodes don't run."""
        group = self.table.groups.get(GroupId(role, gid))
        return None if group is None else group.state

    def join_problem(self, gid: int, addresses: Iterable[str]) -> str | None:
        """Return why an operator must not join this group: it has been deleted, or soon will be."""
        state = self.state_of(SHARDKV, gid)
        is_on_node = state is None and any(self._is_on_node(address) for address in addresses)
        if is_on_node or state is GroupState.ENDED:
            return f"the nodes no longer run a group {gid}; add groups with `raftkv-ctl scale`"
        return None

    def _is_on_node(self, address: str) -> bool:
        host, port = split_address(address)
        present = (
            split_address(node.address) for node in self.table.nodes.values() if node.state is not NodeState.REMOVED
        )
        return any(host == its_host and 0 <= port - first < NODE_PORTS for its_host, first in present)

    def write(self, view: Overlay, change: Change, time_ms: int) -> None:
        note_work(len(self.table.assignments) * ITEM_BYTES)  # one Leave writes a change for each of its groups
        self.table = table = self.table.after(change, time_ms)
        view.put(_HEAD, msgpack.packb(_Head(table.revision, table.policy, table.decisions)))
        assignments = [each._replace(revision=table.revision) for each in change.assignments]
        for prefix, written, dropped in (
            (_NODE, change.nodes, change.dropped_nodes),
            (_GROUP, change.groups, change.dropped_groups),
            (_ASSIGNMENT, assignments, change.dropped_assignments),
        ):
            for row in written:
                view.put(prefix + msgpack.packb(row.id), msgpack.packb(row))
            for key in dropped:
                view.delete(prefix + msgpack.packb(key))

    def write_permits(self, view: Overlay, change: PermitChange, time_ms: int) -> None:
        for permit in self.table.permits:
            view.delete(_PERMIT + permit.node)
        permits = {permit.node: permit for permit in change.permits}
        for node, permit in permits.items():
            view.put(_PERMIT + node, msgpack.packb(permit))
        self.table = replace(self.table, permits=tuple(sorted(permits.values())))
        self.write(view, Change(change.reason), time_ms)

    def follow_map(self, view: Overlay, config: ShardMap, time_ms: int) -> None:
        """Follow a new configuration. This does nothing if the reconciler has made it."""
        groups = [group for group in self.table.groups.values() if group.id.role == SHARDKV]
        if config.given_up_ms:
            self.declare_lost(view, [group.id for group in groups if group.state is not GroupState.FORMING], time_ms)
            return
        for group in groups:
            is_joined, policy = group.id.gid in config.groups, self.table.policy
            if is_joined == (group.state is GroupState.ACTIVE):
                continue
            if group.state is not GroupState.FORMING:
                policy = policy._replace(groups=max(0, policy.groups + (1 if is_joined else -1)))
            reason = f"an operator made {group.id} {'join' if is_joined else 'leave'}; the scale is {policy.groups}"
            state = GroupState.ACTIVE if is_joined else GroupState.LEAVING
            self.write(view, Change(reason, policy, groups=(Group(group.id, state),)), time_ms)

    def declare_lost(self, view: Overlay, lost: Iterable[GroupId], time_ms: int) -> None:
        """End these groups. Their assignments are dropped rather than deleted, so the nodes keep the directories."""
        for group in lost:
            state, policy = self.state_of(*group), self.table.policy
            if state in (None, GroupState.ENDED):
                continue
            if group.role == SHARDKV and state is GroupState.ACTIVE:
                policy = policy._replace(groups=max(0, policy.groups - 1))
            change = Change(
                f"an operator gave up {group}; its directories are kept",
                policy,
                groups=(Group(group, GroupState.ENDED),),
                dropped_assignments=tuple(each.id for each in self.table.of_group(group)),
            )
            self.write(view, change, time_ms)


def _rows(engine: StorageEngine, prefix: bytes, kind: type[Row]) -> list[Row]:
    return sorted(unpack(kind, row) for _, row in engine.scan(prefix, prefix_end(prefix)))
