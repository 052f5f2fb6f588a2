"""Sends operators' questions to single daemons (`protocol/inspect_messages.py`)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftkv.client.rpc.cluster import bad_reply
from raftkv.protocol.messages import Verb

if TYPE_CHECKING:
    from raftkv.client.controllers import Controllers
    from raftkv.protocol.inspect_messages import InspectOp


async def inspect(client: Controllers, address: str, op: InspectOp, *arguments: Any, timeout_s: float) -> Any:
    """Return the reply of the daemon at `address`, which is a dict. The request is not retried.

    Raise Unavailable if the daemon doesn't respond, and BadRequest if its release doesn't know the question.
    """
    call = client._cluster.call(op.name.lower(), timeout_s=timeout_s)
    reply = await client._ask_one(call, address, Verb.INSPECT, [int(op), *arguments])
    if type(reply) is not dict:
        raise bad_reply(f"a {op.name.lower()} request")
    return reply
