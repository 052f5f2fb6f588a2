"""Eviction from a small history spares the newest records."""

import pytest

from raftkv.machines.shardkv.changes.history import ENTRY_POSITIONS, History
from raftkv.protocol.limits import WATCH_HISTORY_BYTES_MIN
from raftkv.protocol.replies.watches import PUT


@pytest.mark.parametrize("bytes_max", [WATCH_HISTORY_BYTES_MIN, 20_000])
def test_a_watcher_that_keeps_up_is_never_evicted(bytes_max: int) -> None:
    history = History()
    history.bytes_max = bytes_max
    for index in range(1, 1000):
        history.begin_entry(index)
        history.add(0, index, PUT, b"key", bytes(100), 0)
        assert history.floor <= max(0, index - 10) * ENTRY_POSITIONS
        assert history.size_bytes <= bytes_max
    assert history.floor > 700 * ENTRY_POSITIONS
