"""The records convert to and from exactly the forms that replies, commands and rows have always had."""

from __future__ import annotations

import pickle
from typing import Any

import pytest

from raftkv.machines.records import Found, Item, item_from_wire, item_to_wire

FOUND = [
    (Found(b"v", 3), [b"v", 3]),
    (Found(b"", 3), [b"", 3]),
    (Found(b"v", 3, ttl_ms=40, expires_ms=5_040), [b"v", 3, 40, 5_040]),
    (Found(None, 7, trace=2), [None, 7, 2]),
    (Found(None, 7), [None, 7, 0]),
]
ITEMS = [
    (None, None),
    (Item(b""), b""),
    (Item(b"v"), b"v"),
    (Item(b"v", ttl_ms=40), [b"v", 40, 0]),
    (Item(b"v", expires_ms=5_040), [b"v", 0, 5_040]),
]


@pytest.mark.parametrize(("found", "wire"), FOUND)
def test_found_on_the_wire(found: Found, wire: list[Any]) -> None:
    assert found.to_wire() == wire
    assert Found.from_wire(wire) == found


@pytest.mark.parametrize(("item", "wire"), ITEMS)
def test_items_on_the_wire(item: Item | None, wire: Any) -> None:
    assert item_to_wire(item) == wire
    assert item_from_wire(wire) == item


def test_records_are_values() -> None:
    records = [record for record, _ in [*FOUND, *ITEMS]]
    for record in records:
        assert records.count(pickle.loads(pickle.dumps(record))) == 1
    assert repr(Found(b"v", 3)) == "Found(b'v', 3, 0, 0, 0, 0)"
    assert repr(Item(b"v", 40)) == "Item(b'v', 40, 0, b'')"
