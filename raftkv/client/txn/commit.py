"""The commit path of a transaction: where the commit is sent, and how its outcome is resolved if the reply is lost.

If one group serves all of the transaction's shards, the commit is a single request to that group. Otherwise it goes to
the coordinators. A commit may be resent to the same receiver any number of times. The client switches from a group to
the coordinators only if it is certain that *no* earlier attempt committed. Otherwise the coordinators resolve the
outcome.

Every error that this module raises, except CommitUnknown, means that nothing was or will be written.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from raftkv.client.rpc.calls import Route
from raftkv.client.rpc.cluster import Cluster, result_of
from raftkv.client.rpc.deadlines import bounded_s
from raftkv.client.rpc.retry import Call
from raftkv.client.txn.coordinators import Driver, coordinators_of
from raftkv.machines.commands.transactions import TxnCommit
from raftkv.protocol.error_details import Details, Unwritten
from raftkv.protocol.errors import (
    Aborted,
    CommitUnknown,
    Expired,
    OutcomeUnknown,
    RaftKVError,
    TooOld,
    Unavailable,
    WrongGroup,
)
from raftkv.protocol.parts import Part
from raftkv.protocol.replies.transactions import State
from raftkv.protocol.requests.commands import TxnRequest

RESOLVE_SHARE = 0.25
"""The share of a commit's timeout that is reserved for resolving its outcome, in case the reply is lost."""


class _SeveralGroups(Exception):
    """The commit has to go to the coordinators: its shards are not, or not yet, at one group.

    No earlier attempt has committed.
    """


class Commit:
    """The commit of one transaction. Call `run` only once."""

    def __init__(self, cluster: Cluster, txid: bytes, parts: list[Part], timeout_s: float) -> None:
        self._cluster = cluster
        self._txid = txid
        self._parts = parts
        self._shards = [part.shard for part in parts]
        now = cluster.caller.loop.time()
        self._timeout_s = timeout_s = bounded_s(timeout_s, now)
        self._deadline = now + timeout_s
        commit_s = timeout_s * (1 - RESOLVE_SHARE) if cluster.router.coordinator_gids else timeout_s
        name = f"commit of transaction {txid.hex()}"
        self._call = cluster.call(name, None, is_write=True, timeout_s=commit_s, command="commit")
        self._driver: Driver | None = None  # once the commit is sent to the coordinators
        self._is_resolved = False

    @property
    def may_have_applied(self) -> bool:
        """Whether the transaction may be committed already, or may still get committed, as far as the client knows."""
        return self._call.may_have_applied and not self._is_resolved

    async def run(self, was_sent: bool = False) -> None:
        """Commit the transaction, and wait for the outcome. Raise Conflict, Aborted, CommitUnknown, Timeout, …

        `was_sent` says that the caller has submitted it to one group's log, with an unknown outcome.
        """
        self._call.unknown = was_sent
        with self._cluster.unsettled(self._call):
            try:
                if was_sent or not self._cluster.router.span_groups(self._shards):
                    with suppress(_SeveralGroups):
                        return await self._at_one_group()
                self._driver = await self._find_driver()
                await self._driver.commit(self._call, self._parts)
            except Expired as expired:  # nothing has applied: else the error would be OutcomeUnknown
                raise TooOld(expired.reason) from None
            except OutcomeUnknown as error:
                await self._resolve(error.details)

    # ---- one group

    async def _at_one_group(self) -> None:
        request = TxnRequest(TxnCommit(self._txid, self._parts).encode())
        await self._cluster.caller.ask(self._call, self._single_group_route, request, result_of(list))

    async def _single_group_route(self, call: Call) -> Route:
        """Return the route to the group that has all of the transaction's shards. Raise _SeveralGroups if none has."""
        refused_by = call.asked_gid if type(call.last_error) is WrongGroup else None
        route = await self._cluster.router.common_route(call, self._shards)
        if route is None:
            if call.unknown:
                raise call.judge_final(Unavailable("the transaction's shards are no longer in one group"))
            raise _SeveralGroups
        is_migrating = refused_by == route.replicas.gid and len(self._shards) > 1
        if is_migrating and not call.unknown and self._cluster.router.coordinator_gids:
            raise _SeveralGroups  # the coordinators locate each shard separately
        return route

    # ---- the coordinators

    async def _find_driver(self) -> Driver:
        router = self._cluster.router
        gids = router.coordinator_gids or await router.find_coordinators(self._call)
        if not gids:
            problem = "the keys span several groups, and no coordinator is registered"
            advice = "start coordinators with `raftkv coordinator`"
            error = self._call.unavailable(Unwritten(problem, advice).text())
            error.unwritten = Unwritten(f"{self._call.what}: {problem}", advice)
            raise error
        return Driver(self._cluster, self._txid, coordinators_of(self._txid, gids))

    # ---- a reply was lost

    async def _resolve(self, lost: Details) -> None:
        """Ask the coordinators to resolve the transaction's outcome, which makes it final.

        Return if it is committed; else raise Aborted or CommitUnknown. `lost` says why the commit's outcome is unknown.
        No further request can commit the transaction.
        """
        left_s = self._deadline - asyncio.get_running_loop().time()
        call = self._cluster.call(
            f"outcome of transaction {self._txid.hex()}",
            None,
            is_write=True,  # for a write's longer attempt timeout: the coordinators ask every shard
            timeout_s=max(left_s, self._timeout_s * RESOLVE_SHARE),
        )
        try:
            if self._driver is None:
                gids = await self._cluster.router.find_coordinators(call)
                if not gids:
                    problem = f"{lost.problem}; no coordinator is registered to resolve the outcome"
                    raise CommitUnknown(self._txid, problem, details=lost)
                self._driver = Driver(self._cluster, self._txid, coordinators_of(self._txid, gids))
            state = await self._driver.resolve(call, self._shards)
        except CommitUnknown:
            raise
        except RaftKVError as error:
            why = error.details.problem if isinstance(error, OutcomeUnknown) else str(error)
            problem = f"{lost.problem}; the coordinators could not resolve the outcome either: {why}"
            if len(error.details.tried) > 1:  # the coordinators are unreachable too, so no single advice fits
                lost = lost._replace(sought="")
            raise CommitUnknown(self._txid, problem, details=lost) from None
        self._is_resolved = True
        if state == State.ABORTED:
            raise Aborted("the reply to the commit was lost, and the outcome was resolved as aborted")
