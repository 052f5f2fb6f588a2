"""Transaction outcome lookup: asks the coordinators and, if none of them knows the transaction, every shard.

`txn_status` is read-only, so an open transaction may commit a moment later. `resolve_txn` makes the outcome final.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Any

from raftkv.client.rpc.cluster import Cluster, ReadAt, bad_reply
from raftkv.client.tasks import gather_ordered
from raftkv.client.txn.coordinators import coordinators_of, resolve_at, status_at
from raftkv.machines.txids import is_txid, txid_ms
from raftkv.protocol.errors import BadRequest, OutcomeUnknown, RaftKVError, Timeout, Unavailable
from raftkv.protocol.frames import first_fields
from raftkv.protocol.requests.reads import NO_FLAGS, ReadOutcome
from raftkv.protocol.txn_messages import State

SHARDS_AT_ONCE = 16
NO_TXID = "a transaction id must be 16 bytes, of which the first 8 are a timestamp"

LIFETIME_MS = 3_600_000
"""How long servers keep the outcome of a transaction at least, by the controllers' clock (map time)."""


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


class _Committed(Exception):
    """A shard has committed the transaction, so the others needn't answer."""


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
    expired = False
    for gid in await cluster.router.find_coordinators(call):
        state = await status_at(cluster, cluster.call("status of a transaction", command="txn"), gid, txid)
        if state == State.EXPIRED:
            expired = True
        elif state in _BY_STATE:
            return _BY_STATE[state]
    found = await _ask_shards(cluster, read, txid, (await cluster.router.shard_map(call)).shards)
    if found is not None:
        return found
    expired |= txid_ms(txid) < cluster.router.map_time_ms - LIFETIME_MS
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
        state = await resolve_at(cluster, call, coordinators_of(txid, gids), txid, range(shards))
    except OutcomeUnknown as error:  # it is the outcome of the question that is unknown
        problem = f"{error.details.problem}; it is safe to retry"
        raise Timeout(f"{call.what}: {problem}", details=error.details._replace(problem=problem)) from None
    return _BY_STATE[state]


async def _ask_shards(cluster: Cluster, read: ReadAt, txid: bytes, shards: int) -> TxnStatus | None:
    """Return what the shards know of a transaction; None if no shard has any trace of it.

    One shard that has committed it settles the question. Otherwise every shard has to answer, and the error of one that
    doesn't is raised.
    """

    async def one(shard: int) -> TxnStatus | RaftKVError | None:
        call = cluster.call(f"outcome of a transaction in shard {shard}")
        try:
            found = await read(call, ReadOutcome(NO_FLAGS, shard, txid), _outcome)
        except RaftKVError as error:
            return error
        if found is TxnStatus.COMMITTED:
            raise _Committed
        return found

    try:
        outcomes = await gather_ordered([one(shard) for shard in range(shards)], SHARDS_AT_ONCE)
    except _Committed:
        return TxnStatus.COMMITTED
    for outcome in outcomes:
        if isinstance(outcome, RaftKVError):
            raise outcome
    if TxnStatus.EXPIRED in outcomes and TxnStatus.PENDING not in outcomes:
        return TxnStatus.EXPIRED  # a tombstone may be that of a fence, in a shard that never took part
    ranked = (TxnStatus.ABORTED, TxnStatus.PENDING)
    return next((known for known in ranked if known in outcomes), None)


def _outcome(body: Any) -> TxnStatus | None:
    """Decode a shard's answer: what became of the transaction there; None if the shard has no trace of it."""
    if body is None:
        return None
    (state,) = first_fields(body, 1)
    if type(state) is not int or state not in _BY_STATE:
        raise bad_reply("a transaction outcome request")
    return _BY_STATE[State(state)]
