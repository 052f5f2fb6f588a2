"""Decoding named tuples by their annotations."""

from __future__ import annotations

import msgpack
import pytest

from raftkv.client.admin.losses import HeldShard, HeldShards
from raftkv.client.admin.members import MemberChange
from raftkv.machines.shard_states import ShardState
from raftkv.protocol.errors import Malformed
from raftkv.protocol.limits import SHARDS_MAX
from raftkv.protocol.replies.locks import HeldLock, Holder, Process, decode_lock
from raftkv.protocol.replies.nodes import ChildMessage, Fault, LeaderView, ReplicaStatus
from raftkv.protocol.requests.pins import Cut, Held, ShardList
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


PROCESS = ["host", -5, "program", "os user"]
HOLDER = Holder(Process("host", -5, "program", "os user"), "user", "a:1", 7, 8)


@pytest.mark.parametrize(
    ("expected", "fields"),
    [
        (Held([0, 3], 2, 9), [[0, 3], 2, 9]),
        (Cut(bytes(16), [1, 2]), [bytes(16), [1, 2]]),
        (MemberChange(-1, True), [-1, True]),
        (HeldShards(7, [HeldShard(3, ShardState.SERVING, 0, 0)]), [7, [[3, 2, 0, 0, "later"]]]),
        (HeldLock(b"k", False, 5, 0, None, ["a:2"]), [b"k", False, 5, 0, None, ["a:2"]]),
        (HeldLock(b"k", True, 5, 0, HOLDER, []), [b"k", True, 5, 0, [[*PROCESS, 0], "user", "a:1", 7, 8, 0], []]),
    ],
)
def test_a_reply_may_have_appended_fields_but_needs_the_required_ones(expected, fields):
    kind = type(expected)
    assert repr(decode(kind, fields)) == repr(decode(kind, [*fields, "later"])) == repr(expected)
    with pytest.raises(Malformed):
        decode(kind, fields[:-1])


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (ShardList, None),
        (ShardList, [-1]),
        (ShardList, [SHARDS_MAX]),
        (Cut, [b"short", []]),
        (Cut, ["A" * 22 + "==", []]),
    ],
)
def test_annotated_limits_are_checked(kind, value):
    with pytest.raises(Malformed):
        decode(kind, value)


def test_the_texts_of_a_lock_are_escaped():
    lock = decode_lock([b"k", False, 5, 0, [["\n", 1, "\n", "\n"], "\n", "\n", 7, 8], ["\n"]])
    assert lock == HeldLock(b"k", False, 5, 0, Holder(Process(r"\n", 1, r"\n", r"\n"), r"\n", r"\n", 7, 8), [r"\n"])
