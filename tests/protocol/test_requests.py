"""The bodies of requests: their encoding, and what the decoder accepts, caps and refuses."""

from unittest.mock import patch

import msgpack
import pytest

from raftkv.protocol import limits
from raftkv.protocol.errors import Malformed
from raftkv.protocol.messages import Verb
from raftkv.protocol.request_codec import command_in, declared_requests, encode
from raftkv.protocol.requests import cluster, reads
from tests.protocol.request_samples import CONFIG_NUM, ID, SAMPLES, decoded

IDS = [type(request).__name__ for request, _, _ in SAMPLES]
IGNORE_APPENDED_ITEMS = {
    *("ReadShards", "SnapshotServed", "GetHealth", "GatewayMessages", "GatewayQuestion"),
    *("WatchStart", "WatchPoll", "WatchTurn", "WatchChange"),
    *("InspectHot", "InspectSlow", "InspectClients", "InspectLocks", "InspectHolder", "InspectHold"),
    "InspectEvents",
}


def test_every_class_has_a_sample():
    assert {type(request) for request, _, _ in SAMPLES} == set(declared_requests())


@pytest.mark.parametrize(("sample", "verb", "body"), SAMPLES, ids=IDS)
def test_a_request_keeps_its_released_encoding(sample, verb, body):
    assert msgpack.packb(encode(sample, CONFIG_NUM)) == msgpack.packb([verb, body])
    assert decoded(verb, body) == sample
    assert command_in(verb, body) == getattr(sample, "command", None)


@pytest.mark.parametrize(("sample", "verb", "body"), SAMPLES, ids=IDS)
def test_appended_items_are_ignored_only_where_they_always_were(sample, verb, body):
    longer = [*body, None]
    if type(sample).__name__ in IGNORE_APPENDED_ITEMS:
        assert decoded(verb, longer) == sample
    else:
        assert command_in(verb, longer) is None
        with pytest.raises(Malformed):
            decoded(verb, longer)


def test_a_node_record_may_gain_fields():
    assert decoded(Verb.NODES, [7, ["n:1", True, [], "later"]]).departure == ("n:1", True, ())


def test_omitted_fields_of_a_node_record_get_defaults():
    assert decoded(Verb.NODES, [7, ["n:1", True]]).departure == ("n:1", True, ())


def test_unknown_flags_of_a_read_are_ignored():
    assert decoded(Verb.READ, [0, 1 << 40, 1, 0, b"k"]) == reads.Get(1 << 40, 0, b"k")


def test_the_shortcut_for_a_get_agrees_with_its_class():
    def outcome(body):
        try:
            return decoded(Verb.READ, body)
        except Malformed:
            return None

    numbers = (-2, -1, 0, 127, 128, limits.SHARDS_MAX - 1, limits.SHARDS_MAX, limits.NUMBER_MAX, limits.NUMBER_MAX + 1)
    values = (*numbers, True, 1.0, "k", b"", bytes(limits.KEY_BYTES_MAX), bytes(limits.KEY_BYTES_MAX + 1))
    get = [1, 0, 1, 0, b"k"]
    bodies = [[*get[:at], value, *get[at + 1 :]] for at in range(len(get)) for value in values]
    with_shortcut = [outcome(body) for body in bodies]
    with patch("raftkv.protocol.request_codec._plain_get", return_value=None):
        assert [outcome(body) for body in bodies] == with_shortcut


def test_the_receiver_caps_limits():
    for request in (reads.Scan(0, 0, b"", None, 2**40, 2**40), reads.Range(0, 0, b"", b"", None, [0], 2**40, 2**40, 0)):
        capped = decoded(*encode(request))
        assert (capped.max_pairs, capped.max_bytes) == (limits.SCAN_PAIRS_MAX, limits.SCAN_BYTES_MAX)
    assert decoded(*encode(cluster.GetConfig(-1, -1, 2**40))).wait_ms == limits.CONFIG_WAIT_MS_MAX


def test_a_queue_may_have_no_keys_or_the_most():
    for keys in ([], [b"a"] * limits.ADVISORY_KEYS_MAX):
        assert decoded(Verb.READ, [3, 0, 9, 7, ID, keys]) == reads.Queue(0, 7, ID, keys)


def test_an_error_names_the_field():
    with pytest.raises(Malformed, match="malformed Get: field `key`: Expected `bytes`, got `str`"):
        decoded(Verb.READ, [0, 0, 1, 0, "YQ=="])


