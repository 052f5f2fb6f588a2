"""The records of the node table, which the controllers replicate: policy, nodes, groups and assignments.

They are stored in the controllers' rows and in each node's directory, so numbers and field order never change. An
assignment holds only a role, numbers and addresses: a node must never take a path or an option from the network.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final, NamedTuple

from raftkv.protocol.addresses import format_address, split_address
from raftkv.protocol.group_ids import CONTROLLER as CONTROLLER
from raftkv.protocol.group_ids import COORDINATOR as COORDINATOR
from raftkv.protocol.group_ids import SHARDKV as SHARDKV
from raftkv.protocol.group_ids import GroupId as GroupId

NODES_MAX: Final = 128
NODE_ID_BYTES: Final = 8
NODE_PORTS: Final = 100
"""A node owns this many ports, from that of its address."""
PORTS_PER_SLOT: Final = 3
NATIVE_PORT, REDIS_PORT, METRICS_PORT = range(PORTS_PER_SLOT)
CONTROLLER_SLOT: Final = 0
"""A controller listens at the node's own address."""
SLOTS_MAX: Final = NODE_PORTS // PORTS_PER_SLOT - 1
"""How many replicas fit on a node, besides a controller. Their slots are numbered from 1."""
REPLICAS_CHOICES: Final = (1, 3, 5, 7)
REPAIR_AFTER_MS_DEFAULT: Final = 300_000
FIRST_ASSIGNMENT: Final = 10
"""Lower IDs belong to the initial controllers, which start before there is a table."""


class Policy(NamedTuple):
    """What the operator has asked for, and the counters that keep IDs from being reused."""

    replicas: int
    groups: int
    repairs: bool = True
    repair_after_ms: int = REPAIR_AFTER_MS_DEFAULT
    next_gid: int = 1
    next_assignment: int = FIRST_ASSIGNMENT


class NodeState(IntEnum):
    ACTIVE = 1
    DEAD = 2
    """Silent, and all its replicas are replaced. It becomes active again when it reports."""
    LEAVING = 3
    REMOVED = 4
    """Decommissioned. The row remains, so that the node doesn't register again."""


class Node(NamedTuple):
    """A node's data directory. `id` is random, and `zone` is empty if the node has none."""

    id: bytes
    address: str
    zone: str
    state: NodeState = NodeState.ACTIVE

    def __str__(self) -> str:
        return self.address


CONTROLLERS: Final = GroupId(CONTROLLER, 0)


class GroupState(IntEnum):
    FORMING = 1
    ACTIVE = 2
    """A shardkv group is in the shard map exactly while it is active."""
    LEAVING = 3
    ENDED = 4
    """No data of the group is needed any more."""


class Group(NamedTuple):
    id: GroupId
    state: GroupState


class AssignmentState(IntEnum):
    JOINING = 1
    """The daemon runs, and is not a voter yet."""
    ACTIVE = 2
    RETIRED = 3
    """The daemon is stopped, and its directory is kept."""
    DELETING = 4
    """The node deletes the directory. No other state follows."""


class Peer(NamedTuple):
    replica: int
    address: str


class Assignment(NamedTuple):
    """One replica on one node, with a data directory of its own.

    Only an `is_initial` member may bootstrap its group. A later one is recognized in the group's membership by its
    `store` ID. `number` is its member ID once it has been a voter, and -1 before. `revision` is that of the table when
    this row last changed. The directory of a replica that `was_damaged` is kept when it is retired.
    """

    id: int
    node: bytes
    group: GroupId
    replica: int
    slot: int
    peers: tuple[Peer, ...]
    is_initial: bool
    state: AssignmentState
    store: bytes = b""
    number: int = -1
    revision: int = 0
    was_damaged: bool = False

    @property
    def is_live(self) -> bool:
        """Whether its daemon should run."""
        return self.state in (AssignmentState.JOINING, AssignmentState.ACTIVE)

    @property
    def address(self) -> str:
        return next((peer.address for peer in self.peers if peer.replica == self.replica), "")

    @property
    def directory(self) -> str:
        return f"{self.group.role}-{self.group.gid}-{self.id}"

    def __str__(self) -> str:
        return f"{self.group.label}/{self.replica}"


class Permit(NamedTuple):
    """Lets a node stop. `boot` identifies the process that was running then; it is empty if the node was silent."""

    node: bytes
    boot: bytes


class PermitChange(NamedTuple):
    """One decision that replaces all permits."""

    reason: str
    permits: tuple[Permit, ...]


class Change(NamedTuple):
    """One decision: the rows to write and to drop. The shard map follows the states of the shardkv groups."""

    reason: str
    policy: Policy | None = None
    nodes: tuple[Node, ...] = ()
    groups: tuple[Group, ...] = ()
    assignments: tuple[Assignment, ...] = ()
    dropped_nodes: tuple[bytes, ...] = ()
    dropped_groups: tuple[GroupId, ...] = ()
    dropped_assignments: tuple[int, ...] = ()


class Decision(NamedTuple):
    """The reason of a change, with the revision that it made and its cluster time."""

    revision: int
    time_ms: int
    reason: str


def slot_address(address: str, slot: int, port: int = NATIVE_PORT) -> str:
    """Return the address of a slot's NATIVE_PORT, REDIS_PORT or METRICS_PORT, on the node at `address`."""
    host, first = split_address(address)
    return format_address(host, first + PORTS_PER_SLOT * slot + port)


def initial_assignments(group: GroupId, first_id: int, slots: list[tuple[Node, int]]) -> tuple[Assignment, ...]:
    """Return the assignments of a new group, one for each (node, slot)."""
    peers = tuple(Peer(replica, slot_address(node.address, slot)) for replica, (node, slot) in enumerate(slots))
    return tuple(
        Assignment(first_id + replica, node.id, group, replica, slot, peers, True, AssignmentState.ACTIVE, b"", replica)
        for replica, (node, slot) in enumerate(slots)
    )
