"""Transaction messages: the bodies of TXN requests (to a group) and COORDINATE requests (to the coordinators).

    TXN         [config_num, command]          → the command's result; `command` is bin: an array of `txn_commands`
    COORDINATE  [COMMIT, txid, parts]          → [state]: COMMITTED; refused with Conflict, Aborted, Expired, BadRequest
                [RESOLVE, txid, shards]        → [state]: COMMITTED or ABORTED, which is final; or Expired
                [STATUS, txid]                 → [state]: also BEGUN (or fenced), UNKNOWN, EXPIRED; any replica answers
                [DOUBT, [txid …]]              → [[txid, state] …]: BEGUN, COMMITTED or ABORTED
                [RECOVER, [[txid, shards] …]]  → []: the coordinators probe these shards, and send them the outcome

COMMIT and RESOLVE report expiry as the error Expired, STATUS as the state EXPIRED. A COMMIT may be retried; a retry
with different contents is a BadRequest. Groups send DOUBT. If the coordinators have no record of a listed transaction,
they log it as aborted before they reply. From cluster version 2, RECOVER replaces DOUBT for transactions decided by
their votes. These leave no record, and only the leader answers STATUS for them. This module must never do I/O or
interpret a part.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, Final, NamedTuple

from raftkv.protocol.errors import Malformed
from raftkv.protocol.limits import ARRAY_LEN_MAX, ID_BYTES, NUMBER_MAX, SHARDS_MAX


class CoordinateOp(IntEnum):
    COMMIT = 1
    RESOLVE = 2
    STATUS = 3
    DOUBT = 4
    RECOVER = 5


class State(IntEnum):
    """How a transaction stands, in the answers of coordinators and shards."""

    EXPIRED = -2
    UNKNOWN = -1
    BEGUN = 0
    COMMITTED = 1
    ABORTED = 2


_STATES: Final = {int(state): state for state in State}


class CoordinateBody(NamedTuple):
    """A request to the coordinators of transactions (COORDINATE).

    Fields that its operation doesn't have are empty. The items of `parts` aren't checked.
    """

    op: int
    txid: bytes = b""
    parts: list[Any] | None = None
    shards: tuple[int, ...] = ()
    txids: tuple[bytes, ...] = ()
    voters: dict[bytes, list[int]] | None = None


_ITEMS: Final[dict[int, int]] = {
    CoordinateOp.COMMIT: 3,
    CoordinateOp.RESOLVE: 3,
    CoordinateOp.STATUS: 2,
    CoordinateOp.DOUBT: 2,
    CoordinateOp.RECOVER: 2,
}


def decode_coordinate_body(body: list[Any]) -> CoordinateBody:
    """Decode the body of a COORDINATE request. Raise Malformed."""
    op: Any = body[0] if body else None
    if type(op) is not int or len(body) != _ITEMS.get(op):
        raise Malformed("the body of a COORDINATE is [operation, …]")
    if op == CoordinateOp.DOUBT:
        txids = body[1]
        if type(txids) is not list or not 0 < len(txids) <= ARRAY_LEN_MAX or not all(map(_is_txid, txids)):
            raise Malformed("COORDINATE: not an array of transaction ids")
        return CoordinateBody(op, txids=tuple(txids))
    if op == CoordinateOp.RECOVER:
        return CoordinateBody(op, voters=_shards_by_txid(body[1]))
    if not _is_txid(body[1]):
        raise Malformed("COORDINATE: not a transaction id")
    if op == CoordinateOp.STATUS:
        return CoordinateBody(op, body[1])
    if op == CoordinateOp.COMMIT:
        if type(body[2]) is not list:
            raise Malformed("COORDINATE: the parts are not an array")
        return CoordinateBody(op, body[1], parts=body[2])
    if not _are_shards(body[2]):
        raise Malformed("COORDINATE request: expected a list of distinct shard numbers")
    return CoordinateBody(op, body[1], shards=tuple(body[2]))


def decode_txn_body(body: list[Any]) -> bytes:
    """Decode the body of a TXN, a transaction's request to one group. Return its command. Raise Malformed."""
    good = len(body) == 2 and type(body[0]) is int and -1 <= body[0] <= NUMBER_MAX and type(body[1]) is bytes
    if not good:
        raise Malformed("the body of a TXN is [config_num, command]")
    command: bytes = body[1]
    return command


def decode_state_reply(body: Any) -> State:
    """Decode the answer to a COMMIT, RESOLVE or STATUS. Raise Malformed."""
    if type(body) is not list or not body or type(body[0]) is not int or body[0] not in _STATES:
        raise Malformed("invalid transaction state")
    return _STATES[body[0]]


def decode_states_reply(body: Any) -> dict[bytes, State]:
    """Return the state of each transaction from the answer to a DOUBT. Raise Malformed."""
    if type(body) is not list or not all(type(pair) is list and len(pair) == 2 and _is_txid(pair[0]) for pair in body):
        raise Malformed("invalid list of transaction states")
    return {txid: decode_state_reply([state]) for txid, state in body}


def decode_decide_reply(body: Any) -> dict[int, int]:
    """Return how a transaction ended in each shard, as a group answers it: [0, [[shard, state, revision] …]].

    Raise Malformed.
    """
    if not _is_result(body) or not all(_is_ints(row) and len(row) == 3 for row in body[1]):
        raise Malformed("invalid reply to a transaction decision")
    return {shard: state for shard, state, _ in body[1]}


def decode_vote_reply(body: Any) -> int:
    """Return the vote in a group's answer to TXN_PREPARE or TXN_VOTE, which is [0, vote]. Raise Malformed."""
    if not _is_ints(body) or len(body) != 2 or body[0] != 0:
        raise Malformed("not a vote")
    vote: int = body[1]
    return vote


def decode_resolve_reply(body: Any) -> tuple[dict[bytes, list[int]], dict[bytes, list[int]]]:
    """Return the transactions that a group has prepared for earlier leaders of the coordinators, with their shards.

    First come those that the coordinators' log decides, then those that their votes decide. Raise Malformed.
    """
    if type(body) is not list or not _is_result(body[:2]):
        raise Malformed("invalid TXN_RESOLVE reply")
    return _shards_by_txid(body[1]), _shards_by_txid(body[2] if len(body) > 2 else [])


def _shards_by_txid(rows: Any) -> dict[bytes, list[int]]:
    good = type(rows) is list and all(type(row) is list and len(row) == 2 for row in rows)
    if not good or not all(_is_txid(txid) and _are_shards(shards) for txid, shards in rows):
        raise Malformed("not an array of [transaction id, shards]")
    return dict(rows)


def _are_shards(value: Any) -> bool:
    return _is_ints(value) and 0 < len(set(value)) == len(value) and min(value) >= 0 and max(value) < SHARDS_MAX


def _is_result(body: Any) -> bool:
    return type(body) is list and len(body) == 2 and body[0] == 0 and type(body[1]) is list


def _is_ints(value: Any) -> bool:
    return type(value) is list and all(type(number) is int for number in value)


def _is_txid(value: Any) -> bool:
    return type(value) is bytes and len(value) == ID_BYTES
