"""Membership change messages. An operator sends a MEMBERS request, and the group's leader executes it.

    [op, place, address or nil, seen]           → [number, is_over]
    [op, place, address or nil, seen, store]    the same, from the reconciler

`place` is the replica ID (the 2 in 1/2). `address` is the new daemon's address, and defaults to that of the member
being replaced. `seen` is the log index of the membership that the operator last saw, or -1. If the membership has
changed since then, the request is refused unless it is already complete or in progress.

A group that nodes run accepts only the second form. It admits only that `store` ID, and a REMOVE only cancels that
store's admission.

The leader replies once the first entry of the change is committed. `number` is the member ID of the store that is
joining or has left, or -1 if there is none. `is_over` means that nothing was left to do.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, NamedTuple

from raftkv.protocol.errors import Malformed, show_value
from raftkv.protocol.limits import NUMBER_MAX, REPLICA_MAX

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


class MembersBody(NamedTuple):
    op: MemberOp
    place: int
    address: str | None
    seen: int
    store: bytes = b""


def decode_members_body(body: list[Any]) -> MembersBody:
    """Decode the body of a MEMBERS request. Raise Malformed."""
    if len(body) not in (4, 5) or body[0] not in tuple(MemberOp):
        raise Malformed("the body of a MEMBERS is [op, place, address, seen]")
    op, place, address, seen = body[:4]
    store = body[-1] if len(body) == 5 else b""
    if type(place) is not int or not 0 <= place <= REPLICA_MAX:
        raise Malformed(f"MEMBERS: bad replica ID {show_value(place)}")
    if address is not None and type(address) is not str:
        raise Malformed(f"MEMBERS: bad address {show_value(address)}")
    if type(seen) is not int or not -1 <= seen <= NUMBER_MAX:
        raise Malformed(f"MEMBERS: bad index {show_value(seen)}")
    if type(store) is not bytes:
        raise Malformed(f"MEMBERS: bad store ID {show_value(store)}")
    return MembersBody(MemberOp(op), place, address, seen, store)
