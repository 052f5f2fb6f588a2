"""The kinds of membership changes. `requests/cluster.py` declares the requests."""

from __future__ import annotations

from enum import IntEnum

MANAGED = (
    "the nodes manage this group's replicas, and would undo the change; use `raftkv-ctl decommission` or "
    "`raftkv-ctl scale`, and see `raftkv manual nodes` for how to rebuild one replica"
)


class MemberOp(IntEnum):
    REPLACE = 1
    ADD = 2
    REMOVE = 3
