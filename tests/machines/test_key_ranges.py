"""Key ranges agree with their definition."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.machines.key_ranges import KeyRange, RangeSet

KEYS = st.lists(st.sampled_from([0, 1, 254, 255]), max_size=3).map(bytes)
RANGES = st.builds(KeyRange, KEYS, KEYS, st.none() | KEYS)


@pytest.mark.long
@given(RANGES, KEYS)
def test_range_holds_the_keys_with_its_prefix_within_its_bounds(keys, key):
    is_within = keys.low <= key and (keys.high is None or key < keys.high)
    assert keys.holds(key) == (key.startswith(keys.prefix) and is_within)


@pytest.mark.long
@given(RANGES, st.lists(KEYS).map(sorted))
def test_first_of_sorted_keys(keys, candidates):
    assert keys.first_of(candidates) == next(filter(keys.holds, candidates), None)


@pytest.mark.long
@given(st.lists(RANGES, max_size=5), KEYS)
def test_set_is_the_union(ranges, key):
    assert RangeSet(ranges).holds(key) == any(each.holds(key) for each in ranges)
