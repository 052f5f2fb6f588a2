"""GATEWAY requests, which Redis gateways send to each other (`redis/pubsub/bus.py`).

`address` is the sender's, and `boot` a random number that identifies its process.
"""

from __future__ import annotations

from raftkv.protocol.messages import Verb
from raftkv.protocol.requests.base import Request


class GatewayRequest(Request, forbid_unknown_fields=False):
    verb = Verb.GATEWAY
    op_at = 2
    label = "gateway"


class GatewayMessages(GatewayRequest, tag=1):
    """Deliver Pub/Sub messages, each [topic, channel, message] or []. Reply: [address, boot, [receivers …]].

    `before` is the number of the message that precedes these, and `age_ms` the time since that one was published.
    """

    address: str
    boot: int
    before: int
    age_ms: int
    messages: list[list[int | bytes]]
    is_last: bool


class GatewayQuestion(GatewayRequest, tag=2):
    """Reply: the gateway's own answer to a Redis command. It only compares `boot` with its own."""

    address: object
    boot: object
    arguments: list[bytes]
