"""Watch requests: what is decoded, and what is refused."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.protocol.errors import Malformed
from raftkv.protocol.limits import KEY_BYTES_MAX, NUMBER_MAX, SHARDS_MAX, WATCH_LISTED_SHARDS_MAX, WATCH_WAIT_MS_MAX
from raftkv.protocol.messages import Verb
from raftkv.protocol.replies.watches import EXACT, Filter, PollQuery, bitmap
from tests.protocol.request_samples import decoded
from tests.wire import WatchOp

POLL = [WatchOp.POLL, EXACT, b"key", 100, 7, 50, 3, b"\x05\x01", [[2, 60]], [[4, 9]], [[0, None], [8, b"k"]]]
NOT_NUMBERS = [None, True, 1.0, "1", b"1", [], -1, NUMBER_MAX + 1]
NOT_PAIRS = [
    None,
    b"",
    {},
    [0],
    [[0]],
    [[0, 0, 0]],
    [[-1, None]],
    [[SHARDS_MAX, 0]],
    [[True, 0]],
    [[0, "x"]],
    [[0, -1]],
]
BAD_FIELDS: dict[int, list[Any]] = {
    **dict.fromkeys((1, 4, 5, 6), NOT_NUMBERS),
    2: [None, "key", 0, bytes(KEY_BYTES_MAX + 1)],
    3: [*NOT_NUMBERS, WATCH_WAIT_MS_MAX + 1],
    7: [None, 5, [1], b"\x01\x00", b"\x01" * (SHARDS_MAX // 8 + 1)],
    **dict.fromkeys((8, 9), (*NOT_PAIRS, [[0, None]], [[0, 0]] * (SHARDS_MAX + 1))),  # type: ignore[dict-item]
    10: [*NOT_PAIRS, [[0, bytes(KEY_BYTES_MAX + 1)]], [[0, None]] * (WATCH_LISTED_SHARDS_MAX + 1)],
}


def test_a_poll_is_decoded_and_further_fields_are_ignored() -> None:
    request = decoded(Verb.WATCH, [*POLL, "of a later release"])
    poll = PollQuery(request)
    assert (poll.filter.prefix, poll.filter.is_exact) == (b"key", True)
    assert (request.wait_ms, request.ticket, poll.position, poll.config_num) == (100, 7, 50, 3)
    assert (poll.offsets, poll.awaited, poll.unlisted) == ({2: 60}, [(4, 9)], [(0, None), (8, b"k")])
    assert [shard for shard in range(SHARDS_MAX) if poll.follows(shard)] == [0, 2, 8]
    assert (bitmap(0), bitmap(0b100000101)) == (b"", poll.shards)


@pytest.mark.parametrize("index", range(1, len(POLL)))
def test_a_bad_or_missing_field_is_refused(index: int) -> None:
    for body in (POLL[:index], *([*POLL[:index], bad, *POLL[index + 1 :]] for bad in BAD_FIELDS[index])):
        with pytest.raises(Malformed, match=r"WatchPoll|bitmap|key is larger"):
            decoded(Verb.WATCH, body)


@pytest.mark.parametrize("flags", [0, EXACT])
def test_a_filter_overlaps_a_flush_exactly_if_a_key_is_in_both(flags: int) -> None:
    short = [b"", b"a", b"b", b"aa", b"ab", b"aab"]
    keys = short + [key + b"z" for key in short]
    for watched in short:
        keys_filter = Filter(flags, watched)
        for prefix in short:
            for spared in (b"", *(key for key in short if key.startswith(prefix) and key != prefix)):
                flushed = [key for key in keys if key.startswith(prefix) and not (spared and key.startswith(spared))]
                assert keys_filter.overlaps(prefix, spared) == any(keys_filter.matches(key) for key in flushed)
