"""The parts of a migration's pacing that tests/acceptance/test_migration_pacing.py doesn't reach."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from raftkv.daemons.replica.delays import BASE_PERIOD_MS, TARGET_MS, QueueingDelay
from raftkv.daemons.shardkv.migration.pacing import MEASURED_S, NormalLoad
from raftkv.daemons.shardkv.migration.pages import Copier
from raftkv.machines.shardkv.migration.exports import PAGE_BYTES_MAX
from tests.virtual import run_virtual


def test_only_latency_above_the_base_is_pressure():
    delay = QueueingDelay()
    delay.observe(1_200, 1_000, 1_000)
    assert (delay.base_ms, delay.pressure(1_200)) == (200, 0)
    delay.observe(9_400, 9_200, 9_000)
    assert delay.pressure(9_400) == 2
    assert delay.pressure(11_000) == 0, "the clients are idle"


def test_background_work_sets_the_base_but_no_pressure():
    delay = QueueingDelay()
    delay.observe(1_001, 1_000, 0)
    delay.observe(1_100, 1_000, 0)
    assert not delay.has_clients(1_100)
    delay.observe(1_109, 1_100, 1_100)
    assert delay.pressure(1_109) == 8 / TARGET_MS


def test_the_base_follows_a_slower_quorum():
    delay = QueueingDelay()
    delay.observe(1_001, 1_000, 0)
    for now_ms in range(2_000, 2 * BASE_PERIOD_MS + 2_000, 1_000):
        delay.observe(now_ms + 50, now_ms, 0)
    assert delay.base_ms == 50


def test_pressure_that_persists_at_the_smallest_window_is_tolerated_for_a_while():
    load = NormalLoad()
    assert [load.discount(10, now, is_window_smallest=True) > 1 for now in range(100, 106)] == [True] * 5 + [False]
    assert load.discount(20, 106, is_window_smallest=False) > 1
    assert load.discount(10, 106 + MEASURED_S, is_window_smallest=False) == 10


def test_samples_before_an_idle_time_are_discarded():
    load = NormalLoad()
    load.discount(100, 100, is_window_smallest=True)
    assert load.discount(50, 3_700, is_window_smallest=True) == 50


@pytest.mark.parametrize(
    ("has_clients", "pages", "base_ms", "shrinks"),
    [(True, 4, 1, True), (False, 4, 1, False), (True, 1, 1, False), (True, 4, 100, False)],
)
def test_window_shrinks_before_a_client_has_queued_behind_it(has_clients, pages, base_ms, shrinks):
    async def pressure():
        delay = QueueingDelay()
        delay.observe(1_000 + base_ms, 1_000, 0)
        replica = Mock(has_clients=lambda: has_clients, client_pressure=lambda: 0.0, writes=Mock(delay=delay))
        replica.raft = Mock(peer_progress=dict, peers_behind_ms=dict)
        copier = Copier(1, replica, *[Mock()] * 4)
        copier._window.size_bytes = pages * PAGE_BYTES_MAX
        return copier._pressure((base_ms + 20) / 1000)

    assert (run_virtual(pressure()) > 1) == shrinks
