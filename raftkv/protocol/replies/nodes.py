"""The records of NODES requests (`requests/nodes.py`) and their replies, and what a daemon tells its node."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from enum import IntEnum
from typing import NamedTuple

from raftkv.protocol.cluster_versions import SECURE_VERSION
from raftkv.protocol.node_records import (
    CONTROLLER_SLOT,
    CONTROLLERS,
    Assignment,
    Decision,
    GroupId,
    GroupState,
    Node,
    NodeState,
    Policy,
    initial_assignments,
)

NEEDS_KEY = "this request needs the cluster key; use --cluster-key with the same key as the nodes"
NOT_INITIALIZED = "the cluster is not initialized; run `raftkv-ctl init`"
DECOMMISSIONED = "it is decommissioned"
DECOMMISSIONED_EMPTY = f"{DECOMMISSIONED}, and its data directory holds no data"
"""In a node's /readyz. The Helm chart deletes the volume of a node that says this."""
OR_STAY_OPEN = "or set RAFTKV_INSECURE=1 to stay open"
STOPS_AT_SECURE_VERSION = f"this prevents an upgrade to cluster version {SECURE_VERSION}, and a start at that version"


class Hazards(NamedTuple):
    """What stops a daemon or node from SECURE_VERSION on: in any authentication mode, and in all but `on`."""

    always: str = ""
    without_auth: str = ""

    def given(self, is_auth_on: bool) -> str:
        """Return what applies in this mode, with its remedy; empty if nothing does."""
        if is_auth_on or not self.without_auth:
            return self.always
        return "; ".join(filter(None, (self.always, self.without_auth, f"run `raftkv-ctl auth on`, {OR_STAY_OPEN}")))


def by_hazard(found: Iterable[tuple[str, str]]) -> list[str]:
    """Turn pairs of an address and its hazard, which may be empty, into one line per hazard."""
    addresses: dict[str, dict[str, None]] = {}
    for address, hazard in found:
        addresses.setdefault(hazard, {})[address] = None
    return [f"{', '.join(each)}: {hazard}" for hazard, each in addresses.items() if hazard]


# ---- init


class Description(NamedTuple):
    """What `init` needs to know of a node.

    `controllers` and `shards` are those of an earlier START, if any. `foreign` is the address of a node or daemon of
    an existing cluster that has recently looked for its controllers here.
    """

    node: Node
    join: tuple[str, ...]
    has_key: bool
    is_initialized: bool
    controllers: tuple[str, ...] = ()
    shards: int = 0
    foreign: str = ""


class Creation(NamedTuple):
    """A new cluster. The first `replicas` of the `nodes` run the initial controllers."""

    nodes: tuple[Node, ...]
    replicas: int
    groups: int
    shards: int

    @property
    def controllers(self) -> tuple[Assignment, ...]:
        return initial_assignments(CONTROLLERS, 1, [(node, CONTROLLER_SLOT) for node in self.nodes[: self.replicas]])


# ---- between a node and its daemons


class Supervision(NamedTuple):
    """What a node tells a daemon beyond its ordinary options. `exposed` are the node's listeners beyond loopback."""

    node: bytes
    join: tuple[str, ...]
    cluster_id: bytes
    is_initial: bool
    exposed: tuple[str, ...] = ()


class Fault(IntEnum):
    """Why a daemon is not running."""

    NONE = 0
    CRASHED = 1
    MISCONFIGURED = 2
    """A restart fails in the same way, but the data is intact: a missing key, an old release."""
    DAMAGED = 3
    LOST = 4
    """Its directory is missing, or holds another store."""
    REJECTED = 5
    """Its group has removed it, or found that it lost acknowledged entries."""
    CONTRADICTED = 6
    """Its log contradicts its group's, and may be the only copy of acknowledged writes."""
    UNSAFE = 7
    """It has one of the `Hazards`. Its node has the same settings, so it exits instead of reporting this."""


class Unreachable(NamedTuple):
    """A member that talks on its old connections, but accepts no new ones. `problem` is the error of the last dial."""

    number: int
    problem: str


class LeaderView(NamedTuple):
    """A leader's view of its group.

    `membership` is the encoded committed one, and `seen` its log index, or -1 while a later one is uncommitted.
    `unheard` are member IDs. A group `is_settled` if it holds exactly its shards of configuration `config_num`, and
    owes no release. `imported_bytes` shows the progress of migrations. `refusal` says why it refuses writes.
    """

    membership: bytes
    seen: int
    unheard: tuple[int, ...]
    waits_for: str
    config_num: int = 0
    is_settled: bool = True
    imported_bytes: int = 0
    unreachable: tuple[Unreachable, ...] = ()
    refusal: str = ""


