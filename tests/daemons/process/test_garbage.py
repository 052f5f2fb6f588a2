"""A daemon's Python looks for garbage rarely, and where the process has grown."""

from __future__ import annotations

import gc
import mmap
from collections.abc import Iterator

import pytest

from raftkv.daemons.process.garbage import (
    FULL_BYTES,
    GROWN_BYTES,
    GrowthWatch,
    _give_back,
    collect_rarely,
    resident_bytes,
)

pytestmark = pytest.mark.skipif(not resident_bytes(), reason="there is no /proc")


@pytest.fixture(autouse=True)
def rare_collections() -> Iterator[None]:
    gc.collect()
    _give_back()  # otherwise allocations reuse what earlier tests have freed, and the process doesn't grow
    thresholds = gc.get_threshold()
    collect_rarely()
    yield
    gc.set_threshold(*thresholds)


class Kept:
    """In a cycle with itself, as an error is with its traceback."""

    def __init__(self, size_bytes: int) -> None:
        self.myself = self
        self.value = b"x" * size_bytes


@pytest.mark.long
def test_garbage_that_is_large_is_found_by_its_size() -> None:
    watch = GrowthWatch()
    before = resident_bytes()
    assert not watch.look()
    collections = 0
    for _ in range(50):
        Kept(GROWN_BYTES // 4)
        collections += watch.look()
    assert 5 < collections < 50
    assert resident_bytes() < before + 3 * GROWN_BYTES


@pytest.mark.long
def test_garbage_that_was_in_use_for_long_is_found_too() -> None:
    watch = GrowthWatch()
    before = resident_bytes()
    for _ in range(4 * FULL_BYTES // (GROWN_BYTES * 2)):  # twice the bound below
        kept = Kept(GROWN_BYTES * 2)
        for _ in range(3):
            gc.collect(1)  # it goes into the oldest generation
        del kept
        watch.look()
    assert resident_bytes() < before + 2 * FULL_BYTES


@pytest.mark.long
def test_memory_that_is_in_use_is_looked_through_once() -> None:
    watch = GrowthWatch()
    with mmap.mmap(-1, GROWN_BYTES * 2) as kept:  # new pages, whatever earlier tests have left free
        for page in range(0, len(kept), mmap.PAGESIZE):
            kept[page] = 1
        assert watch.look()
        assert not watch.look()
