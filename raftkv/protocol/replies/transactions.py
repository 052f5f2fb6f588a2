"""The replies to transaction requests: TXN to a group, and COORDINATE (`requests/coordinators.py`).

COMMIT and RESOLVE report expiry as the error Expired, STATUS as the state EXPIRED. This module must never do I/O.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, Final

from raftkv.protocol.errors import Malformed
from raftkv.protocol.frames import exact_fields, first_fields
from raftkv.protocol.limits import ID_BYTES, SHARDS_MAX


class State(IntEnum):
    """How a transaction stands, in the answers of coordinators and shards."""

    EXPIRED = -2
    UNKNOWN = -1
    BEGUN = 0
    COMMITTED = 1
    ABORTED = 2


_STATES: Final = {int(state): state for state in State}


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
    """Return the vote in a group's answer to `TxnPrepare` or `TxnVote`, which is [0, vote]. Raise Malformed."""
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
