"""The replies to transaction requests: TXN to a group, and COORDINATE (`requests/coordinators.py`).

COMMIT and RESOLVE report expiry as the error Expired, STATUS as the state EXPIRED. This module must never do I/O.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, Final

from raftkv.protocol.errors import Malformed
from raftkv.protocol.frames import exact_fields, first_fields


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


def decode_decide_reply(body: Any) -> dict[int, int]:
    """Return how a transaction ended in each shard, as a group answers it: [0, [[shard, state, revision] …]].

    Raise Malformed.
    """
    code, rows = exact_fields(body, 2)
    if code != 0 or type(rows) is not list or not all(_is_ints(row) and len(row) == 3 for row in rows):
        raise Malformed("invalid reply to a transaction decision")
    return {shard: state for shard, state, _ in rows}


def decode_vote_reply(body: Any) -> int:
    """Return the vote in a group's answer to `TxnVote`, which is [0, vote]. Raise Malformed."""
    code, vote = exact_fields(body, 2)
    if type(code) is not int or code != 0 or type(vote) is not int:
        raise Malformed("not a vote")
    return vote


def _is_ints(value: Any) -> bool:
    return type(value) is list and all(type(number) is int for number in value)
