"""Requests to the coordinators: commit a transaction, get its status, or resolve an unknown outcome.

A commit and its retries go to one coordinator group, because only the leader that requested a vote can withdraw it.
From cluster version 2, a client with another list of groups may resolve it at another one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from raftkv.client.rpc.cluster import Cluster, bad_reply
from raftkv.client.rpc.retry import Call
from raftkv.protocol.errors import Aborted, Expired, Malformed
from raftkv.protocol.parts import Part
from raftkv.protocol.requests.coordinators import (
    CoordinateCommit,
    CoordinateRequest,
    CoordinateResolve,
    CoordinateStatus,
)
from raftkv.protocol.txn_messages import State, decode_state_reply

T = TypeVar("T")


def coordinators_of(txid: bytes, gids: Sequence[int]) -> int:
    """Return the transaction's coordinator group. `gids` are all registered groups."""
    return gids[txid[-1] % len(gids)]


async def commit_at(cluster: Cluster, call: Call, gid: int, txid: bytes, parts: list[Part]) -> None:
    """Commit the transaction through the coordinators.

    Raise Conflict or Aborted if it does not commit, or the error of a request that failed.
    """
    await _ask(cluster, call, gid, CoordinateCommit(txid, parts), _committed)


async def resolve_at(cluster: Cluster, call: Call, gid: int, txid: bytes, shards: Sequence[int]) -> State:
    """Ask the coordinators to resolve the outcome. Return COMMITTED or ABORTED, which is final.

    They abort a transaction that isn't committed yet. Raise Expired if it is so old that its outcome is no longer
    recorded.
    """
    return await _ask(cluster, call, gid, CoordinateResolve(txid, list(shards)), _resolved)


async def status_at(cluster: Cluster, call: Call, gid: int, txid: bytes) -> State:
    """Return the transaction's state, which a follower knows only if it is logged. This changes nothing."""
    return await _ask(cluster, call, gid, CoordinateStatus(txid), _status)


async def _ask(cluster: Cluster, call: Call, gid: int, request: CoordinateRequest, decode: Callable[[Any], T]) -> T:
    return await cluster.caller.ask(call, lambda call: cluster.router.coordinators_route(call, gid), request, decode)


def _committed(body: Any) -> None:
    state = _state(body, "a commit")
    if state == State.ABORTED:
        raise Aborted("the coordinators decided to abort it")
    if state != State.COMMITTED:
        raise bad_reply("a commit")


def _resolved(body: Any) -> State:
    state = _status(body)
    if state not in (State.COMMITTED, State.ABORTED):
        raise Expired("the transaction's outcome is no longer recorded")
    return state


def _status(body: Any) -> State:
    return _state(body, "a transaction status request")


def _state(body: Any, request: str) -> State:
    try:
        return decode_state_reply(body)
    except Malformed:
        raise bad_reply(request) from None
