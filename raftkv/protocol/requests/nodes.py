"""NODES requests: the steps of `init`, the nodes' reports, and operators' commands. `replies/nodes.py` has the records.

Whatever listens at a node's address answers DESCRIBE and START. Any daemon answers `DialBack`, `DialPeer` and
`ForwardRedis`. Only the controllers' leader answers the others.
"""

from __future__ import annotations

from functools import cache
from typing import Self, get_type_hints

from raftkv.protocol.errors import Malformed
from raftkv.protocol.messages import Verb
from raftkv.protocol.replies.nodes import Creation, Departure, Origin, Repair, Report
from raftkv.protocol.requests.base import Request
from raftkv.protocol.requests.cluster import AdminRequest
from raftkv.protocol.typed import decode
from raftkv.protocol.users import MONITOR


class NodesRequest(Request):
    """Has one field, which `typed.py` decodes, so that a record may gain fields. A class without one sends nil."""

    verb = Verb.NODES

    @classmethod
    def from_array(cls, array: list[object]) -> Self:
        if len(array) != 2:
            raise Malformed("the body of a NODES request is [op, record]")
        return cls(*map(decode, _field_types(cls), array[1:]))

    def to_fields(self) -> list[object]:
        return super().to_fields() or [None]


@cache
def _field_types(kind: type[NodesRequest]) -> list[type]:
    return [get_type_hints(kind)[name] for name in kind.__struct_fields__]


class InitRequest(NodesRequest):
    label = "init"
    needs_key = True


class DescribeNode(InitRequest, tag=1):
    """Reply: a `Description`."""


class StartController(InitRequest, tag=2):
    """Have the node start one of the initial controllers."""

    creation: Creation


class CreateCluster(InitRequest, tag=3):
    """Have the controllers log the policy."""

    is_audited = True

    creation: Creation


class NodeReport(NodesRequest, tag=4):
    """Each node sends this every second. Reply: its `Orders`."""

    needs_key = True

    report: Report


class GetOverview(NodesRequest, tag=5):
    """Reply: an `Overview`."""

    label = "nodes"
    permission = MONITOR


class Scale(NodesRequest, AdminRequest, tag=6):
    groups: int

    def audit(self) -> dict[str, object]:
        return {"groups": self.groups}


class Decommission(NodesRequest, AdminRequest, tag=7):
    """Reply: the IDs of the nodes."""

    departure: Departure

    def audit(self) -> dict[str, object]:
        return {"node_and_cancel": self.departure}


class SetRepair(NodesRequest, AdminRequest, tag=8):
    label = "repair"

    repair: Repair

    def audit(self) -> dict[str, object]:
        return {"is_on_and_after_ms": self.repair}


class Drain(NodesRequest, AdminRequest, tag=9):
    """Grant or renew a node's permit to stop. Reply: why it must wait; empty once it has the permit."""

    node: str

    def audit(self) -> dict[str, object]:
        return {"node": self.node}


class DialBack(NodesRequest, tag=10):
    """Have a follower open a new connection to its leader. Reply: why that failed; else empty."""

    needs_key = True


class DialPeer(NodesRequest, tag=13):
    """Like `DialBack`, but to another member of the follower's group."""

    needs_key = True

    member: int


class ForwardRedis(NodesRequest, tag=11):
    """After the reply, the connection is a tunnel for this Redis client (`redis/tunnel.py`)."""

    needs_key = True

    origin: Origin


class RaiseReplicas(NodesRequest, AdminRequest, tag=12):
    """Raise the number of replicas of every group."""

    label = "scale"

    replicas: int

    def audit(self) -> dict[str, object]:
        return {"replicas": self.replicas}