class ReplicaStatus(NamedTuple):
    """A running daemon's state. `problem` is its first failing readiness check. It `follows` a member ID, or -1.

    It `wants_redis` if it is able to serve the node's Redis address, and `has_redis` while it has its sockets.
    """

    term: int
    cluster_version: int
    problem: str | None
    is_damaged: bool
    leader: LeaderView | None
    follows: int = -1
    wants_redis: bool = False
    has_redis: bool = False


class ChildMessage(NamedTuple):
    """One line on a supervised daemon's standard output: its status, or why it exits."""

    status: ReplicaStatus | None
    fault: Fault = Fault.NONE
    text: str = ""


class Origin(NamedTuple):
    """A Redis client that a node forwards: its address, the node's, and the common name of its certificate."""

    peername: str
    sockname: str
    certificate: str | None


TUNNEL_HEADER = struct.Struct(">QI")
"""The number of reply bytes whose delivery the forwarding node confirms, and the length of the input that follows."""
END_OF_INPUT = 0xFFFF_FFFF
"""The length that stands for a half-close."""


# ---- between a node and the controllers


class ChildReport(NamedTuple):
    """The state of one assignment, as of its `revision`.

    `status` is None unless the daemon responds. `is_stopped` says that the assignment is retired and its process has
    exited. Only then is `number` final: the member ID in its directory, or -1 if it has never joined. It `is_starting`
    from its first launch until its first status. `last_failure` is the cause of the latest of its `restarts`.
    """

    id: int
    revision: int
    store: bytes
    status: ReplicaStatus | None
    is_stopped: bool = False
    number: int = -1
    fault: Fault = Fault.NONE
    problem: str = ""
    size_bytes: int = 0
    is_starting: bool = False
    restarts: int = 0
    last_failure: str = ""


class Report(NamedTuple):
    """A node's heartbeat.

    `boot` identifies the process. `revision` is that of the orders that it has made durable. A node `is_seed` if it is
    in its own `--join`. `kept` are the directories that it won't delete. `problem` says why it can't take orders,
    and `warnings` what else is wrong. `replicas_max` and `replaces_previous` are its options; 0 is no limit.
    """

    node: Node
    boot: bytes
    revision: int
    release: str
    highest: int
    is_seed: bool
    free_bytes: int
    children: tuple[ChildReport, ...]
    kept: tuple[str, ...] = ()
    problem: str = ""
    warnings: tuple[str, ...] = ()
    replicas_max: int = 0
    replaces_previous: bool = False
    hazards: Hazards = Hazards()


class Duties(NamedTuple):
    """A node's part of the table at one revision, and the addresses at which it can find its cluster."""

    revision: int
    state: NodeState
    assignments: tuple[Assignment, ...]
    controllers: tuple[str, ...]
    nodes: tuple[str, ...]


class Orders(NamedTuple):
    """The reply to a report. `duties` is None if the node has the latest ones, or isn't registered yet.

    `problem` says why the node must not call itself ready. It `is_drained` while it has a permit to stop. It needs
    the cluster version and the authentication mode to judge its `Hazards`.
    """

    cluster_id: bytes
    leader: str
    duties: Duties | None
    problem: str = ""
    is_drained: bool = False
    cluster_version: int = 0
    is_auth_on: bool = False


# ---- operators


class Departure(NamedTuple):
    """`node` and each of the `others` is an address, which stands for all nodes there, or a node ID in hex."""

    node: str
    cancel: bool = False
    others: tuple[str, ...] = ()


class Repair(NamedTuple):
    """None leaves a setting unchanged."""

    is_on: bool | None
    after_ms: int | None = None


class ReplicaSummary(NamedTuple):
    """`state` is leader, follower, joining, down, damaged or retired. No restart helps one that `is_failing`."""

    group: GroupId
    replica: int
    address: str
    state: str
    size_bytes: int
    problem: str
    is_failing: bool = False


class NodeSummary(NamedTuple):
    """`state` is up, unknown, silent, dead or leaving. `silent_ms` restarts with the controllers' leader."""

    node: Node
    state: str
    silent_ms: int
    release: str
    free_bytes: int
    replicas: tuple[ReplicaSummary, ...]
    kept: tuple[str, ...]
    problem: str
    warnings: tuple[str, ...] = ()


class GroupSummary(NamedTuple):
    """`healthy` counts the voters that the leader hears and that aren't damaged or failing; 0 without a leader.

    `refusal` says why the group refuses some writes.
    """

    id: GroupId
    state: GroupState
    healthy: int
    refusal: str = ""


class Overview(NamedTuple):
    """What `raftkv-ctl nodes` shows. `waits` has a line for all that is in progress or blocked.

    `is_scaled` says that the groups of the policy serve all shards, and that no other group runs.
    """

    revision: int
    time_ms: int
    config_num: int
    policy: Policy
    nodes: tuple[NodeSummary, ...]
    groups: tuple[GroupSummary, ...]
    is_paused: bool
    is_scaled: bool
    waits: tuple[str, ...]
    decisions: tuple[Decision, ...]
