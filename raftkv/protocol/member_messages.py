"""The kinds of membership changes. `requests/cluster.py` declares the requests."""

from __future__ import annotations

from enum import IntEnum

MANAGED = (
    "the nodes manage this group's replicas, and would undo the change; use `raftkv-ctl decommission` or "
    "`raftkv-ctl scale`, and see docs/nodes.md for how to rebuild one replica"
)


class MemberOp(IntEnum):
    REPLACE = 1
    """Replace the member with the daemon that waits at `address` with an empty data directory."""
    ADD = 2
    REMOVE = 3
    """Remove the member. If it is being replaced, cancel the replacement and keep the old member."""
