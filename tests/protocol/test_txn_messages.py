"""The bodies of TXN and COORDINATE, and their answers: golden bytes, and nothing but Malformed for nonsense."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from raftkv.protocol.errors import Malformed
from raftkv.protocol.frames import decode_body
from raftkv.protocol.messages import Verb, encode_request
from raftkv.protocol.replies import transactions as txn
from raftkv.protocol.replies.in_doubt import decode_resolve_reply, decode_states_reply
from raftkv.protocol.replies.transactions import State
from raftkv.protocol.requests.commands import TxnRequest
from tests.protocol.request_samples import decoded
from tests.wire import CoordinateOp

TXID = bytes(range(16))

GOLDEN = {
    "commit": (
        encode_request(1, Verb.COORDINATE, [CoordinateOp.COMMIT, TXID, [[3, [[b"k", 7]], [[b"k", None]]]]]),
        "00000026 96 0a 01 0a 01 c410000102030405060708090a0b0c0d0e0f 91 93 03 91 92c4016b07 91 92c4016bc0",
    ),
    "resolve": (
        encode_request(1, Verb.COORDINATE, [CoordinateOp.RESOLVE, TXID, [3, 4]]),
        "0000001a 96 0a 01 0a 02 c410000102030405060708090a0b0c0d0e0f 92 03 04",
    ),
    "status": (
        encode_request(1, Verb.COORDINATE, [CoordinateOp.STATUS, TXID]),
        "00000017 95 0a 01 0a 03 c410000102030405060708090a0b0c0d0e0f",
    ),
    "doubt": (
        encode_request(1, Verb.COORDINATE, [CoordinateOp.DOUBT, [TXID]]),
        "00000018 95 0a 01 0a 04 91 c410000102030405060708090a0b0c0d0e0f",
    ),
    "recover": (
        encode_request(1, Verb.COORDINATE, [CoordinateOp.RECOVER, [[TXID, [3, 4]]]]),
        "0000001c 95 0a 01 0a 05 91 92 c410000102030405060708090a0b0c0d0e0f 92 03 04",
    ),
    "txn": (encode_request(1, Verb.TXN, [3, b"cmd"]), "0000000a 95 0a 01 09 03 c403636d64"),
}


@pytest.mark.parametrize("name", GOLDEN)
def test_golden_bytes(name: str) -> None:
    frame, golden = GOLDEN[name]
    assert frame.hex() == golden.replace(" ", "")
    body = decode_body(frame[4:])[3:]
    if name == "txn":
        assert decoded(Verb.TXN, body) == TxnRequest(b"cmd")
    else:
        assert decoded(Verb.COORDINATE, body).op() == CoordinateOp[name.upper()]


def test_answers() -> None:
    assert txn.decode_state_reply([1]) is State.COMMITTED
    assert txn.decode_state_reply([-2, "later"]) is State.EXPIRED
    assert decode_states_reply([[TXID, 2]]) == {TXID: State.ABORTED}
    assert txn.decode_decide_reply([0, [[3, 1, 9], [4, -1, 0]]]) == {3: 1, 4: -1}
    assert txn.decode_vote_reply([0, 1]) == 1
    assert decode_resolve_reply([0, [[TXID, [3, 4]]]]) == ({TXID: [3, 4]}, {}), "a reply without votes"
    assert decode_resolve_reply([0, [], [[TXID, [3, 4]]]]) == ({}, {TXID: [3, 4]})
    assert decode_resolve_reply([0, [], [], "later"]) == ({}, {})


@pytest.mark.parametrize(
    ("decode", "body"),
    [
        (txn.decode_state_reply, []),
        (txn.decode_state_reply, [3]),
        (decode_states_reply, [[TXID]]),
        (decode_states_reply, [[b"x", 1]]),
        (txn.decode_decide_reply, [0]),
        (txn.decode_decide_reply, [1, []]),
        (txn.decode_decide_reply, [0, [[3, 1]]]),
        (txn.decode_decide_reply, [0, [[3, 1, None]]]),
        (txn.decode_vote_reply, [0]),
        (txn.decode_vote_reply, [1, 1]),
        (txn.decode_vote_reply, [0, None]),
        (decode_resolve_reply, None),
        (decode_resolve_reply, [1, []]),
        (decode_resolve_reply, [0, [[TXID, [3, 3]]]]),
        (decode_resolve_reply, [0, [], None]),
        (decode_resolve_reply, [0, [], [[TXID, [16_384]]]]),
        (decode_resolve_reply, [0, [[TXID]]]),
        (decode_resolve_reply, [0, [[TXID, [None]]]]),
        (decode_resolve_reply, [0, [[b"x", [1]]]]),
    ],
)
def test_nonsense(decode: Callable[[Any], Any], body: list[Any]) -> None:
    with pytest.raises(Malformed):
        decode(body)
