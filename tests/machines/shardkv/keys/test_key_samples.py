"""The counter of frequent keys."""

import random
from collections import Counter

import pytest

from raftkv.machines.shardkv.keys.key_samples import WEIGHT_MAX, TopKeys


@pytest.mark.long
def test_counts_are_lower_bounds_within_a_thousandth_even_for_a_key_that_becomes_hot_late():
    rng, top = random.Random(1), TopKeys()
    keys = [b"early%d" % rng.randrange(1500) for _ in range(30_000)]
    keys += [b"late" if number % 50 == 0 else b"%d" % number for number in range(50_000)]
    for key in keys:
        top.add(key)
        assert len(top.counts) <= WEIGHT_MAX
    assert (top.top(1), top.total) == ([b"late"], 80_000)
    assert all(0 <= count - top.counts.get(key, 0) <= 80 for key, count in Counter(keys).items())


def test_long_keys_take_less_than_a_megabyte():
    top = TopKeys()
    for number in range(1_000):
        top.add(b"%8000d" % (number if number % 4 else 0))
        assert sum(map(len, top.counts)) < 1_000_000
    assert top.top(1) == [b"%8000d" % 0]
