"""Small requests that would be expensive to decode are refused first."""

from unittest.mock import patch

import msgpack
import pytest

from raftkv.protocol import item_count
from raftkv.protocol.errors import BadRequest, Malformed, RaftKVError
from raftkv.protocol.frames import LENGTH, FrameParser
from raftkv.protocol.item_count import ITEMS_MAX, UNCOUNTED_BYTES_MAX, check_item_count, check_total_item_count
from raftkv.protocol.messages import Hello, Verb, hello_array
from tests.daemons.server.access.rig import KEY, SecureRig, Wire, read, txn
from tests.virtual import peak_bytes
from tests.wire import OPERATE, TXN_COMMIT, TXN_VOTE, CoordinateOp, ReadOp

UNFINISHED = b"\xdc\x0b\x00" * 1000
"""Nested arrays without items, for which the decoder would allocate 22 MB."""
TINY_ITEMS = msgpack.packb([[[]] * 60_000] * 18)


@pytest.mark.parametrize("single", [False, True])
def test_every_type_is_counted_exactly(single):
    numbers = [sign * int("9f" * size, 16) // 2**shift for size in (1, 2, 4, 7) for sign, shift in ((1, 0), (-1, 1))]
    texts = [unit * size for unit in (b"\xdd", "\u0740") for size in (0, 5, 100, 300, 70_000)]
    scalars = [None, True, False, 1, -1, -1e30, *numbers, *texts]
    data = msgpack.packb([[[each] for each in scalars], {1: 2}, dict.fromkeys(range(20)), [1]], use_single_float=single)
    items = 5 + 2 * len(scalars) + 2 + 40 + 1
    with patch.object(item_count, "ITEMS_MAX", items):
        check_item_count(data)
    with patch.object(item_count, "ITEMS_MAX", items - 1), pytest.raises(BadRequest, match="limited to"):
        check_item_count(data)


def test_data_that_is_not_counted_can_not_declare_too_many_items():
    assert UNCOUNTED_BYTES_MAX // 3 * UNCOUNTED_BYTES_MAX <= ITEMS_MAX


@pytest.mark.parametrize(
    ("data", "text"),
    [
        pytest.param(UNFINISHED, "limited to 1048576 msgpack items", id="unfinished"),
        pytest.param(TINY_ITEMS, "limited to 1048576 msgpack items", id="tiny", marks=pytest.mark.long),
        pytest.param(b"\xdc\x01\x00" * 1000, "truncated", id="truncated"),
        pytest.param(msgpack.packb([msgpack.ExtType(1, b"")] * 1000), "extension types", id="extensions"),
    ],
)
def test_expensive_data_is_refused(data, text):
    with pytest.raises(BadRequest, match=text):
        check_item_count(data)


def test_the_operations_of_a_transaction_share_one_limit():
    short = msgpack.packb([0] * 999)
    with patch.object(item_count, "ITEMS_MAX", 3_000):
        check_total_item_count([short] * 3)
        with pytest.raises(BadRequest, match="limited to"):
            check_total_item_count([short] * 4)


def test_a_short_frame_reserves_little_memory():
    parser = FrameParser()
    assert peak_bytes(lambda: parser.feed(LENGTH.pack(1500) + b"\xdc\xff\xff" * 500)) < 1_000_000
    assert type(parser.error) is Malformed


@pytest.fixture(scope="module")
def rig():
    with SecureRig(servers=1, coordinators=1) as rig:
        yield rig


def test_a_daemon_counts_the_items_of_commands_and_operations_before_it_logs_them(rig):
    parts = [[0, [], [[b"k", [UNFINISHED, bytes(16)]]]]]
    short_pieces = [[0, [], [[key, [UNFINISHED[:1500], bytes(16)]] for key in (b"a", b"b")]]]
    for group, request in (
        (rig.group, (Verb.WRITE, [1, UNFINISHED])),
        (rig.group, (Verb.RESTORE, [UNFINISHED])),
        (rig.group, rig.write(OPERATE, b"k", UNFINISHED)),
        (rig.group, read(ReadOp.QUERY, b"k", UNFINISHED)),
        (rig.group, txn(TXN_COMMIT, rig.txid(), parts)),
        (rig.group, txn(TXN_COMMIT, rig.txid(), short_pieces)),
        (rig.group, txn(TXN_VOTE, rig.txid(), 9, 1, [0], parts)),
        (rig.controllers, (Verb.CONTROL, [UNFINISHED])),
        (rig.cluster.groups[-1], (Verb.COORDINATE, [CoordinateOp.COMMIT, rig.txid(), parts])),
    ):
        error = rig.ask(rig.open(rig.leader(group), KEY), request)
        assert type(error) is BadRequest and "msgpack items" in str(error), (request[0], error)


def test_a_command_is_not_decoded_if_its_request_has_further_items(rig):
    channel = rig.open(rig.leader(rig.group), rig.user("plain"))
    with patch("raftkv.machines.codec.Codec.decode_untrusted") as decode:
        for verb, body in (rig.write(OPERATE, b"k", b""), txn(TXN_COMMIT, rig.txid(), [])):
            assert isinstance(rig.ask(channel, (verb, [*body, [0]])), RaftKVError)
    assert not decode.called


def test_a_daemon_refuses_an_expensive_handshake(rig):
    *hello, _, meant = hello_array(Hello())
    for frame, text in (
        (LENGTH.pack(len(UNFINISHED)) + UNFINISHED, "msgpack items"),
        ([*hello, UNFINISHED, meant], "msgpack items"),
        ([*hello, msgpack.packb([[0], [], [[0, 2**62]]]), meant], "a store ID is not a bin"),
    ):
        wire = Wire(rig, rig.leader(rig.group))
        wire.send(frame)
        assert type(wire.refusal) is Malformed and text in str(wire.refusal)
