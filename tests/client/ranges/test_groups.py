"""Group scans and counts: key order, shards that a reply leaves out, and how much is fetched."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.client.ranges.groups import (
    HELD_BYTES_MAX,
    RANGE_PAIRS_MAX,
    WINDOW_MAX,
    RangeScan,
    Reply,
    Span,
    count_ranges,
    decode_range,
)
from raftkv.client.values import Value
from raftkv.protocol.errors import ServerError, Unavailable
from raftkv.protocol.requests.reads import REVERSE
from tests.virtual import run_virtual


class Groups:
    """Serves `keys`, which has each key's shard. A reply covers `shards_max` shards, and has `pairs_max` pairs."""

    def __init__(self, keys: dict[bytes, int], pairs_max: int = RANGE_PAIRS_MAX, shards_max: int = 99) -> None:
        self.keys = sorted(keys.items())
        self.pairs_max, self.shards_max = pairs_max, shards_max
        self.is_reverse = False
        self.rounds: dict[int, list[tuple[int, int]]] = {}
        """The limits of the requests, by the time at which they were sent."""

    async def fetch(self, span: Span, pairs_max: int, bytes_max: int) -> Reply:
        self.rounds.setdefault(round(asyncio.get_running_loop().time()), []).append((pairs_max, bytes_max))
        await asyncio.sleep(1)
        served, unserved = span.shards[: self.shards_max], span.shards[self.shards_max :]
        keys = [key for key, shard in self.keys if shard in served and key >= span.low]
        at = min(pairs_max, self.pairs_max)
        if self.is_reverse:
            keys = [key for key in reversed(keys) if span.high is None or key < span.high]
        page, resume = keys[:at], next((key + b"\0" * self.is_reverse for key in keys[at:]), None)
        return Reply([(key, Value(key, 1)) for key in page], len(page), resume, served, unserved)

    def scan(self, groups: list[list[int]], limit: int | None = None) -> list[bytes]:
        async def run() -> list[bytes]:
            batches = RangeScan(self.fetch, [Span(shards, b"") for shards in groups], limit, True, self.is_reverse)
            return [key async for batch in batches for key, _ in batch]

        return run_virtual(run())


def spread(count: int, shards: int) -> dict[bytes, int]:
    return {b"%05d" % number: number % shards for number in range(count)}


KEYS = st.dictionaries(st.binary(max_size=3), st.integers(0, 6), max_size=40)


@pytest.mark.long
@settings(deadline=None)
@given(KEYS, st.integers(1, 5), st.integers(1, 5), st.none() | st.integers(0, 45))
def test_scan_yields_each_key_once_in_order(keys: dict[bytes, int], pairs: int, shards: int, limit: int | None) -> None:
    groups = Groups(keys, pairs, shards)
    for groups.is_reverse in (False, True):
        assert groups.scan([[0, 1, 2, 3, 4], [5, 6]], limit) == sorted(keys, reverse=groups.is_reverse)[:limit]


@pytest.mark.long
@settings(deadline=None)
@given(KEYS, st.integers(1, 5))
def test_count_adds_each_key_once(keys: dict[bytes, int], pairs: int) -> None:
    counts: list[int] = []

    async def add(count: int) -> None:
        counts.append(count)

    run_virtual(count_ranges(Groups(keys, pairs, 1).fetch, [Span([0, 1, 2, 3, 4], b""), Span([5, 6], b"")], add))
    assert sum(counts) == len(keys)


def test_limited_scan_asks_each_group_for_its_share_in_one_round() -> None:
    groups = Groups(spread(1000, 4))
    assert len(groups.scan([[0, 1], [2, 3]], 100)) == 100
    assert [[pairs for pairs, _ in requests] for requests in groups.rounds.values()] == [[61, 61]]


def test_limited_scan_of_clustered_keys_takes_two_rounds() -> None:
    groups = Groups({b"%05d" % number: number // 200 for number in range(1600)})
    assert len(groups.scan([[shard] for shard in range(8)], 100)) == 100
    assert [len(requests) for requests in groups.rounds.values()] == [8, 1]


@pytest.mark.parametrize(("step_s", "expected"), [(0.1, [1, 1, *[WINDOW_MAX] * 3]), (2.0, [1] * 14)])
def test_long_scan_fetches_several_pages_at_once_if_the_network_is_slow(
    step_s: float, expected: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.client.ranges.groups.WINDOW_STEP_S", step_s)
    groups = Groups(spread(1400, 8), pairs_max=100)
    assert len(groups.scan([list(range(8))])) == 1400
    assert [len(requests) for requests in groups.rounds.values()] == expected


def test_failed_page_ends_the_scan_after_the_pairs_before_it() -> None:
    groups, got = Groups(spread(8, 2), pairs_max=2), []

    async def fetch(span: Span, pairs_max: int, bytes_max: int) -> Reply:
        if span.shards == [1] and span.low:
            raise Unavailable("gone")
        return await groups.fetch(span, pairs_max, bytes_max)

    async def run() -> None:
        with pytest.raises(Unavailable):
            async for batch in RangeScan(fetch, [Span([0], b""), Span([1], b"")], None, True, False):
                assert len(asyncio.all_tasks()) == 1, "the consumer may stop at any batch"
                got.extend(int(key) for key, _ in batch)
        assert len(asyncio.all_tasks()) == 1

    run_virtual(run())
    assert got == [0, 1, 2, 3]


def test_the_pages_of_a_round_share_a_bound() -> None:
    groups = Groups(spread(1000, 64), pairs_max=5)
    groups.scan([list(range(at, at + 4)) for at in range(0, 64, 4)])
    assert all(sum(size for _, size in requests) <= HELD_BYTES_MAX for requests in groups.rounds.values())


@pytest.mark.parametrize(
    "body",
    [
        None,
        [b"k1", [], 0, [], [], [], []],
        ["k2", [], 0, [], [], [], []],
        [None, [0], 0, [], [], [], []],
        [None, [7], 0, [], [], [], []],
        [None, [], 1, [b"k0"], [b""], [1], []],
        [None, [], 1, [b"l"], [b""], [1], []],
        [None, [], 1, [b"k2"], [], [1], []],
        [None, [], 1, [b"k2"], [None], [1], []],
        [None, [], 1, [b"k2"], [b""], [1], [[1, 5, 5]]],
        [b"k2", [], 1, [b"k2"], [b""], [1], []],
        [None, [], 2, [b"k3", b"k2"], [b"", b""], [1, 1], []],
    ],
)
def test_reply_that_would_break_the_merge_is_rejected(body: Any) -> None:
    with pytest.raises(ServerError, match="invalid reply to a scan"):
        decode_range(body and [*body, []], b"k", Span([0, 1], b"k1"), 0)


@pytest.mark.parametrize(("resume", "keys"), [(b"k5", []), (b"k4", [b"k3"]), (None, [b"k5"]), (None, [b"k2", b"k3"])])
def test_reverse_reply_that_would_break_the_merge_is_rejected(resume: bytes | None, keys: list[bytes]) -> None:
    with pytest.raises(ServerError, match="invalid reply to a scan"):
        decode_range([resume, [], 0, keys, keys, [1] * len(keys), [], []], b"k", Span([0], b"", b"k5"), REVERSE)
