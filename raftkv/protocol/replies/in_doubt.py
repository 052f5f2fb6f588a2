"""The replies with which groups and coordinators resolve transactions that are prepared, but not decided."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, NamedTuple

from raftkv.protocol.errors import Malformed
from raftkv.protocol.fields import Id, Shards
from raftkv.protocol.replies.transactions import State
from raftkv.protocol.typed import decode


class _Prepared(NamedTuple):
    code: Literal[0]
    logged: Mapping[Id, Shards]
    voted: Mapping[Id, Shards] = {}


def decode_states_reply(body: Any) -> dict[bytes, State]:
    """Return the state of each transaction from the answer to a DOUBT. Raise Malformed."""
    return dict(decode(list[tuple[Id, State]], body))


def decode_resolve_reply(body: Any) -> tuple[dict[bytes, list[int]], dict[bytes, list[int]]]:
    """Return the transactions that a group has prepared for earlier leaders of the coordinators, with their shards.

    First come those that the coordinators' log decides, then those that their votes decide. Raise Malformed.
    """
    _, logged, voted = decode(_Prepared, body)
    if any(len(set(shards)) < len(shards) for shards in (*logged.values(), *voted.values())):
        raise Malformed("invalid TXN_RESOLVE reply: a transaction has a shard twice")
    return dict(logged), dict(voted)
