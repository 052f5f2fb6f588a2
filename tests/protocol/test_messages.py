"""Hellos, and the frames of requests and replies: golden bytes, and nothing but Malformed for nonsense."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.protocol import limits, messages
from raftkv.protocol.errors import BadVersion, Malformed, NotLeader, WrongPeer
from raftkv.protocol.frames import decode_body
from raftkv.protocol.messages import Hello, Verb
from raftkv.protocol.replies.config import Auth, ClusterVersionFields, ConfigReply, decode_config_reply
from raftkv.protocol.replies.losses import Loss, Losses
from raftkv.protocol.replies.restores import Restore
from tests.protocol.strategies import values

HELLO = Hello(
    cluster_id=bytes(range(16)),
    role="shardkv",
    gid=7,
    replica=2,
    store_id=b"S" * 16,
    purpose="peer",
    formed=True,
    peers=[0, 1, 2],
    cluster_version=1,
    highest=2,
    release="0.9.0",
)

GOLDEN = {
    "hello": (
        messages.encode_hello(HELLO),
        "0000004e dc0013 01 01 c410000102030405060708090a0b0c0d0e0f a773686172646b76 07 02"
        "c41053535353535353535353535353535353 a470656572 c3"
        "90 93000102"
        "01 02 a5302e392e30 ff a0 c400 c400 c400",
    ),
    "hello reply": (
        messages.encode_hello_reply(Hello(highest=2, release="0.9.0")),
        "0000002c dc0013 02 01 c400 a6636c69656e74 00 ff c400 a6636c69656e74 c2 90 90 00 02 a5302e392e30"
        "ff a0 c400 c400 c400",
    ),
    "refused": (messages.encode_refused(WrongPeer("no")), "00000007 93 03 0f 91 a26e6f"),
    "request": (messages.encode_request(1, Verb.WRITE, [3, b"cmd"]), "0000000a 95 0a 01 01 03 c403636d64"),
    "reply": (messages.encode_reply(1, [0, 9]), "00000007 94 0b 01 00 92 00 09"),
    "error reply": (
        messages.encode_error_reply(300, *NotLeader("h:1").to_wire()),
        "0000000b 94 0b cd012c 01 91 a3683a31",
    ),
}


@pytest.mark.parametrize("name", GOLDEN)
def test_golden_bytes(name: str) -> None:
    frame, golden = GOLDEN[name]
    assert frame.hex() == golden.replace(" ", "")


def body_of(frame: bytes) -> list[Any]:
    return decode_body(frame[4:])


def test_hello_and_back() -> None:
    assert messages.decode_hello(body_of(messages.encode_hello(HELLO))) == HELLO
    mine = messages.decode_hello(body_of(messages.encode_hello_reply(Hello.of_client(b"c" * 16))))
    assert (mine.role, mine.replica, mine.cluster_id) == ("client", -1, b"c" * 16)
    assert str(HELLO) == "shardkv 2 of group 7"


def test_another_version_is_told_apart_before_anything_else_is_read() -> None:
    with pytest.raises(BadVersion) as caught:
        messages.decode_hello([1, 2])
    assert (caught.value.mine, caught.value.yours) == (limits.PROTOCOL_VERSION, 2)


@pytest.mark.parametrize(
    ("position", "value"),
    [
        (0, 10),
        (1, "1"),
        (1, True),
        (1, -1),
        (2, "c"),
        (2, b"short"),
        (3, "king"),
        (3, ["client"]),
        (4, -1),
        (4, 2**31),
        (5, -2),
        (5, 65_536),
        (6, b"x" * 17),
        (7, "fun"),
        (8, 1),
        (10, {}),
        (10, [-1]),
        (10, [True]),
        (10, [0] * 257),
        (11, 3),
        (11, None),
        (12, "2"),
        (13, ""),
        (13, "x" * 65),
    ],
)
def test_bad_hellos(position: int, value: Any) -> None:
    array = body_of(messages.encode_hello(HELLO))
    array[position] = value
    with pytest.raises(Malformed):
        messages.decode_hello(array)


def test_short_and_long_hellos() -> None:
    array = body_of(messages.encode_hello(HELLO))
    for length in {*range(1, len(array))} - {11}:
        with pytest.raises(Malformed):
            messages.decode_hello(array[:length])
    assert messages.decode_hello([*array, "a later field"]) == HELLO


def test_the_short_hello_of_the_manual_says_nothing_of_cluster_versions() -> None:
    hello = messages.decode_hello(body_of(messages.encode_hello(HELLO))[:11])
    assert (hello.peers, hello.cluster_version, hello.highest, hello.release) == ([0, 1, 2], 0, 0, "0.1.0")


def test_requests_and_replies_and_back() -> None:
    frame = messages.encode_request(7, Verb.READ, [3, 0, 1, 2, b"k"])
    assert messages.decode_request(body_of(frame)) == (7, Verb.READ, [3, 0, 1, 2, b"k"])
    assert messages.decode_reply(body_of(messages.encode_reply(7, [b"v", 1]))) == (7, None, [b"v", 1])
    request_id, error, body = messages.decode_reply(
        body_of(messages.encode_error_reply(7, *NotLeader("h:1").to_wire()))
    )
    assert (request_id, body) == (7, None)
    assert isinstance(error, NotLeader)
    refused = messages.decode_refused(body_of(messages.encode_refused(WrongPeer("no"))))
    assert isinstance(refused, WrongPeer)


@pytest.mark.parametrize(
    ("decode", "array"),
    [
        (messages.decode_request, [10, 1]),
        (messages.decode_request, [11, 1, 1]),
        (messages.decode_request, [10, -1, 1]),
        (messages.decode_request, [10, True, 1]),
        (messages.decode_request, [10, 2**63, 1]),
        (messages.decode_request, [10, 1, "WRITE"]),
        (messages.decode_reply, [11, 1, 0]),
        (messages.decode_reply, [11, 1, 0, 1, 2]),
        (messages.decode_reply, [10, 1, 0, 1]),
        (messages.decode_reply, [11, None, 0, 1]),
        (messages.decode_reply, [11, 1, False, 1]),
        (messages.decode_reply, [11, 1, 1, 1]),
        (messages.decode_reply, [11, 1, 1, []]),
        (messages.decode_refused, [3, 1]),
        (messages.decode_refused, [3, [], []]),
    ],
)
def test_bad_requests_and_replies(decode: Callable[[list[Any]], Any], array: list[Any]) -> None:
    with pytest.raises(Malformed):
        decode(array)


def test_the_answer_to_a_config_may_have_later_fields() -> None:
    lost = [[70, [3], [1, 2], [[4, 1]], "a later field"], [[3, 9]], [[1, 60]], "a later field"]
    losses = Losses(Loss(70, [3], [1, 2], [(4, 1)]), {3: 9}, {1: 60})
    whole = [b"map", 5, 2, [[1, ["t:1", "t:2"]], [7, []]], [3, "0.9.0", "later"], ["c:1"], [[4, ["g:1"]]], lost]
    whole += [[2, b"backup", b"mark", 99, 1, "a later field"], [8, 2, "a later field"], "a later field"]
    groups: dict[int, tuple[str, ...]] = {1: ("t:1", "t:2"), 7: ()}
    assert decode_config_reply(whole) == ConfigReply(
        b"map",
        5,
        2,
        groups,
        ClusterVersionFields(3, "0.9.0"),
        ("c:1",),
        {4: ("g:1",)},
        losses,
        Restore(2, b"backup", b"mark", 99, 1),
        Auth(8, 2),
    )


@pytest.mark.parametrize(
    "body",
    [
        None,
        [],
        [b"map"],
        ["map", 5],
        [b"map", -1],
        [b"map", 5, None],
        [b"map", 5, 0, None],
        [b"map", 5, 0, [[0, []]]],
        [b"map", 5, 0, [[1]]],
        [b"map", 5, 0, [[1, "t:1"]]],
        [b"map", 5, 0, [[1, [b"t:1"]]]],
        [b"map", 5, 0, [], [0, "0.1.0"], "c:1"],
        [b"map", 5, 0, [], [0, "0.1.0"], [], [[4, "g:1"]]],
        [b"map", 5, 0, [], [0, "0.1.0"], [], [], None],
        [b"map", 5, 0, [], [0, "0.1.0"], [], [], [[70, [3], [1]], [], []]],
        [b"map", 5, 0, [], [0, "0.1.0"], [], [], [[70, [3], [1], [[1, 2]]], [], []]],
        [b"map", 5, 0, [], [0, "0.1.0"], [], [], [None, [[3]], []]],
        [b"map", 5, 0, [], [0, "0.1.0"], [], [], [None, []]],
        [b"map", 5, 0, [], [0, "0.1.0"], [], [], [None, [], []], [1, b""]],
        [b"map", 5, 0, [], [0, ""]],
        [b"map", 5, 0, [], [-1, "0.1.0"]],
        [b"map", 5, 0, [[[1], []]]],
    ],
)
def test_what_is_no_answer_to_a_config(body: Any) -> None:
    valid = [b"map", 5, 0, [], [5, "0.6.0"], [], [], [None, [], []], [0, b"", b"", 0, 0], [0, 0]]
    decode_config_reply(valid)
    with pytest.raises(Malformed):
        decode_config_reply([*body, *valid[len(body) :]] if body and len(body) > 1 else body)


@pytest.mark.long
@given(st.data(), values)
def test_a_hello_with_any_field_replaced(data: st.DataObject, value: Any) -> None:
    array = body_of(messages.encode_hello(HELLO))
    array[data.draw(st.integers(0, len(array) - 1))] = value
    try:
        hello = messages.decode_hello(array)
    except (Malformed, BadVersion):
        return
    assert messages.decode_hello(body_of(messages.encode_hello(hello))) == hello