@pytest.mark.parametrize(
    ("verb", "body"),
    [
        (Verb.WRITE, []),
        (Verb.WRITE, [1, "c"]),
        (Verb.WRITE, [-2, b"c"]),
        (Verb.WRITE, [1, b"c", 1]),
        (Verb.READ, [1, 0, 1]),
        (Verb.READ, [1, 0, 5, 0]),
        (Verb.READ, [1, 0, 3, 0]),
        (Verb.READ, [1, 0, 3, 0, b"short"]),
        (Verb.READ, [1, 0, 3, 0, "t" * 16]),
        (Verb.READ, [1, 0, 4, 0]),
        (Verb.READ, [1, 0, 4, 0, []]),
        (Verb.READ, [1, 0, 4, 0, ["k"]]),
        (Verb.READ, [1, 0, 4, 0, [b"k" * 8_193]]),
        (Verb.READ, [1, 0, 4, 0, [b"k"] * 10_001]),
        (Verb.READ, [1, 0, 9, 0, b"t" * 16]),
        (Verb.READ, [1, 0, 9, 0, b"short", []]),
        (Verb.READ, [1, 0, 9, 0, b"t" * 16, b"k"]),
        (Verb.READ, [1, 0, 9, 0, b"t" * 16, ["k"]]),
        (Verb.READ, [1, 0, 9, 0, b"t" * 16, [b"k"] * (limits.ADVISORY_KEYS_MAX + 1)]),
        (Verb.READ, [1, 0, 1, 0]),
        (Verb.READ, [1, 0, 1, -1, b"k"]),
        (Verb.READ, [1, 0, 1, 16_384, b"k"]),
        (Verb.READ, [1, 0, 1, 0, "k"]),
        (Verb.READ, [1, 0, 1, 0, b"k" * 8_193]),
        (Verb.READ, [1, -1, 1, 0, b"k"]),
        (Verb.READ, [1, 0, 1, 0, b"k", 1]),
        (Verb.READ, [1, 0, 2, 0, b"", None, 0, 1]),
        (Verb.READ, [1, 0, 2, 0, b"", None, 1, 0]),
        (Verb.READ, [1, 0, 2, 0, b"", 5, 1, 1]),
        (Verb.READ, [1, 0, 2, 0, None, None, 1, 1]),
        (Verb.CONFIG, [1, 1]),
        (Verb.CONFIG, [1, 1, -1]),
        (Verb.CONFIG, [-2, 1, 1]),
        (Verb.CONFIG, [1, 1, 1, []]),
        (Verb.CONFIG, [1, 1, 1, bytes(17)]),
        (Verb.CONTROL, [[1]]),
        (Verb.TRANSFER, [None]),
        (Verb.TRANSFER, [-2]),
        (Verb.COORDINATE, []),
        (Verb.COORDINATE, [6, ID]),
        (Verb.COORDINATE, [True, ID, []]),
        (Verb.COORDINATE, [1, ID]),
        (Verb.COORDINATE, [1, ID[:15], []]),
        (Verb.COORDINATE, [1, ID, {}]),
        (Verb.COORDINATE, [2, ID, []]),
        (Verb.COORDINATE, [2, ID, [1, 1]]),
        (Verb.COORDINATE, [2, ID, [16_384]]),
        (Verb.COORDINATE, [3, "t" * 16]),
        (Verb.COORDINATE, [4, []]),
        (Verb.COORDINATE, [4, [b"x"]]),
        (Verb.COORDINATE, [5, ID]),
        (Verb.COORDINATE, [5, [[ID]]]),
        (Verb.COORDINATE, [5, [[b"x", [1]]]]),
        (Verb.COORDINATE, [5, [[ID, []]]]),
        (Verb.COORDINATE, [5, [[ID, [1, 1]]]]),
        (Verb.COORDINATE, [5, [[ID, [-1]]]]),
        (Verb.TXN, [1]),
        (Verb.TXN, [-2, b"c"]),
        (Verb.TXN, [1, "c"]),
        *[(Verb.READ, [-1, 0, 5, 9, b"", None, 10, 20, shards]) for shards in ([], [-1], ["1"], [0] * 257, 9)],
        (Verb.READ, [1, 128, 1, 0, b"k", "t" * 16]),
        (Verb.READ, [1, 0, 0, 0, b"k"]),
        (Verb.INSPECT, [1, 0, 0]),
        (Verb.RELAY, [Verb.STATUS]),
        (99, []),
    ],
)
def test_a_malformed_body_is_refused(verb, body):
    assert command_in(verb, body) is None
    with pytest.raises(Malformed):
        decoded(verb, body)
