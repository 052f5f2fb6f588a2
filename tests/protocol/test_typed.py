"""Decoding named tuples by their annotations."""

from __future__ import annotations

import msgpack
import pytest

from raftkv.protocol.errors import Malformed
from raftkv.protocol.replies.nodes import ChildMessage, Fault, LeaderView, ReplicaStatus
from raftkv.protocol.typed import decode, unpack


def test_nested_records_round_trip():
    message = ChildMessage(ReplicaStatus(7, 3, None, False, LeaderView(b"m", -1, (1, 2), "")), Fault.LOST, "text")
    decoded = unpack(ChildMessage, msgpack.packb(message))
    assert repr(decoded) == repr(message)


def test_missing_fields_get_their_defaults_and_unknown_ones_are_ignored():
    assert decode(ChildMessage, [None]) == decode(ChildMessage, [None, 0, "", "later"]) == ChildMessage(None)


@pytest.mark.parametrize(
    "value",
    [[], {}, "abc", [None, 99], [None, True], [None, 0, b""], [[1, 1, None, 0, None]], [[-2, 1, None, False, None]]],
)
def test_a_wrong_type_is_malformed(value):
    with pytest.raises(Malformed):
        decode(ChildMessage, value)


def test_invalid_msgpack_is_malformed():
    with pytest.raises(Malformed, match="not valid msgpack"):
        unpack(ChildMessage, b"\xc1")
