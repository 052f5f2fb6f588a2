"""Small requests that would be expensive to decode are refused first."""

from unittest.mock import patch

import msgpack
import pytest

from raftkv.protocol import item_count
from raftkv.protocol.errors import BadRequest
from raftkv.protocol.item_count import ITEMS_MAX, UNCOUNTED_BYTES_MAX, check_item_count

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
