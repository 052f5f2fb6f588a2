"""The progress bar of a wait counts the shards that have arrived, and reports stalls."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from raftkv.cli.ctl.shards.migration_display import SOURCES_POLL_S_MAX, Estimates, Frame, Tracker
from raftkv.cli.ctl.status.command import cluster_health
from raftkv.cli.ctl.status.health import MoveHealth
from raftkv.machines.shard_map import ShardMap
from tests.cli.ctl.fake_migrations import AFTER, GROUPS, Moving, leader, moving

MB = 1_000_000
SIZES = {2: 10 * MB, 3: 30 * MB}


def frame(tracker: Tracker, now_s: float, copied: Mapping[int, int | None], sizes: Mapping[int, int] = SIZES) -> Frame:
    """`copied` has the MB of each shard that hasn't arrived, or None if its destination doesn't report it."""
    reported = {
        shard: MoveHealth(shard, 1, 2, 2, "copy", size_mb * MB, now_s, None, bytes_per_s=MB)
        for shard, size_mb in copied.items()
        if size_mb is not None
    }
    return tracker.frame(AFTER, list(copied), reported, sizes, "the reason", now_s)


def test_arrived_shards_stay_in_the_totals() -> None:
    tracker = Tracker()
    assert frame(tracker, 0, {2: 0, 3: 0}, {}) == (0, "0 of 2 shards\n0.0 kB copied, time left unknown\nthe reason")
    assert frame(tracker, 2, {2: 8, 3: 0}).share == 0.2
    assert frame(tracker, 4, {3: 6}) == (
        0.4,
        "1 of 2 shards\n16.0 MB of about 40.0 MB, 4.0 MB/s, about 6 s left\n"
        "  shard 3: 6.0 MB of about 30.0 MB, 1.0 MB/s, about 6 s left",
    )


def test_stall_has_no_time_left_and_does_not_lower_the_later_rate() -> None:
    tracker = Tracker()
    frame(tracker, 0, {3: 0})
    frame(tracker, 1, {3: 3})
    for now_s, copied in ((5, 3), (6, None)):
        assert frame(tracker, now_s, {3: copied}).text.splitlines()[1:] == [
            "3.0 MB of about 30.0 MB, time left unknown",
            "  shard 3: 3.0 MB of about 30.0 MB, time left unknown",
            "the reason",
        ]
    frame(tracker, 60, {3: 3})
    assert "3.0 MB/s, about 8 s left" in frame(tracker, 61, {3: 6}).text


def test_bar_stays_when_a_copy_starts_again() -> None:
    tracker = Tracker()
    frame(tracker, 0, {3: 15})
    share, text = frame(tracker, 1, {3: 3})
    assert (share, text.splitlines()[1]) == (0.5, "3.0 MB of about 30.0 MB, time left unknown")


def test_bar_counts_shards_if_the_source_has_no_estimates() -> None:
    tracker = Tracker()
    frame(tracker, 0, {2: 1, 3: 1}, {})
    share, text = frame(tracker, 1, {3: 3}, {})
    assert (share, text.splitlines()[1]) == (0.5, "4.0 MB copied, 2.0 MB/s, time left unknown")


def test_estimates_come_from_a_source_that_has_left_and_survive_its_outage() -> None:
    client = Moving(None)
    client.statuses["g1:1"] = {**leader(1, [2, 3]), "outgoing": [[2, 7], [3, 9]]}
    estimates, latest = Estimates(client), ShardMap(2, (2, 2, 2, 2), {2: GROUPS[2]})
    asyncio.run(estimates.refresh(latest, [2, 3], 0))
    del client.statuses["g1:1"]
    asyncio.run(estimates.refresh(latest, [2, 3], SOURCES_POLL_S_MAX))
    assert estimates.by_shard == {2: 7, 3: 9}


def test_status_combines_the_reports_of_source_and_destination() -> None:
    client = Moving(leader(2, [2], [{**moving(3, 4096), "bytes_per_s": 512}]))
    client.statuses["g1:1"] = {**leader(1, [0, 1, 3]), "outgoing": [[3, 9000]]}
    client.statuses["c:1"] = {**leader(0, []), "address": "c:1", "members": {"0": "c:1"}}
    (move,) = asyncio.run(cluster_health(client, ["c:1"], 5)).moves
    assert (move.size_bytes, move.bytes_per_s, move.estimated_bytes) == (4096, 512, 9000)
