"""Requests to the coordinators: commit a transaction, get its status, or resolve an unknown outcome.

Once a commit may have reached a coordinator group, its retries go to the same one, because only the leader that
requested a vote can withdraw it. Until then it avoids groups that are down. Any group can resolve it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from functools import partial
from typing import Any

from raftkv.client.rpc.calls import Route
from raftkv.client.rpc.cluster import Cluster, bad_reply
from raftkv.client.rpc.retry import Call
from raftkv.protocol.errors import Aborted, Expired, Malformed
from raftkv.protocol.parts import Part
from raftkv.protocol.replies.transactions import State, decode_state_reply
from raftkv.protocol.requests.coordinators import CoordinateCommit, CoordinateResolve, CoordinateStatus


def coordinators_of(txid: bytes, gids: Sequence[int]) -> int:
    """Return the transaction's coordinator group. `gids` are all registered groups."""
    return gids[txid[-1] % len(gids)]


class Driver:
    """The coordinator group that gets a transaction's requests. `gid` changes if that group is down."""

    def __init__(self, cluster: Cluster, txid: bytes, gid: int) -> None:
        self._cluster = cluster
        self._txid = txid
        self.gid = self._preferred = gid

    async def commit(self, call: Call, parts: list[Part]) -> None:
        """Commit the transaction.

        Raise Conflict or Aborted if it does not commit, or the error of a request that failed.
        """
        await self._cluster.caller.ask(call, self._commit_route, CoordinateCommit(self._txid, parts), _committed)

    async def resolve(self, call: Call, shards: Sequence[int]) -> State:
        """Ask the coordinators to resolve the outcome. Return COMMITTED or ABORTED, which is final.

        They abort a transaction that isn't committed yet. Raise Expired if it is so old that its outcome is no longer
        recorded.
        """
        request = CoordinateResolve(self._txid, list(shards))
        return await self._cluster.caller.ask(call, self._live_route, request, _resolved)

    def _commit_route(self, call: Call) -> Awaitable[Route]:
        if call.unknown:
            return self._cluster.router.coordinators_route(call, self.gid)
        self.gid = self._preferred  # it may only have been slow to connect
        return self._live_route(call)

    def _live_route(self, call: Call) -> Awaitable[Route]:
        self.gid = self._cluster.router.live_coordinators(self.gid)
        return self._cluster.router.coordinators_route(call, self.gid)


async def status_at(cluster: Cluster, call: Call, gid: int, txid: bytes) -> State:
    """Return the transaction's state, which a follower knows only if it is logged. This changes nothing."""
    route_of = partial(cluster.router.coordinators_route, gid=gid)
    return await cluster.caller.ask(call, route_of, CoordinateStatus(txid), _status)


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
