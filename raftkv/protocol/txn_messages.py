"""Transaction messages: the bodies of TXN requests (to a group) and COORDINATE requests (to the coordinators).

    TXN         [config_num, command]          → the command's result; `command` is bin: an array of `txn_commands`
    COORDINATE  [COMMIT, txid, parts]          → [state]: COMMITTED; refused with Conflict, Aborted, Expired, BadRequest
                [RESOLVE, txid, shards]        → [state]: COMMITTED or ABORTED, which is final; or Expired
                [STATUS, txid]                 → [state]: also BEGUN (or fenced), UNKNOWN, EXPIRED; any replica answers
                [DOUBT, [txid …]]              → [[txid, state] …]: BEGUN, COMMITTED or ABORTED
                [RECOVER, [[txid, shards] …]]  → []: the coordinators probe these shards, and send them the outcome
                [SNAPSHOT]                     → [token, the gid of each shard]: see `pin_messages`
                [DEFER, ms]                    → [], once no commit is in progress; new ones wait for `ms`, or until 0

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
from raftkv.protocol.frames import exact_fields, first_fields
from raftkv.protocol.limits import ARRAY_LEN_MAX, ID_BYTES, NUMBER_MAX, SHARDS_MAX
from raftkv.protocol.pin_messages import PAUSE_MS_MAX


class CoordinateOp(IntEnum):
    COMMIT = 1
    RESOLVE = 2
    STATUS = 3
    DOUBT = 4
    RECOVER = 5
    SNAPSHOT = 6
    DEFER = 7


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
    defer_ms: int = 0


_ITEMS: Final[dict[int, int]] = {
    CoordinateOp.COMMIT: 3,
    CoordinateOp.RESOLVE: 3,
    CoordinateOp.STATUS: 2,
    CoordinateOp.DOUBT: 2,
    CoordinateOp.RECOVER: 2,
    CoordinateOp.SNAPSHOT: 1,
    CoordinateOp.DEFER: 2,
}


def decode_coordinate_body(body: list[Any]) -> CoordinateBody:
    """Decode the body of a COORDINATE request. Raise Malformed."""
    (op,) = first_fields(body, 1)
    if type(op) is not int or len(body) != _ITEMS.get(op):
        raise Malformed("the body of a COORDINATE is [operation, …]")
    if op == CoordinateOp.DOUBT:
        _, txids = body
        if type(txids) is not list or not 0 < len(txids) <= ARRAY_LEN_MAX or not all(map(_is_txid, txids)):
            raise Malformed("COORDINATE: not an array of transaction ids")
        return CoordinateBody(op, txids=tuple(txids))
    if op == CoordinateOp.RECOVER:
        _, voters = body
        return CoordinateBody(op, voters=_shards_by_txid(voters))
    if op == CoordinateOp.SNAPSHOT:
        return CoordinateBody(op)
    if op == CoordinateOp.DEFER:
        _, defer_ms = body
        if type(defer_ms) is not int or not 0 <= defer_ms <= PAUSE_MS_MAX:
            raise Malformed("COORDINATE: bad duration")
        return CoordinateBody(op, defer_ms=defer_ms)
    if op == CoordinateOp.STATUS:
        _, txid = body
        return CoordinateBody(op, _txid(txid))
    if op == CoordinateOp.COMMIT:
        _, txid, parts = body
        return CoordinateBody(op, _txid(txid), parts=_parts(parts))
    _, txid, shards = body
    return CoordinateBody(op, _txid(txid), shards=_shards(shards))


def _txid(value: Any) -> bytes:
    if type(value) is not bytes or len(value) != ID_BYTES:
        raise Malformed("COORDINATE: not a transaction id")
    return value


def _parts(value: Any) -> list[Any]:
    if type(value) is not list:
        raise Malformed("COORDINATE: the parts are not an array")
    return value


def _shards(value: Any) -> tuple[int, ...]:
    if not _are_shards(value):
        raise Malformed("COORDINATE request: expected a list of distinct shard numbers")
    return tuple(value)


def decode_txn_body(body: list[Any]) -> bytes:
    """Decode the body of a TXN, a transaction's request to one group. Return its command. Raise Malformed."""
    config_num, command = exact_fields(body, 2)
    if type(config_num) is not int or not -1 <= config_num <= NUMBER_MAX or type(command) is not bytes:
        raise Malformed("the body of a TXN is [config_num, command]")
    return command


def decode_state_reply(body: Any) -> State:
    """Decode the answer to a COMMIT, RESOLVE or STATUS. Raise Malformed."""
    (state,) = first_fields(body, 1)
    if type(state) is not int or state not in _STATES:
        raise Malformed("invalid transaction state")
    return _STATES[state]


def decode_states_reply(body: Any) -> dict[bytes, State]:
    """Return the state of each transaction from the answer to a DOUBT. Raise Malformed."""
    if not _are_pairs(body) or not all(_is_txid(txid) for txid, _ in body):
        raise Malformed("invalid list of transaction states")
    return {txid: decode_state_reply([state]) for txid, state in body}


def decode_decide_reply(body: Any) -> dict[int, int]:
    """Return how a transaction ended in each shard, as a group answers it: [0, [[shard, state, revision] …]].

    Raise Malformed.
    """
    code, rows = exact_fields(body, 2)
    if code != 0 or type(rows) is not list or not all(_is_ints(row) and len(row) == 3 for row in rows):
        raise Malformed("invalid reply to a transaction decision")
    return {shard: state for shard, state, _ in rows}


def decode_vote_reply(body: Any) -> int:
    """Return the vote in a group's answer to TXN_PREPARE or TXN_VOTE, which is [0, vote]. Raise Malformed."""
    code, vote = exact_fields(body, 2)
    if type(code) is not int or code != 0 or type(vote) is not int:
        raise Malformed("not a vote")
    return vote


def decode_resolve_reply(body: Any) -> tuple[dict[bytes, list[int]], dict[bytes, list[int]]]:
    """Return the transactions that a group has prepared for earlier leaders of the coordinators, with their shards.

    First come those that the coordinators' log decides, then those that their votes decide. Raise Malformed.
    """
    code, logged = first_fields(body, 2)
    if code != 0 or type(logged) is not list:
        raise Malformed("invalid TXN_RESOLVE reply")
    (voted,) = body[2:3] or [[]]  # earlier releases omit it
    return _shards_by_txid(logged), _shards_by_txid(voted)


def _shards_by_txid(rows: Any) -> dict[bytes, list[int]]:
    if not _are_pairs(rows) or not all(_is_txid(txid) and _are_shards(shards) for txid, shards in rows):
        raise Malformed("not an array of [transaction id, shards]")
    return dict(rows)


def _are_shards(value: Any) -> bool:
    return _is_ints(value) and 0 < len(set(value)) == len(value) and min(value) >= 0 and max(value) < SHARDS_MAX


def _are_pairs(value: Any) -> bool:
    return type(value) is list and all(type(pair) is list and len(pair) == 2 for pair in value)


def _is_ints(value: Any) -> bool:
    return type(value) is list and all(type(number) is int for number in value)


def _is_txid(value: Any) -> bool:
    return type(value) is bytes and len(value) == ID_BYTES
