"""Transaction outcome lookup: asks the coordinators and, if none of them knows the transaction, every shard.

`txn_status` is read-only, so an open transaction may commit a moment later. `resolve_txn` makes the outcome final.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from enum import StrEnum
from typing import Any

from raftkv.client.rpc.cluster import Cluster, ReadAt, bad_reply
from raftkv.client.tasks import gather_ordered
from raftkv.client.txn.coordinators import Driver, coordinators_of, status_at
from raftkv.machines.txids import is_txid, txid_ms
from raftkv.protocol.errors import BadRequest, OutcomeUnknown, RaftKVError, Timeout, Unavailable
from raftkv.protocol.frames import first_fields
from raftkv.protocol.replies.transactions import State
from raftkv.protocol.requests.reads import NO_FLAGS, ReadOutcome

SHARDS_AT_ONCE = 16
NO_TXID = "a transaction id must be 16 bytes, of which the first 8 are a timestamp"

LIFETIME_MS = 3_600_000
"""How long servers keep the outcome of a transaction at least, by the cluster time."""


class TxnStatus(StrEnum):
    """The status of a transaction as known to the servers.

    `PENDING`: the servers know the transaction, but it is undecided. `EXPIRED`: it is so old that the servers may have
    discarded its outcome. `UNKNOWN`: no server has a record of it, but its client may still commit it.
    """

    COMMITTED = "committed"
    ABORTED = "aborted"
    PENDING = "pending"
    EXPIRED = "expired"
    UNKNOWN = "unknown"


class _Decided(Exception):
    """One server knows the outcome, so the others needn't answer."""

    def __init__(self, status: TxnStatus) -> None:
        self.status = status


_BY_STATE = {
    State.COMMITTED: TxnStatus.COMMITTED,
    State.ABORTED: TxnStatus.ABORTED,
    State.BEGUN: TxnStatus.PENDING,
    State.EXPIRED: TxnStatus.EXPIRED,
}


async def txn_status(cluster: Cluster, read: ReadAt, txid: bytes) -> TxnStatus:
    """See `RaftKV.txn_status`. Raise BadRequest if `txid` can't be a transaction's id.

    Raise Timeout if a server that may know the transaction doesn't answer.
    """
    if not is_txid(txid):
        raise BadRequest(NO_TXID)
    call = cluster.call("status of a transaction", command="txn")
    gids, shards = await cluster.router.find_coordinators(call), (await cluster.router.shard_map(call)).shards
    try:
        known = await _ask_coordinators(cluster, txid, gids)
    except (Timeout, Unavailable):
        if len(gids) > 1 and await _ask_shards(cluster, read, txid, shards) is TxnStatus.COMMITTED:
            return TxnStatus.COMMITTED
        raise
    if known is not None and known is not TxnStatus.EXPIRED:
        return known
    found = await _ask_shards(cluster, read, txid, shards)
    if found is TxnStatus.ABORTED:
        # A fence leaves tombstones even for a commit. It is logged before them, so the coordinators know it by now.
        await cluster.router.refresh_addresses(call)
        known = await _ask_coordinators(cluster, txid, cluster.router.coordinator_gids)
        return found if known is None or known is TxnStatus.EXPIRED else known
    if found is not None:
        return found
    expired = known is TxnStatus.EXPIRED or txid_ms(txid) < cluster.router.cluster_time_ms - LIFETIME_MS
    return TxnStatus.EXPIRED if expired else TxnStatus.UNKNOWN


async def resolve_txn(cluster: Cluster, txid: bytes) -> TxnStatus:
    """See `RaftKV.resolve_txn`. Return COMMITTED or ABORTED. Raise Timeout if the coordinators can't say it yet."""
    if not is_txid(txid):
        raise BadRequest(NO_TXID)
    call = cluster.call(f"outcome of transaction {txid.hex()}", None, is_write=True, timeout_s=cluster.timeout_s)
    gids = await cluster.router.find_coordinators(call)
    if not gids:
        raise Unavailable(
            "no coordinator is registered to resolve the outcome; start coordinators with `raftkv coordinator`"
        )
    shards = (await cluster.router.shard_map(call)).shards
    try:
        state = await Driver(cluster, txid, coordinators_of(txid, gids)).resolve(call, range(shards))
    except OutcomeUnknown as error:  # it is the outcome of the question that is unknown
        problem = f"{error.details.problem}; it is safe to retry"
        raise Timeout(f"{call.what}: {problem}", details=error.details._replace(problem=problem)) from None
    return _BY_STATE[state]


async def _ask_coordinators(cluster: Cluster, txid: bytes, gids: Sequence[int]) -> TxnStatus | None:
    """Return what the coordinator groups know of a transaction. Any of them may have driven it."""

    async def one(gid: int) -> TxnStatus | None:
        call = cluster.call("status of a transaction", command="txn")
        return _BY_STATE.get(await status_at(cluster, call, gid, txid))

    outcomes = await _ask_all(one, gids, (TxnStatus.COMMITTED, TxnStatus.ABORTED))
    ranked = (TxnStatus.COMMITTED, TxnStatus.ABORTED, TxnStatus.PENDING, TxnStatus.EXPIRED)
    return next((known for known in ranked if known in outcomes), None)


async def _ask_all(
    ask: Callable[[int], Awaitable[TxnStatus | None]], numbers: Sequence[int], final: Collection[TxnStatus]
) -> list[TxnStatus | None]:
    """Return the first `final` answer alone. Without one, return all answers, or raise the error of a missing one."""
    errors: dict[int, RaftKVError] = {}

    async def one(number: int) -> TxnStatus | None:
        try:
            found = await ask(number)
        except RaftKVError as error:
            errors[number] = error
            return None
        if found is not None and found in final:
            raise _Decided(found)
        return found

    try:
        outcomes = await gather_ordered([one(number) for number in numbers], SHARDS_AT_ONCE)
    except _Decided as decided:
        return [decided.status]
    if errors:
        raise errors[min(errors)]
    return outcomes


async def _ask_shards(cluster: Cluster, read: ReadAt, txid: bytes, shards: int) -> TxnStatus | None:
    """Return what the shards know of a transaction; None if no shard has any trace of it.

    One shard that has committed it settles the question. Otherwise every shard has to answer, and the error of one that
    doesn't is raised.
    """

    async def one(shard: int) -> TxnStatus | None:
        call = cluster.call(f"outcome of a transaction in shard {shard}")
        found: TxnStatus | None = await read(call, ReadOutcome(NO_FLAGS, shard, txid), _outcome)
        return found

    outcomes = await _ask_all(one, range(shards), (TxnStatus.COMMITTED,))
    if TxnStatus.EXPIRED in outcomes and TxnStatus.PENDING not in outcomes:
        return TxnStatus.EXPIRED  # a tombstone may be that of a fence, in a shard that never took part
    ranked = (TxnStatus.COMMITTED, TxnStatus.ABORTED, TxnStatus.PENDING)
    return next((known for known in ranked if known in outcomes), None)


def _outcome(body: Any) -> TxnStatus | None:
    """Decode a shard's answer: what became of the transaction there; None if the shard has no trace of it."""
    if body is None:
        return None
    (state,) = first_fields(body, 1)
    if type(state) is not int or state not in _BY_STATE:
        raise bad_reply("a transaction outcome request")
    return _BY_STATE[State(state)]
