"""The merge of two scans, however their batches are cut."""

import asyncio

from hypothesis import given
from hypothesis import strategies as st

from raftkv.client.ranges.comparing import Side, matches
from raftkv.client.values import Value

PAIRS = st.dictionaries(st.binary(max_size=1), st.sampled_from([b"", b"x"]), max_size=12)


def side(prefix, pairs, size):
    async def batches():
        ordered = [(prefix + name, Value(pairs[name], 1)) for name in sorted(pairs)]
        for at in range(0, len(ordered), size):
            yield []
            yield ordered[at : at + size]

    return Side(prefix, batches(), None)


@given(PAIRS, PAIRS, st.integers(1, 5), st.integers(1, 5), st.booleans())
def test_each_name_is_matched_once_and_in_order(old, more, old_size, new_size, skips_equal):
    new = dict(list(old.items())[::2]) | more

    async def merge():
        batches = matches(side(b"a/", old, old_size), side(b"longer/", new, new_size), skips_equal=skips_equal)
        return [(name, a and a.value, b and b.value) async for batch in batches for name, a, b in batch]

    expected = [(name, old.get(name), new.get(name)) for name in sorted(old | new)]
    assert asyncio.run(merge()) == [each for each in expected if not skips_equal or each[1] != each[2]]
